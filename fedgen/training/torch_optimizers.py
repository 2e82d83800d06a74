"""Optimisers of `torch.optim`, and functions that create one, as client optimisers."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from fedgen.basics.own_code import format_exception
from fedgen.errors import SettingError
from fedgen.machine.generator import own_generator
from fedgen.parameters import Layout, Tensors

STARTED = "started"
"""The state that is 1 after a client's first step. Until then, torch initialises its state itself."""

OWN_LOOP = "use it in a training loop of your own, training.fit, or choose another optimiser, such as adamw"


class Slot(NamedTuple):
    """The columns in state[name] of what torch keeps under `name` for the parameter number `parameter`."""

    name: str
    parameter: int
    columns: slice
    shape: tuple[int, ...]
    kind: type


@dataclass(frozen=True, kw_only=True, eq=False)
class TorchOptimizer:
    """Takes each client's step with a torch optimiser, whose parameters and state are views of the client's rows."""

    create: Callable[[list[nn.Parameter]], Any]
    factor: float = 1.0
    layout: Layout = field(default_factory=lambda: Layout({}))
    rate: float = 1.0
    weight_decay: float = 0.0
    slots: tuple[Slot, ...] = ()

    @property
    def lr(self) -> float:
        """The learning rate of the first parameter group."""
        return self.rate * self.factor

    def scaled(self, factor: float) -> Self:
        return replace(self, factor=self.factor * factor)

    def state(self, rows: Tensor) -> Tensors:
        widths = {slot.name: slot.columns.stop for slot in self.slots} | ({STARTED: 1} if self.slots else {})
        return {name: rows.new_zeros(len(rows), width) for name, width in widths.items()}

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        for client, (row, gradient) in enumerate(zip(rows, gradients, strict=True)):
            parameters = [nn.Parameter(view) for view in self.layout.view(row).values()]
            for parameter, view in zip(parameters, self.layout.view(gradient).values(), strict=True):
                parameter.grad = view
            optimizer = self.reference(parameters)
            views = [state[slot.name][client, slot.columns].view(slot.shape) for slot in self.slots]
            if self.slots and state[STARTED][client]:
                for slot, view in zip(self.slots, views, strict=True):
                    value = view if view.dim() else view.cpu()  # torch keeps counters on the host
                    optimizer.state[parameters[slot.parameter]][slot.name] = (
                        value if slot.kind is Tensor else slot.kind(value)
                    )
            optimizer.step()
            for parameter, view in zip(parameters, self.layout.view(row).values(), strict=True):
                _write(view, parameter.detach())
            for slot, view in zip(self.slots, views, strict=True):
                _write(view, torch.as_tensor(optimizer.state[parameters[slot.parameter]][slot.name]))
        if self.slots:
            state[STARTED].fill_(1)

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer = self.create(parameters)
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] * self.factor
        return optimizer

    @property
    def reference_names(self) -> dict[str, str]:
        return {}


def _write(view: Tensor, value: Tensor) -> None:
    """Copy a value that the optimiser has replaced, rather than changed in place."""
    if value.device != view.device or value.data_ptr() != view.data_ptr():
        view.copy_(value)


def optimizer_of(maker: Any) -> Any:
    """Wrap a class of `torch.optim`, or a function of the parameters, as a component. Return others unchanged."""
    if not callable(maker) or (inspect.isclass(maker) and not issubclass(maker, torch.optim.Optimizer)):
        return maker

    class Created:
        accepts_any_parameter = True  # and lists none, as torch's defaults change between its versions

        def __new__(cls, **keywords: object) -> Any:
            return TorchOptimizer(create=partial(maker, **keywords))

    return Created


def for_parameters(optimizer: TorchOptimizer, name: str, layout: Layout, takes_steps: bool) -> TorchOptimizer:
    """Fit an optimiser to these shapes, with trial steps if fedgen `takes_steps` with it. Raises SettingError."""
    start = f"training.optimizer {name!r}"
    parameters = [nn.Parameter(torch.ones(shape)) for shape in layout.shapes.values()]
    example = "such as lambda parameters: torch.optim.Adam(parameters, lr=0.001)"
    try:
        with own_generator():
            trial = optimizer.create(list(parameters))
    except Exception as error:
        raise SettingError(
            f"{start} cannot be created from a list of parameters ({format_exception(error)}); give the arguments of "
            f"its class, or a function {example}"
        ) from error
    groups = trial.param_groups if isinstance(trial, torch.optim.Optimizer) else []
    if not groups or {id(each) for group in groups for each in group["params"]} - {*map(id, parameters)}:
        raise SettingError(f"{start} must return a torch optimiser of the parameters that it is given, {example}")
    if not all(isinstance(group.get("lr"), float | int | Tensor) for group in groups):
        raise SettingError(f"{start} has no learning rate; give it one as lr")
    return replace(
        optimizer,
        layout=layout,
        rate=float(groups[0]["lr"]),
        weight_decay=max(float(group.get("weight_decay", 0)) for group in groups),
        slots=_find_slots(start, trial, parameters) if takes_steps else (),
    )


def _find_slots(start: str, trial: torch.optim.Optimizer, parameters: list[nn.Parameter]) -> tuple[Slot, ...]:
    """Take two steps, and lay out the state. It must be numbers per parameter, as nothing else is kept."""

    def shared() -> list[Mapping[str, object]]:
        tables = vars(trial), *trial.param_groups
        return [{key: value for key, value in each.items() if isinstance(value, int | float)} for each in tables]

    def slots() -> tuple[Slot, ...]:
        found: list[Slot] = []
        widths: dict[str, int] = {}
        for number, parameter in enumerate(parameters):
            for name, value in trial.state.get(parameter, {}).items():
                if value is None:
                    continue
                if not isinstance(value, int | float) and getattr(value, "dtype", None) != torch.float32:
                    raise SettingError(f"{start} keeps {name!r}, which is no float32 tensor or number; {OWN_LOOP}")
                shape, kind = (tuple(value.shape), Tensor) if isinstance(value, Tensor) else ((), type(value))
                first = widths.get(name, 0)
                widths[name] = first + prod(shape)
                found.append(Slot(name, number, slice(first, widths[name]), shape, kind))
        return tuple(found)

    before, after_steps = shared(), []
    for _ in range(2):
        for parameter in parameters:
            parameter.grad = torch.ones_like(parameter)
        try:
            with own_generator():
                trial.step()
        except Exception as error:
            raise SettingError(f"{start} cannot step on a gradient ({format_exception(error)}); {OWN_LOOP}") from error
        after_steps.append(slots())
    is_per_parameter = all(isinstance(key, nn.Parameter) for key in trial.state)
    if shared() != before or after_steps[0] != after_steps[1] or not is_per_parameter:
        raise SettingError(f"{start} keeps a state other than fixed tensors for each parameter; {OWN_LOOP}")
    return after_steps[0]
