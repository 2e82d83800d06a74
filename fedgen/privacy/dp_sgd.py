"""DP-SGD: local training with sample-level differential privacy."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from math import ceil, sqrt

import torch
from torch import Tensor
from torch.func import grad_and_value, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from fedgen.machine.device import on_host
from fedgen.machine.exact_noise import add_noise, clipping_factors
from fedgen.machine.random_generator import DeviceNoise, isolated_rng, seed_rng, system_uniform
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective
from fedgen.parameters import Tensors
from fedgen.training.engine_interface import OptimizerStep, Task, Trained
from fedgen.training.loader import Wanted, load
from fedgen.training.stepper import Stepper

MOST_NUMBERS = 50_000_000
"""The maximum number of elements of per-sample gradients in memory at a time."""


@dataclass(frozen=True)
class PrivateSteps:
    """Takes DP-SGD steps for all clients of a task, with Poisson sampling of the batches.

    gradient = (sum_s g_s min(1, clip / |g_s|) + multiplier clip z) / batch_size, s: each sample with probability `rate`
    The sum has the sensitivity `clip`. All clients share `rate` and `batch_size`, so no step reveals a sample count.
    With `repeatable`, batches and noise come from the task's seeds. `step_counts` logs each call of `train`.
    Repeatable noise also depends on `training.block`. With `one_by_one`, each sample has a pass of its own, which
    takes any module and has its own random numbers, such as for dropout. Otherwise vmap computes many at once.

    Source: M. Abadi et al., arXiv 1607.00133 (2016), algorithm 1, dividing by the expected batch size.
    """

    batch_size: float
    rate: float
    clip: float
    multiplier: float
    repeatable: bool
    one_by_one: bool = False
    step_counts: list[int] = field(default_factory=list, compare=False, repr=False)

    def steps(self, epochs: int | None, steps: int | None) -> int:
        """Return the number of local steps. An epoch is 1 / rate steps."""
        return steps or ceil((epochs or 1) / self.rate)

    def train(self, task: Task, counts: Tensor, steps: int, most: int = sys.maxsize) -> Trained:
        """Train clients with counts[n] samples, `most` of them at once. The batches of the task are ignored."""
        self.step_counts.append(steps)
        rows = task.start.clone(memory_format=torch.contiguous_format)
        stepper = Stepper(task)
        is_sample = torch.arange(task.samples.index.shape[1]) < counts[:, None]  # the rest of a row is padding
        randomness = _Randomness(task.seeds if self.repeatable else None, rows.device)
        loss_sums = rows.new_zeros(len(rows), len(task.optimizer_steps))
        seen = torch.zeros(loss_sums.shape)

        for step in range(steps):
            # 1. Poisson sampling: each sample joins the batch independently.
            chosen = is_sample & (on_host(randomness.uniform(*is_sample.shape)) < self.rate)
            x, y, mask = _load_chosen(task, chosen, is_sample, randomness, rows.device)

            for number, optimizer_step in enumerate(task.optimizer_steps):
                if not optimizer_step.is_due(step):
                    continue
                seen[:, number] += chosen.sum(1)

                # 2. Sum the clipped gradients, and add noise. All turns of a step are on the same samples, so the
                # sensitivity of k turns together is sqrt(k) * clip.
                drawn = randomness.draw_values(optimizer_step.objective, *mask.shape)
                batch = x, y, drawn
                if self.one_by_one:
                    seeds = randomness.draw_seeds(*mask.shape)
                    gradients, losses = self._sum_one_by_one(task.model, optimizer_step, rows, batch, mask, seeds)
                else:
                    gradients, losses = self._sum_clipped(task.model, optimizer_step, rows, batch, mask, most)
                deviation = self.multiplier * self.clip * sqrt(len(task.optimizer_steps))
                gradients = add_noise(gradients, deviation, randomness.normal(*gradients.shape))
                gradients = (gradients / self.batch_size).to(rows)

                # 3. The adjustment, such as FedProx's term, and the optimiser see only the noisy gradient.
                stepper.step(optimizer_step, slice(None), rows, gradients, task.model.reach.unused)
                loss_sums[:, number] += losses

        losses = loss_sums / seen.clamp_min(1).to(loss_sums)
        return Trained(rows, losses, stepper.state, torch.full((len(rows),), steps), {})

    def _sum_clipped(
        self,
        model: Model,
        optimizer_step: OptimizerStep,
        rows: Tensor,
        batch: tuple[Tensor, ...],
        mask: Tensor,
        most: int,
    ) -> tuple[Tensor, Tensor]:
        """Return the sums of the clipped gradients [n, p] and of the losses [n] over the samples in mask[n, b]."""
        gradients = rows.new_zeros(len(rows), optimizer_step.size, dtype=torch.float64)
        losses = rows.new_zeros(len(rows))
        compute = of_samples(model, optimizer_step.objective)
        clients, samples = computed_at_once(most, mask.shape[1], optimizer_step.size)
        for some in torch.arange(len(rows)).split(clients):
            for part in torch.arange(mask.shape[1]).split(samples):
                here = slice(int(some[0]), int(some[-1]) + 1), slice(int(part[0]), int(part[-1]) + 1)
                sample_gradients, loss = compute(rows[here[0]], *(value[here] for value in batch))
                sample_gradients.nan_to_num_(0.0, 0.0, 0.0)
                factors = clipping_factors(sample_gradients, self.clip) * mask[here]
                gradients[here[0]] += sample_gradients.mul_(factors[..., None]).sum(1, dtype=torch.float64)
                losses[here[0]] += (loss * mask[here]).sum(1)
                del sample_gradients  # before the next ones are computed
        return gradients, losses

    def _sum_one_by_one(
        self,
        model: Model,
        optimizer_step: OptimizerStep,
        rows: Tensor,
        batch: tuple[Tensor, ...],
        mask: Tensor,
        seeds: Tensor,
    ) -> tuple[Tensor, Tensor]:
        """Return what `_sum_clipped` does. seeds[n, b] are those of the module's random numbers for each sample."""
        gradients = rows.new_zeros(len(rows), optimizer_step.size, dtype=torch.float64)
        losses = rows.new_zeros(len(rows))
        with isolated_rng():
            for client, count in enumerate(mask.sum(1).tolist()):
                for sample in range(count):
                    seed_rng(int(seeds[client, sample]))
                    inputs = (value[client, sample, None] for value in batch)
                    gradient, loss = of_one_sample(model, optimizer_step.objective, rows[client], *inputs)
                    gradient.nan_to_num_(0.0, 0.0, 0.0)
                    gradients[client] += gradient.mul_(clipping_factors(gradient, self.clip))
                    losses[client] += loss
        return gradients, losses


def _load_chosen(
    task: Task, chosen: Tensor, is_sample: Tensor, randomness: _Randomness, device: torch.device
) -> tuple[Tensor, Tensor, Tensor]:
    """Load the samples chosen[n, m] as padded batches x[n, b, ...] and y[n, b, ...], and their mask[n, b]."""
    # The sort moves each client's chosen samples to the front.
    width = max(1, int(chosen.sum(1).max()))
    places = chosen.int().argsort(dim=1, descending=True, stable=True)[:, :width]
    mask = chosen.gather(1, places).to(device)

    draws = None
    if task.batches.draws is not None:  # public numbers would tie a sample's augmentation to the other samples
        augmenter = task.batches.draws.augmenter
        uniforms = on_host(randomness.uniform(*places.shape, augmenter.width)).float().clamp(2**-24, 1 - 2**-24)
        draws = augmenter.draws((uniforms * chosen.gather(1, places)[..., None]).numpy(), device)

    places = places.where(is_sample.gather(1, places), 0)  # a model may reject padding, even if it does not count
    ((x, y),) = load(task.samples, [Wanted(task.samples.index.gather(1, places.to(device)), draws)])
    return x, y, mask


def computed_at_once(clients: int, width: int, size: int) -> tuple[int, int]:
    """Return for how many clients, and how many of the `width` samples of each, gradients [size] are held at once."""
    samples = max(1, MOST_NUMBERS // size)
    return min(clients, max(1, samples // width)), min(width, samples)


def unfused_attention() -> AbstractContextManager[object]:
    """Compute attention from plain operations, because vmap cannot vectorise the fused kernels."""
    context: AbstractContextManager[object] = sdpa_kernel(SDPBackend.MATH)
    return context


def of_samples(model: Model, objective: TrainingObjective) -> Callable[..., tuple[Tensor, Tensor]]:
    """Return (rows[n, d], x[n, b, ...], y[n, b], drawn[n, b, ...]) -> per-sample (gradients[n, b, p], losses[n, b])."""
    trained_names = objective.trained(model.layout)

    def loss(trained: Tensors, fixed: Tensors, x: Tensor, y: Tensor, drawn: Tensor) -> Tensor:
        call = partial(model.forward, {**trained, **fixed})
        return objective.losses(call, x[None], y[None], drawn[None]).sum()

    gradients_and_losses = vmap(vmap(grad_and_value(loss), (None, None, 0, 0, 0)), (0, 0, 0, 0, 0))

    def compute(rows: Tensor, x: Tensor, y: Tensor, drawn: Tensor) -> tuple[Tensor, Tensor]:
        fixed = model.layout.view(rows)
        trained = {name: fixed.pop(name) for name in trained_names}
        with unfused_attention():
            tensors, losses = gradients_and_losses(trained, fixed, x, y, drawn)
        return torch.cat([tensors[name].reshape(*y.shape[:2], -1) for name in trained_names], dim=2), losses

    return compute


@torch.enable_grad()
def of_one_sample(
    model: Model, objective: TrainingObjective, row: Tensor, x: Tensor, y: Tensor, drawn: Tensor
) -> tuple[Tensor, Tensor]:
    """Return the gradient[p] and the loss of the model row[d] for x[1, ...], y[1] and drawn[1, ...]."""
    tensors = model.layout.view(row.clone())  # what a module writes to its weights would be neither clipped nor noisy
    trained = {name: tensors[name].detach().requires_grad_() for name in objective.trained(model.layout)}
    loss = objective.losses(partial(model.forward, tensors | trained), x, model.copy_if_needed(y), drawn).sum()
    model.backward(tensors | trained, loss)
    parts = (torch.zeros_like(each) if each.grad is None else each.grad for each in trained.values())
    return torch.cat([part.to_dense().flatten() for part in parts]), loss.detach()


class _Randomness:
    """Draws random numbers from the system's entropy, or from seeds[n] if they must be repeatable."""

    def __init__(self, seeds: Tensor | None, device: torch.device) -> None:
        self._generators = None if seeds is None else [DeviceNoise(seed, device) for seed in seeds.tolist()]
        self._latent = DeviceNoise(int(system_uniform(1) * 2**52), device)

    def uniform(self, *shape: int) -> Tensor:
        """Return uniform numbers [n, ...] between 0 and 1."""
        if self._generators is None:
            return system_uniform(*shape)
        return torch.stack([each.uniform(*shape[1:]) for each in self._generators])

    def normal(self, *shape: int) -> Tensor | None:
        """Return standard normal numbers [n, ...] for repeatable noise, or None if the system's entropy is used."""
        if self._generators is None:
            return None
        return torch.stack([each.normal(*shape[1:]) for each in self._generators])

    def draw_seeds(self, clients: int, width: int) -> Tensor:
        """Return int64[n, b] on the host. Public seeds would tie a sample's dropout to its place among the others."""
        return (on_host(self.uniform(clients, width, 2)).double() * 2**24).long() @ torch.tensor([2**24, 1])

    def draw_values(self, objective: TrainingObjective, clients: int, width: int) -> Tensor:
        """Return the random inputs [n, b, normals + uniforms] of the objective, which need not be secret."""
        normals = self.normal(clients, width, objective.normals)
        if normals is None:
            normals = self._latent.normal(clients, width, objective.normals)
            return torch.cat([normals, self._latent.uniform(clients, width, objective.uniforms)], 2)
        return torch.cat([normals, self.uniform(clients, width, objective.uniforms)], 2)
