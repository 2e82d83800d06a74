"""The sequential engine: an ordinary PyTorch training loop, for one client after another and any module.

A model has one or more objectives, each with its own optimiser step per minibatch: a classifier has one, a GAN two.
The `Workspace` is the one module into which each client's model, a flat row, is loaded in turn.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.evaluation.metric_names import MetricName
from fedgen.machine.device import HOST
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.host_copies import select
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.base.length_groups import length_groups
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective, weight_losses
from fedgen.models.tensor_kinds import tensor_of
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.training.batches import count_passes
from fedgen.training.engine_interface import OptimizerStep, Task, Trained
from fedgen.training.engines.workspace import Workspace
from fedgen.training.loader import client_batches


@register("engine", "sequential")
@dataclass(frozen=True, kw_only=True)
class Sequential:
    """One preallocated model whose parameters and buffers are views of a flat row: any module, one client at a time."""

    by_client: ClassVar[bool] = True
    engine_traits: ClassVar[tuple[str, ...]] = (
        "one_by_one",
        "saves_memory",
        "custom_code",
        "losses_only",
        "per_sample",
    )

    def needs_seeds(self, model: Model) -> bool:
        return True

    def train(self, task: Task) -> Trained:
        rows = task.start.new_empty(task.start.shape)
        optimizer_state = {name: value.clone() for name, value in task.optimizer_state.items()}
        buffers = {name: value.clone(memory_format=torch.contiguous_format) for name, value in task.buffers.items()}
        losses = []
        workspace = Workspace(task.model)
        with isolated_rng(), workspace.guard:
            for client in range(len(rows)):
                workspace.load_client(task.start[client], {name: value[client] for name, value in buffers.items()})
                client_optimizer_state = {name: value[client : client + 1] for name, value in optimizer_state.items()}
                with fast_layers(workspace.module), workspace.sparse_embeddings():
                    losses.append(self._train_client(task, client, workspace, client_optimizer_state))
                rows[client] = workspace.finish_client()
                for name, value in buffers.items():  # the module may have replaced a buffer instead of changing it
                    value[client] = tensor_of(workspace.module, name).detach()
        return Trained(
            rows=rows,
            losses=torch.stack(losses),
            optimizer_state=optimizer_state,
            steps=task.batches.steps,
            buffers=buffers,
        )

    def arrange(self, model: Model, x: Tensor) -> Tensor:
        """Convert x[s, ...] to its memory format. A GPU stays channels-first, to avoid transposing gradients."""
        return model.arrange(x) if model.device == HOST else x

    def _train_client(self, task: Task, client: int, workspace: Workspace, optimizer_state: Tensors) -> Tensor:
        """Take all steps of the client that the workspace holds. Return its row of `Trained.losses`."""
        task.seed(client)
        random_inputs = task.make_draws([client])
        # The names of each objective's parameters, as an ordered set.
        trained_names = [dict.fromkeys(each.objective.trained(task.model.parameters)) for each in task.optimizer_steps]
        losses: list[list[Tensor]] = [[] for _ in task.optimizer_steps]
        workspace.train_only(trained_names[0])

        batches = client_batches(task.samples, task.batches, client, with_copies=task.model.reads_lengths)
        for batch_number, (x, y) in enumerate(batches):
            x = self.arrange(task.model, x)
            for index, optimizer_step in enumerate(task.optimizer_steps):
                if not optimizer_step.is_due(batch_number):
                    continue
                if len(task.optimizer_steps) > 1:
                    workspace.train_only(trained_names[index])
                # The objective's random inputs for this batch, such as the noise of a generator.
                noise = random_inputs.take(optimizer_step.objective, [len(y)], len(y))[0].to(y.device)
                losses[index] += _backward(task, workspace, optimizer_step.objective, x, y, noise)
                _take_step(task, client, workspace, optimizer_step, trained_names[index], optimizer_state)
                workspace.clear_gradients()

        mean_losses = []
        for optimizer_step, sample_losses in zip(task.optimizer_steps, losses, strict=True):
            sample_count = int(optimizer_step.count_samples(task.batches.sizes[client]))
            means = _sum_losses(sample_losses, like=task.start) / sample_count
            for column, name in enumerate(optimizer_step.objective.scalars, start=1):
                if sample_losses and not MetricName(name).is_loss:  # a metric may be undefined for some batches
                    of_defined = torch.cat(sample_losses)[:, column].nanmean()
                    means[column] = torch.where(means[column].isnan(), of_defined, means[column])
            mean_losses.append(means)
        return torch.hstack(mean_losses)


def _backward(
    task: Task, workspace: Workspace, objective: TrainingObjective, x: Tensor, y: Tensor, noise: Tensor
) -> list[Tensor]:
    """Accumulate the gradient of the batch's mean loss. Return the samples' losses, by pass."""
    passes = list(_split(task, workspace, objective, x, y))
    sample_weights = objective.shares(y)
    if len(passes) == 1:
        ((_, x, y),) = passes
        losses = weight_losses(objective.losses(workspace.module, x, y, noise), sample_weights)
        trained_losses = losses[:, 0] if objective.scalars else losses  # further columns are only reported
        workspace.backward(trained_losses.mean())
        return [losses.detach()]
    all_losses = []
    for rows, x_part, y_part in passes:
        weights = None if sample_weights is None else select(sample_weights, rows)
        losses = weight_losses(objective.losses(workspace.module, x_part, y_part, select(noise, rows)), weights)
        workspace.backward(losses.sum() / len(y))
        all_losses.append(losses.detach())
    return all_losses


def _split(
    task: Task, workspace: Workspace, objective: TrainingObjective, x: Tensor, y: Tensor
) -> Iterator[tuple[Tensor | slice, Tensor, Tensor]]:
    """Yield the rows and the samples of each pass: groups of texts of similar length, or else micro-batches."""
    if task.model.ignores_padding and not objective.term:  # a further term may compare the samples of a batch
        for group in length_groups(workspace.module, x, y, task.micro_batch_size):
            yield group.rows, group.x, group.y
        return
    count = count_passes(len(y), task.micro_batch_size, task.model.smallest_batch)
    first = 0
    for x_part, y_part in [(x, y)] if count == 1 else zip(x.tensor_split(count), y.tensor_split(count), strict=True):
        yield slice(first, first + len(y_part)), x_part, y_part
        first += len(y_part)


def _take_step(
    task: Task,
    client: int,
    workspace: Workspace,
    optimizer_step: OptimizerStep,
    names: Collection[str],
    optimizer_state: Tensors,
) -> None:
    """Step the parameters `names` along the gradients that the workspace holds."""
    if task.is_plain_sgd(optimizer_step):
        workspace.take_sgd_step(optimizer_step.optimizer.lr, names)
        return
    row = slice(client, client + 1)
    columns = optimizer_step.objective.columns
    weights = workspace.row[:, columns]
    gradient = workspace.flatten_gradients(names)[:, columns]
    control = None if task.adjustment.control is None else task.adjustment.control[row, columns]
    task.adjustment.apply(gradient, weights, task.start[row, columns], control)
    unused = task.without_gradient(workspace.without_gradient)
    optimizer_step.apply(weights, gradient, optimizer_step.extract_state(optimizer_state), unused)


def _sum_losses(losses: list[Tensor], like: Tensor) -> Tensor:
    """Sum the losses of all samples: step by step on the host, and with only two kernels on a GPU."""
    if not losses:
        return like.new_zeros(())
    if like.device != HOST:
        return torch.cat(losses).sum(0, dtype=like.dtype)
    total = like.new_zeros(losses[0].shape[1:])
    for step_losses in losses:
        total += step_losses.sum(0)
    return total
