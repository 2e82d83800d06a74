"""The reference engine: one client after another, one torch module, torch's own optimiser."""

from contextlib import nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.machine.random_generator import isolated_rng
from fedgen.models.model import Model
from fedgen.models.objectives import weight_losses
from fedgen.models.tensor_kinds import list_module_tensors, tensor_of
from fedgen.parameters import Layout, Tensors
from fedgen.registry import register
from fedgen.training.engine_interface import OptimizerStep, Task, Trained
from fedgen.training.loader import client_batches


@register("engine", "reference")
@dataclass(frozen=True, kw_only=True)
class Reference:
    """A plain loop over clients and steps: slow, any module, what every other engine is tested against."""

    engine_traits = ("one_by_one",)

    def needs_seeds(self, model: Model) -> bool:
        return True

    def train(self, task: Task) -> Trained:
        with isolated_rng():
            clients = [_train_one(task, client) for client in range(len(task.start))]
        rows, losses, states, buffers = zip(*clients, strict=True)
        merged = {name: torch.stack([state[name] for state in states]) for name in task.optimizer_state}
        client_buffers = {name: torch.stack([each[name] for each in buffers]) for name in task.buffers}
        return Trained(torch.stack(rows), torch.stack(losses), merged, task.batches.steps, client_buffers)


def _train_one(task: Task, client: int) -> tuple[Tensor, Tensor, Tensors, Tensors]:
    module = task.model.fresh()
    tensors, client_buffers = list_module_tensors(module), {name: value[client] for name, value in task.buffers.items()}
    for name, value in (task.model.tensors_at(task.start[client]) | client_buffers).items():
        tensors[name].copy_(value)
    networks = [_Network(task, optimizer_step, client, module) for optimizer_step in task.optimizer_steps]
    task.seed(client)
    draws = task.make_draws([client])
    total = task.start.new_zeros(len(networks))
    with task.model.guard_frozen("training", module) if task.model.policy.is_checked else nullcontext():
        for number, (x, y) in enumerate(client_batches(task.samples, task.batches, client)):
            size = len(y)
            for place, network in enumerate(networks):
                if not network.optimizer_step.is_due(number):
                    continue
                drawn = draws.take(network.optimizer_step.objective, [size], size)[0].to(x.device)
                total[place] += network.step(x, y, drawn)
    task.model.check_buffers("training", module)

    state = {name: value for network in networks for name, value in network.state().items()}
    buffers = {name: tensor_of(module, name).detach().clone() for name in task.buffers}
    seen = [int(optimizer_step.count_samples(task.batches.sizes[client])) for optimizer_step in task.optimizer_steps]
    return task.model.row_of(module), total / total.new_tensor(seen), state, buffers


class _Network:
    """The parameters of one turn of a client, with a torch optimiser."""

    def __init__(self, task: Task, optimizer_step: OptimizerStep, client: int, module: nn.Module) -> None:
        self.task, self.optimizer_step, self.client, self.module = task, optimizer_step, client, module
        names = optimizer_step.objective.trained(task.model.parameters)
        self.parameters = {name: module.get_parameter(name) for name in names}
        self.layout = Layout({name: tuple(each.shape) for name, each in self.parameters.items()})
        self.anchors = task.model.layout.view(task.start[client])
        control = task.adjustment.control
        self.control = None if control is None else task.model.parameters.view(control[client])
        self.optimizer = optimizer_step.optimizer.reference(list(self.parameters.values()))
        states = optimizer_step.extract_state(task.optimizer_state)
        for name, torch_name in optimizer_step.optimizer.reference_names.items():
            for key, value in self._split(states[name][client]).items():
                self.optimizer.state[self.parameters[key]][torch_name] = value.clone()

    def step(self, x: Tensor, y: Tensor, drawn: Tensor) -> Tensor:
        """Take one step on a batch, and return the sum of its losses."""
        adjustment = self.task.adjustment
        model = self.task.model
        control = self.control
        trained = self.parameters
        self.module.zero_grad()
        shares = self.optimizer_step.objective.shares(y)
        losses = weight_losses(self.optimizer_step.objective.losses(self.module, model.arrange(x), y, drawn), shares)
        distance = sum(((value - self.anchors[key]) ** 2).sum() for key, value in trained.items())
        linear = sum((value * control[key]).sum() for key, value in trained.items()) if control else 0.0
        (losses.mean() + adjustment.proximal / 2 * distance + linear).backward(
            inputs=[*trained.values()] if model.reach.outside else None
        )
        if adjustment.clip_norm is not None:
            nn.utils.clip_grad_norm_(trained.values(), adjustment.clip_norm)
        self.optimizer.step()
        return losses.detach().sum()

    def state(self) -> Tensors:
        stored_state = self.optimizer_step.extract_state(self.task.optimizer_state)
        return {
            self.optimizer_step.objective.prefix + name: self._flatten_state(name, value.shape[1])
            for name, value in stored_state.items()
        }

    def _split(self, value: Tensor) -> Tensors:
        """Split optimiser state [p], or a single number [1], by parameter."""
        whole = value.shape[0] == self.layout.size
        return self.layout.view(value) if whole else dict.fromkeys(self.layout.shapes, value[0])

    def _flatten_state(self, name: str, size: int) -> Tensor:
        torch_name = self.optimizer_step.optimizer.reference_names[name]
        values = {key: self.optimizer.state[parameter][torch_name] for key, parameter in self.parameters.items()}
        if size == self.layout.size:
            return self.layout.flatten(values)
        number: Tensor = next(iter(values.values()))
        return number.reshape(1)
