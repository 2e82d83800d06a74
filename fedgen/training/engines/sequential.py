"""The sequential engine: an ordinary PyTorch training loop, for one client after another and any module.

A model has one or more objectives, each with its own optimiser step per minibatch: a classifier has one, a GAN two.
The `Workspace` is the one module into which each client's model, a flat row, is loaded in turn.
"""

from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.evaluation.metric_names import MetricName
from fedgen.machine.device import HOST, constant
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.host_copies import readable, select
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.model import Model
from fedgen.models.objectives import TrainingObjective, weight_losses
from fedgen.models.tensor_kinds import tensor_of
from fedgen.registry import register
from fedgen.training.batches import count_passes
from fedgen.training.engine_interface import Task, Trained
from fedgen.training.engines.graph_workspace import MOST_PARAMETERS, GraphWorkspace
from fedgen.training.engines.workspace import Workspace
from fedgen.training.loader import client_batches
from fedgen.training.passes import Pass, plain_pass, text_passes
from fedgen.training.stepper import Stepper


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
        stepper = Stepper(task)
        buffers = {name: value.clone(memory_format=torch.contiguous_format) for name, value in task.buffers.items()}
        losses = []
        has_graphs = task.model.device != HOST and task.model.parameters.size <= MOST_PARAMETERS
        workspace = (GraphWorkspace if has_graphs else Workspace)(task.model, task.graphs)
        with isolated_rng(), workspace.guard:
            for client in range(len(rows)):
                workspace.load_client(task.start[client], {name: value[client] for name, value in buffers.items()})
                with fast_layers(workspace.module), workspace.sparse_embeddings():
                    losses.append(self._train_client(task, client, workspace, stepper))
                rows[client] = workspace.finish_client()
                for name, value in buffers.items():  # the module may have replaced a buffer instead of changing it
                    value[client] = tensor_of(workspace.module, name).detach()
        return Trained(
            rows=rows,
            losses=torch.stack(losses),
            optimizer_state=stepper.state,
            steps=task.batches.steps,
            buffers=buffers,
        )

    def arrange(self, model: Model, x: Tensor) -> Tensor:
        """Convert x[s, ...] to its memory format. A GPU stays channels-first, to avoid transposing gradients."""
        return model.arrange(x) if model.device == HOST else x

    def _train_client(self, task: Task, client: int, workspace: Workspace, stepper: Stepper) -> Tensor:
        """Take all steps of the client that the workspace holds. Return its row of `Trained.losses`."""
        task.seed(client)
        random_inputs = task.make_draws([client])
        # The names of each objective's parameters, as an ordered set.
        trained_names = [dict.fromkeys(each.objective.trained(task.model.parameters)) for each in task.optimizer_steps]
        losses: list[list[Tensor]] = [[] for _ in task.optimizer_steps]
        workspace.train_only(trained_names[0])

        batches = client_batches(task.samples, task.batches, client, with_copies=task.model.reads_batches_on_host)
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
                if task.is_plain_sgd(optimizer_step):
                    workspace.take_sgd_step(optimizer_step.optimizer.lr, trained_names[index])
                else:
                    gradient = workspace.flatten_gradients(trained_names[index])[:, optimizer_step.objective.columns]
                    own = slice(client, client + 1)
                    stepper.step(optimizer_step, own, workspace.row, gradient, workspace.without_gradient)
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

    def compute(x: Tensor, y: Tensor, noise: Tensor, weights: Tensor | None, batch_size: Tensor | int | None) -> Tensor:
        """Differentiate the mean of the weighted losses, or their sum divided by the `batch_size`."""
        losses = weight_losses(objective.losses(workspace.module, x, y, noise), weights)
        trained_losses = losses[:, 0] if objective.scalars else losses  # further columns are only reported
        workspace.backward(trained_losses.mean() if batch_size is None else losses.sum() / batch_size)
        return losses.detach()

    passes = _split(task, workspace, objective, x, y)
    shares = objective.shares(readable(y))
    batch_size: Tensor | int | None = None
    if len(passes) > 1 or passes[0].may_be_padded:  # as a tensor, it leaves a graph valid for every size
        batch_size = len(y) if y.device == HOST else constant((len(y),), y.device, torch.float32)[0]
    elif y.device == HOST:  # the usual case, in which small steps notice every further call
        return [compute(passes[0].x, passes[0].y, noise, shares, None)]
    return [
        workspace.add_gradient(objective, compute, part, select(noise, part.rows), part.weights(shares), batch_size)
        for part in passes
    ]


def _split(task: Task, workspace: Workspace, objective: TrainingObjective, x: Tensor, y: Tensor) -> list[Pass]:
    """Return the passes of a batch: groups of texts of similar length, or else micro-batches."""
    model, module = task.model, workspace.module
    if model.ignores_padding and not objective.term:  # a further term may compare the samples of a batch
        return text_passes(model, module, x, y, task.batch_size, task.micro_batch_size)
    count = count_passes(len(y), task.micro_batch_size, model.smallest_batch)
    if count == 1:
        return [plain_pass(model, module, x, y)]
    ends = accumulate(map(len, y.tensor_split(count)), initial=0)
    return [plain_pass(model, module, x, y, slice(first, end)) for first, end in pairwise(ends)]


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
