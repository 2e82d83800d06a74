"""The gradient of the training loss on a client's samples, for rules and attacks that ask for one."""

from dataclasses import replace

import torch
from torch import Tensor

from fedgen.contracts import Block
from fedgen.training.batches import count_passes
from fedgen.training.trainer import Trainer


def loss_gradient(trainer: Trainer, block: Block, sample_count: int) -> Tensor:
    """Return the gradient [p] of the mean loss of a block's only client, for the p parameters of its starting model.

    The loss is that of up to `sample_count` of its samples, which are drawn for each round. They pass through the model
    as in training: in training mode, and in batches that therefore fit into memory. With `drop_last`, all batches are
    full, and there is at least one. Whatever these passes change, such as running statistics, is discarded. Dropout is
    seeded, so that a round has the same masks for every model.
    """
    order = block.uniform("gradient_samples", block.longest)[0].argsort(stable=True)
    smallest_batch = trainer.batch_size if trainer.drop_last else trainer.model.smallest_batch
    places = block.samples.index[0, order[: max(sample_count, smallest_batch)]]
    if trainer.drop_last:
        places = places[: len(places) - len(places) % trainer.batch_size]
    batches = places.tensor_split(count_passes(len(places), trainer.batch_size, smallest_batch))
    seeds = block.streams.words("gradient_passes", block.round, block.clients, len(batches)).astype("int64")
    (objective,) = trainer.model.objectives
    gradient = block.start.new_zeros(trainer.model.parameters.size)
    for batch, seed in zip(batches, torch.from_numpy(seeds).unbind(1), strict=True):
        samples = replace(block.samples, index=batch[None])
        gradient.add_(trainer.gradients(objective.name, block.start, samples, seed)[0], alpha=len(batch) / len(places))
    return gradient
