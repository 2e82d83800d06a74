"""Keeps the state of the optimisers that `context.optimizer` creates, as `training.keep_optimizer` asks.

A *slot* is one value of an optimiser's state for one parameter, such as Adam's `exp_avg`. Each is a tensor [n, c + 1]
of the client state: its c values, and then 1 for the clients that have it.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.machine.device import HOST
from fedgen.parameters import Tensors
from fedgen.training.trainer import OPTIMIZER_PREFIX

PREFIX = f"{OPTIMIZER_PREFIX}fit."
"""A slot is named PREFIX + "{parameter}.{kind}.{shape}.{key}", as in "optimizer.fit.0-3.device.10x64.exp_avg"."""

MAX_OTHER_MODULES = 4
"""So many modules besides the model keep their state. A loop that copies the model for each batch has many more."""


class KeptOptimizers:
    """The optimisers of one client in one round.

    A parameter of the `model` is known by its position, and that of another module also by the order of the calls.
    """

    def __init__(self, model: nn.Module, client_state: Tensors, row: int, device: torch.device) -> None:
        self._names = {parameter: f"0-{number}" for number, parameter in enumerate(model.parameters())}
        self._other_modules = 0
        self._newest: dict[nn.Parameter, torch.optim.Optimizer] = {}
        self._states: dict[str, dict[str, Any]] = defaultdict(dict)
        for name, rows in client_state.items():
            if name.startswith(PREFIX) and rows[row, -1]:
                parameter, kind, shape, key = name.removeprefix(PREFIX).split(".", 3)
                self._states[parameter][key] = _value_of(rows[row, :-1], kind, shape, device)

    def restore(self, optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> None:
        """Give a new optimiser the state that its parameters have so far."""
        others = [parameter for parameter in parameters if parameter not in self._names]
        if others and self._other_modules < MAX_OTHER_MODULES:
            self._other_modules += 1
            for number, parameter in enumerate(others):  # its shape may differ from that of the last round
                self._names[parameter] = f"{self._other_modules}-{number}-{_shape_text(parameter)}"
        for parameter in parameters:
            if parameter in self._names:
                if state := self._state_of(parameter):
                    optimizer.state[parameter] = state
                self._newest[parameter] = optimizer

    def slots(self) -> Tensors:
        """Return {name in the client state: [c + 1]} after the round.

        An optimiser whose state has more than numbers and tensors, such as the history of LBFGS, starts anew instead.
        """
        states = self._states | {self._names[parameter]: self._state_of(parameter) for parameter in self._newest}
        states = {
            parameter: state
            for parameter, state in states.items()
            if all(isinstance(value, int | float | Tensor | None) for value in state.values())
        }
        return dict(
            _slot_of(parameter, key, value)
            for parameter, state in states.items()
            for key, value in state.items()
            if value is not None
        )

    def _state_of(self, parameter: nn.Parameter) -> dict[str, Any]:
        if parameter in self._newest:
            return dict(self._newest[parameter].state.get(parameter, {}))
        return self._states.get(self._names[parameter], {})


def stack_slots(slots_by_client: Sequence[Tensors], before: Tensors, device: torch.device) -> Tensors:
    """Return the client state {name: [n, c + 1]} of n clients, given their state `before` the round."""
    state = {name: torch.zeros_like(rows) for name, rows in before.items() if name.startswith(PREFIX)}
    for row, slots in enumerate(slots_by_client):
        for name, values in slots.items():
            if name not in state:
                state[name] = values.new_zeros(len(slots_by_client), len(values), device=device)
            state[name][row] = values
    return state


def _slot_of(parameter: str, key: str, value: float | Tensor) -> tuple[str, Tensor]:
    if isinstance(value, int | float):
        kind, tensor = "int" if isinstance(value, int) else "float", torch.tensor(value, dtype=torch.float64)
    elif value.is_sparse:  # the momentum of a sparse embedding
        kind, tensor = "sparse", value.detach().to_dense()
    else:
        kind, tensor = "host" if value.device == HOST and not value.dim() else "device", value.detach()
    return f"{PREFIX}{parameter}.{kind}.{_shape_text(tensor)}.{key}", torch.cat([tensor.flatten(), tensor.new_ones(1)])


def _value_of(values: Tensor, kind: str, shape: str, device: torch.device) -> Tensor | float:
    if kind in ("int", "float"):
        return int(values) if kind == "int" else float(values)
    tensor = values.to(HOST if kind == "host" else device, copy=True)
    tensor = tensor.view([int(size) for size in shape.split("x") if size])
    return tensor.to_sparse(1) if kind == "sparse" else tensor


def _shape_text(tensor: Tensor) -> str:
    return "x".join(map(str, tensor.shape))
