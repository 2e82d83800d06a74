"""Replay: while a client trains, its generator keeps drawing what the received one draws for the classes it lacks.

Without it, each client pulls the whole generator towards its own classes, and averaging does not undo that. Each
sample of a generator's step gets a pair of a latent vector z and a label c, and the further loss

    weight * mean((G(z, c) - G_received(z, c))^2) / variance,

where the variance is that of the values of the client's samples, so that the units of the data do not matter. Both
generators run in evaluation mode, which leaves running statistics as they are. Nothing more is sent.

Source: replay alignment in C. Wu et al., Memory replay GANs, 2018.
"""

from functools import partial
from math import ceil

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.contracts import Block, RunInfo
from fedgen.generative.gan import SAMPLING, Gan
from fedgen.generative.gaussian import GaussianGenerator
from fedgen.generative.sampling import build_gan
from fedgen.machine.device import computing_in, to_without_waiting
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.model import Model
from fedgen.models.objectives import Call, FurtherLoss
from fedgen.training.trainer import Trainer, derive_seeds

DEFAULT_WEIGHT = 3.0
"""The result hardly depends on it: 3 and 8 score alike on validation data of MNIST."""

MOST_PAIRS = 1024
"""The number of pairs that a client prepares for a round. Longer local training goes through them again."""

MEASURED_SAMPLES = 32
"""The number of a client's samples whose variance is measured."""


def default_weight(model: Model, run_info: RunInfo) -> float:
    """Return the weight for a generator that clients share.

    It is 0 with privacy or secure aggregation, and for a generator that is unconditional or cannot repeat its samples.
    It is also 0 for tables, BatchNorm and class statistics, which gain nothing from it (docs/benchmarks/fedsyn.md).
    """
    gan = model.skeleton
    if run_info.private or run_info.noisy_updates or run_info.min_clients_per_sum:
        return 0.0
    if not isinstance(gan, Gan) or not gan.conditional or gan.design.classes < 2 or run_info.table is not None:
        return 0.0
    without_gain = GaussianGenerator, nn.modules.batchnorm._BatchNorm
    if any(isinstance(part, without_gain) for part in gan.generator.modules()):
        return 0.0
    return DEFAULT_WEIGHT if _repeats_samples(model) else 0.0


@skipped_when_debugging(True)
@torch.no_grad()
def _repeats_samples(model: Model) -> bool:
    """Return whether the generator gives the same samples again, after a training pass and in a smaller batch.

    Otherwise the loss would not vanish for the received generator. It would suppress a generator's own noise, or
    follow targets that depend on the rest of the batch or on buffers that only training sets.
    """
    gan = build_gan(model)
    with isolated_rng():
        seed_rng(0)
        z = torch.randn(4, gan.design.form.latent).to(model.device)
        labels = torch.arange(4, device=model.device) % gan.design.classes
        first = _generate(gan, z, labels)
        gan.generate(z, labels)
        second = _generate(gan, z[:2], labels[:2])
    return bool((second - first[:2]).square().mean() <= 1e-4 * first.var())


def replay_loss(weight: float, trainer: Trainer, block: Block, class_counts: Tensor) -> FurtherLoss:
    """Return the generator's further loss for clients with class_counts[n, classes], who start from whole GANs."""
    gan = trainer.model.skeleton
    assert isinstance(gan, Gan)
    latent = gan.design.form.latent
    batch_size = min(trainer.batch_size, MOST_PAIRS)
    steps = min(trainer.steps or ceil(MOST_PAIRS / batch_size), MOST_PAIRS // batch_size)
    pairs = steps * batch_size

    z = block.normal("replay_noise", pairs * latent).view(-1, pairs, latent)
    labels = choose_labels(class_counts, block.uniform("replay_labels", pairs))
    targets = _generate_as_received(trainer, block, z, labels)
    variances = _measure_variances(block)
    factors = torch.where(variances > 0, weight / variances, 0)[:, None].expand(-1, pairs)

    inputs = torch.cat([factors[..., None], labels[..., None], z, targets], 2)
    return FurtherLoss("generator", inputs.unflatten(1, (steps, batch_size)), partial(_compute_losses, latent))


def choose_labels(class_counts: Tensor, uniform: Tensor) -> Tensor:
    """Turn uniform[n, s] into labels, in proportion to what each client lacks of an equal share of each class.

    A client that lacks nothing gets all labels equally often.

    >>> choose_labels(torch.tensor([[9, 0, 0], [2, 2, 2]]), torch.tensor([[0.1, 0.4, 0.9]] * 2)).tolist()
    [[1, 1, 2], [0, 1, 2]]
    """
    classes = class_counts.shape[1]
    lacking = (class_counts.sum(1, keepdim=True) - classes * class_counts).clamp_min(0)
    cumulative = torch.where(lacking.any(1, keepdim=True), lacking, 1).double().cumsum(1)
    return torch.searchsorted(cumulative, uniform.double() * cumulative[:, -1:])


@torch.no_grad()
def _generate_as_received(trainer: Trainer, block: Block, z: Tensor, labels: Tensor) -> Tensor:
    """Return the flat samples [n, s, values] of each client's generator, for z[n, s, latent] and labels[n, s]."""
    model, buffers = trainer.model, trainer.buffers_of(block)
    samples = []
    with isolated_rng(), computing_in(trainer.precision, model.device):
        for client, seed in enumerate(derive_seeds(block, "replay_module").tolist()):
            seed_rng(seed)  # for a generator that draws further noise itself
            tensors = model.layout.view(block.start[client]) | {name: each[client] for name, each in buffers.items()}
            samples.append(_generate(partial(model.forward, tensors), z[client], labels[client]))
    return torch.stack(samples).float()


def _generate(call: Call, z: Tensor, labels: Tensor) -> Tensor:
    return call(z, labels, z, SAMPLING).reshape(len(z), -1)


def _measure_variances(block: Block) -> Tensor:
    """Return the variance [n] of all values of some samples of each client, which are spread evenly over its data."""
    index = block.samples.index
    positions = torch.arange(MEASURED_SAMPLES) * block.counts[:, None] // MEASURED_SAMPLES
    x, _ = block.samples.take(index.gather(1, to_without_waiting(positions, index.device)))
    return torch.stack([samples.float().var() for samples in x])  # one by one, to round alike in every block


def _compute_losses(latent: int, call: Call, inputs: Tensor) -> Tensor:
    """Return the losses [b] of rows of the inputs that `replay_loss` has prepared."""
    factors, labels, z, targets = inputs.tensor_split([1, 2, 2 + latent], 1)
    errors = _generate(call, z, labels[:, 0].long()) - targets
    return factors[:, 0] * errors.square().mean(1)
