"""The deferred engine: linear layers whose weights are written once, after all steps.

After steps s with inputs x_s and gradients g_s of its outputs, a layer has the weights W - lr sum_s g_s^T x_s. It
answers x without them: x W^T - lr sum_s (x x_s^T) g_s, small products in place of passes over all weights. As clients
share the start row, x W^T is one product for all of them.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor, nn

from fedgen.lazy_samples import reads_on_demand
from fedgen.models.model import Model
from fedgen.parameters import Array, Tensors
from fedgen.registry import register
from fedgen.training.engine_interface import SummedUpdates, Task, Trained
from fedgen.training.engines.lockstep import LockstepStep, in_lockstep, longest_first, reorder
from fedgen.training.engines.stacked import Stacked, leaves_of, network_of
from fedgen.training.layers import Arrays, Draws, Flatten, Linear, Saved
from fedgen.training.loader import places_of
from fedgen.training.optimizers import Sgd

TOGETHER = 128
"""The samples per client up to which deferring pays; its cost is quadratic in them."""


@register("engine", "deferred")
@dataclass(frozen=True, kw_only=True)
class Deferred(Stacked):
    """Like `stacked`, but linear layers accumulate a few SGD steps before writing weights: fastest for wide layers."""

    engine_traits = ("host_only",)

    def train(self, task: Task) -> Trained:
        if task.optimizer_steps[0].objective.term or not _defers(task):
            return super().train(task)
        late = DeferredTask(task)
        trained = late.train()
        return replace(trained, rows=late.rows())

    def add(self, task: Task, shares: Tensor) -> SummedUpdates | None:
        """Sum the updates as one product over all clients, without writing any weights."""
        if not _defers(task):
            return None
        late = DeferredTask(task)
        losses = late.train().losses
        return SummedUpdates(late.total(shares), late.norms(), losses)


def all_linear(model: Model) -> bool:
    """Whether a sequence of layers has no parameters but those of linear ones."""
    return all(type(leaf) is nn.Linear or not list(leaf.parameters()) for _, leaf in leaves_of(model.module))


def _defers(task: Task) -> bool:
    _, steps, width = task.batches.index.shape
    return (
        steps * width <= TOGETHER
        and len(task.optimizer_steps) == 1
        and task.is_plain_sgd(task.optimizer_steps[0])
        and all_linear(task.model)
    )


@dataclass(frozen=True, kw_only=True)
class Unwritten(Sgd):
    """An optimiser that does nothing, because the layers record the steps themselves."""

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        pass


class DeferredTask:
    """The deferred training of a task, with its clients sorted by falling number of steps."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self.order = longest_first(task.batches.sizes)
        self.common = task.start.stride(0) == 0 or len(task.start) == 1
        self.start = task.start[:1] if self.common else reorder(task.start, self.order)
        places = places_of(task.samples, task.batches, self.order)
        n, steps, width = places.shape
        network = network_of(task.model)
        self.linear: dict[int, Pending] = {}
        for place, layer in enumerate(network.layers):
            if isinstance(layer, Linear):
                outputs, inputs = network.columns[layer.weight][1]
                buffers = torch.zeros(n, steps * width, inputs), torch.zeros(n, steps * width, outputs)
                self.linear[place] = Pending(layer, task.optimizer_steps[0].optimizer.lr, width, *buffers)
        self.network = replace(
            network, layers=tuple(self.linear.get(place, layer) for place, layer in enumerate(network.layers))
        )
        known_ahead = task.batches.draws is None and not reads_on_demand(task.samples.pool_x)
        if known_ahead and all(isinstance(layer, Flatten) for layer in network.layers[: min(self.linear)]):
            x, _ = task.samples.take(places.flatten(1))
            self.linear[min(self.linear)].foresee(x.flatten(2), network.views(self.start))

    def train(self) -> Trained:
        """Run all steps, and return a result without rows."""
        (optimizer_step,) = self.task.optimizer_steps
        task = replace(
            self.task, start=self.task.start[:, :0], optimizer_steps=(replace(optimizer_step, optimizer=Unwritten()),)
        )
        with np.errstate(all="ignore"):  # admission rejects a client that diverges
            return in_lockstep(task, [self._gradients_of])

    def _gradients_of(self, step: LockstepStep) -> Tensor:
        rows = self.start[: len(step.rows)]
        return self.network.gradients_of(replace(step, rows=rows, common=self.common))

    def rows(self) -> Tensor:
        """Return the clients' models [n, d] after all steps."""
        rows = reorder(self.task.start, self.order).clone(memory_format=torch.contiguous_format)
        for layer in self.linear.values():
            layer.write(self.network.views(rows))
        return self._back(rows)

    def norms(self) -> Tensor:
        """Return the norms float64[n] of the updates."""
        squares = torch.stack([layer.squares() for layer in self.linear.values()]).sum(0)
        return self._back(squares.clamp_min(0).sqrt())

    def total(self, shares: Tensor) -> Tensor:
        """Return the sum float64[d] of the updates, weighted by shares[n]."""
        total = torch.empty(1, self.start.shape[1])
        for layer in self.linear.values():
            layer.add(self.network.views(total), reorder(shares, self.order).float())
        return total[0].double()

    def _back(self, values: Tensor) -> Tensor:
        return values if self.order is None else values[self.order.argsort()]


class Pending:
    """A linear layer whose true weights are W + changes^T inputs, with inputs[n, s, i] and changes[n, s, o].

    Each step fills `width` of the s positions; `samples` counts those filled so far.
    """

    def __init__(self, layer: Linear, lr: float, width: int, inputs: Tensor, changes: Tensor) -> None:
        self.layer, self.lr, self.width = layer, lr, width
        self.inputs, self.changes = inputs, changes
        self.samples = 0
        self.foreseen: tuple[Tensor, Tensor] | None = None

    def foresee(self, x: Tensor, parameters: Arrays) -> None:
        """Compute the outputs for x[n, s, i], the samples of all steps, in one product."""
        with np.errstate(all="ignore"):  # admission rejects an update that is not finite
            outputs, _ = self.layer.forward(parameters, x.numpy(), Draws((), np.zeros(0)))
        self.inputs = x
        self.foreseen = torch.from_numpy(outputs), self._alike(x, x)

    def _alike(self, x: Tensor, others: Tensor) -> Tensor:
        """Return the kernel [n, b, s] by which a step on others[n, s, i] moves the outputs for x[n, b, i]."""
        products = torch.bmm(x, others.transpose(1, 2))
        return products if self.layer.bias is None else products.add_(1)

    def forward(self, parameters: Arrays, x: Array, draws: Draws) -> tuple[Array, Saved]:
        n, b, _ = x.shape
        before, new = slice(self.samples), slice(self.samples, self.samples + b)
        if self.foreseen is None:
            y = torch.from_numpy(self.layer.forward(parameters, x, draws)[0])
            self.inputs[:n, new] = torch.from_numpy(x)
            alike = self._alike(self.inputs[:n, new], self.inputs[:n, before])
        else:
            y, alike = self.foreseen[0][:n, new], self.foreseen[1][:n, new, before]
        return torch.baddbmm(y, alike, self.changes[:n, before]).numpy(), None

    def backward(self, parameters: Arrays, saved: Saved, dy: Array, gradients: Arrays, inner: bool) -> Array | None:
        n, b, _ = dy.shape
        before, new = slice(self.samples), slice(self.samples, self.samples + b)
        output_gradients = torch.from_numpy(dy)
        torch.mul(output_gradients, -self.lr, out=self.changes[:n, new])
        self.samples += self.width
        if not inner:
            return None
        weight = torch.from_numpy(parameters[self.layer.weight])
        dx = (
            (output_gradients.flatten(0, 1) @ weight[0]).view(n, b, -1)
            if len(weight) == 1
            else output_gradients @ weight
        )
        alike = torch.bmm(output_gradients, self.changes[:n, before].transpose(1, 2))
        return dx.baddbmm_(alike, self.inputs[:n, before]).numpy()

    def write(self, parameters: Arrays) -> None:
        """Add all steps to parameters[n, ...]."""
        torch.from_numpy(parameters[self.layer.weight]).baddbmm_(self.changes.transpose(1, 2), self.inputs)
        if self.layer.bias is not None:
            torch.from_numpy(parameters[self.layer.bias]).add_(self.changes.sum(1))

    def squares(self) -> Tensor:
        """Return the squared norms float64[n] of the updates."""
        alike = self._alike(self.inputs, self.inputs) if self.foreseen is None else self.foreseen[1]
        return (alike * torch.bmm(self.changes, self.changes.transpose(1, 2))).sum((1, 2), dtype=torch.float64)

    def add(self, parameters: Arrays, shares: Tensor) -> None:
        """Write the sum of the updates, weighted by shares[n], to parameters[1, ...]."""
        changes = (self.changes * shares[:, None, None]).flatten(0, 1)
        torch.mm(changes.T, self.inputs.flatten(0, 1), out=torch.from_numpy(parameters[self.layer.weight])[0])
        if self.layer.bias is not None:
            torch.sum(changes, 0, out=torch.from_numpy(parameters[self.layer.bias])[0])
