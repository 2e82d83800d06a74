"""`training.fit`: local training by a plain PyTorch function of the user's."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.lazy import lazy_property
from fedgen.basics.lazy_samples import is_random, read_ahead
from fedgen.basics.state_tree import read_tree, write_trees
from fedgen.contracts import Block
from fedgen.errors import FedgenError
from fedgen.machine.device import computing_in, gpu_errors
from fedgen.machine.generator import own_global_generators, seed_global_generators
from fedgen.models.model import Model
from fedgen.parameters import Tensors
from fedgen.streams import Streams
from fedgen.training.augment import Augmenter
from fedgen.training.batches import batches_per_epoch
from fedgen.training.kept_buffers import as_client_state
from fedgen.training.loader import client_batches
from fedgen.training.trainer import Trained, Trainer


@dataclass(frozen=True)
class FitContext:
    """The third argument of a `training.fit` function.

    Attributes:
        round: The round number, from 0.
        client: The client number, from 0.
        epochs: `training.epochs`, or 1 if `training.steps` is set, because one pass then has that many batches.
        lr: The learning rate of `training.optimizer` in this round, after the schedule.
        device: The device of the model and the batches.
        state: A dictionary that the client keeps between rounds, and that checkpoints include. It may hold tensors,
            arrays, numbers and strings in nested dictionaries and lists. A tensor must keep its shape, for all clients.
    """

    round: int
    client: int
    epochs: int
    lr: float
    device: torch.device
    state: dict[str, Any]
    _trainer: Trainer = field(repr=False)
    _start: Tensor = field(repr=False)

    @lazy_property
    def global_model(self) -> nn.Module:
        """A frozen copy of the model that the round began with, in evaluation mode. In gossip it is the peer's own."""
        return module_at(self._trainer.model, self._start).eval().requires_grad_(False)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Create the optimiser that `training.optimizer` and `training.schedule` specify.

        Args:
            model: The module whose trainable parameters it updates.

        Returns:
            A new optimiser of `torch.optim`.
        """
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        return self._trainer.optimizer_of(self.round).reference(trained)


class ClientLoader:
    """Iterates over a client's batches like a `DataLoader`. Every pass is shuffled and augmented again."""

    def __init__(self, trainer: Trainer, block: Block, augments_dataset: bool = True) -> None:
        self.batch_size = trainer.batch_size
        self.dataset = ClientDataset(block, trainer.augmenter if augments_dataset else None, trainer.model)
        self._trainer = replace(trainer, epochs=None if trainer.steps else 1)
        self._block = block
        self._passes = 0

    def __len__(self) -> int:
        return int(steps_of(self._trainer, self._block)[0])

    def __iter__(self) -> Iterator[Any]:
        block = self._block
        if self._passes:
            block = replace(block, streams=Streams(block.streams.seed_for("fit_pass", self._passes)))
        self._passes += 1
        return starmap(self._trainer.model.batch_of, client_batches(block.samples, self._trainer.batches(block), 0))


class ClientDataset(torch.utils.data.Dataset[Any]):
    """The samples of one client, which are augmented again each time they are read."""

    def __init__(self, block: Block, augmenter: Augmenter | None, model: Model) -> None:
        self._samples, self._augmenter, self._model = block.samples, augmenter, model
        self._places = block.samples.index[0, : int(block.counts[0])]

    def __len__(self) -> int:
        return len(self._places)

    def __getitem__(self, index: int) -> Any:
        places, pool = self._places[index, None], self._samples.pool_x
        # `fit` has seeded torch's generator, so the data set's own transforms are new each time and repeatable.
        read = next(read_ahead(pool, [(places, torch.randint(2**47, (1,)).numpy())])) if is_random(pool) else None
        x, y = self._samples.take(places, read)
        if self._augmenter is not None and self._augmenter.parts:
            x = self._augmenter.draws(torch.rand(1, self._augmenter.width).numpy(), x.device).augmented(x)
        return self._model.sample_of(x[0], y[0])


@dataclass(frozen=True)
class Fit:
    """Trains the clients of a block one after another with function(model, loader, context)."""

    function: Callable[[nn.Module, ClientLoader, FitContext], object]
    augments_dataset: bool = True

    def __call__(self, trainer: Trainer, block: Block) -> Trained:
        model = trainer.model
        buffers = {name: value.clone() for name, value in trainer.buffers_of(block).items()}
        rows, states, losses = [], [], []
        for row, client in enumerate(block.clients.tolist()):
            module = module_at(model, block.start[row], {name: value[row] for name, value in buffers.items()})
            loader = ClientLoader(trainer, one_client(block, row), self.augments_dataset)
            lr = trainer.optimizer_of(block.round).lr
            state = read_tree(block.client_state, row)
            epochs = trainer.epochs or 1
            context = FitContext(block.round, client, epochs, lr, model.device, state, trainer, block.start[row])
            guard = model.guard_frozen("training.fit", module)
            with guard, own_global_generators(), computing_in(trainer.precision, model.device), gpu_errors(1):
                seed_global_generators(block.streams.seed_for("fit", client, block.round))
                losses.append(self.function(module, loader, context))
            tensors = tensors_of(module)
            rows.append(model.layout.flatten(tensors))
            for name, value in buffers.items():
                value[row] = tensors[name]
            states.append(state)
        metrics = loss_metric(losses, model.device)
        client_state = as_client_state(buffers) | write_trees(states, block.client_state, model.device)
        steps = steps_of(trainer, block)
        return Trained(
            torch.stack(rows), block.start.new_zeros(len(rows), 0), {}, steps, buffers, client_state, metrics
        )


def steps_of(trainer: Trainer, block: Block) -> Tensor:
    """Return int64[n], the number of batches in `training.steps` or `training.epochs`."""
    if trainer.steps:
        return torch.full(block.counts.shape, trainer.steps)
    per_epoch = batches_per_epoch(block.counts.numpy(), trainer.batch_size, trainer.model.smallest_batch)
    return torch.from_numpy(per_epoch * (trainer.epochs or 1))


def one_client(block: Block, row: int) -> Block:
    """Return the block of a single client, without its state."""
    here = slice(row, row + 1)
    samples = replace(block.samples, index=block.samples.index[here])
    return Block(block.clients[here], block.start[here], samples, block.counts[here], {}, block.round, block.streams)


def tensors_of(module: nn.Module) -> Tensors:
    return {name: tensor.detach() for name, tensor in (*module.named_parameters(), *module.named_buffers())}


def module_at(model: Model, row: Tensor, buffers: Tensors | None = None) -> nn.Module:
    """Return a new module in training mode with the weights row[d], and optionally a client's own buffers."""
    module = model.fresh()
    tensors = tensors_of(module)
    for name, value in (model.layout.view(row) | (buffers or {})).items():
        tensors[name].copy_(value)
    return module


def loss_metric(losses: Sequence[Any], device: torch.device) -> Tensors:
    """Return the metric `train_loss` from one number per client, or no metric if a client reported None."""
    if any(loss is None for loss in losses):
        return {}
    try:
        values = [float(loss.detach() if isinstance(loss, Tensor) else loss) for loss in losses]
    except (TypeError, ValueError, RuntimeError):
        raise FedgenError(
            f"training.fit returned a {type(losses[0]).__name__}; train the model in place, and return None or the loss"
        ) from None
    return {"train_loss": torch.tensor(values, device=device)}
