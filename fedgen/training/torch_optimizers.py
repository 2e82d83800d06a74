"""Optimisers of `torch.optim`, and functions that create one, as client optimisers."""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import isolated_rng
from fedgen.parameters import Layout, Tensors

STARTED = "started"
"""The state that is 1 after the first step of each parameter. Until then, torch initialises its state itself."""

OWN_LOOP = "use it in a training loop of your own, training.fit, or choose another optimiser, such as adamw"


class Slot(NamedTuple):
    """The columns in state[name] of what torch keeps under `name` for the parameter number `parameter`."""

    name: str
    parameter: int
    columns: slice
    shape: tuple[int, ...]
    kind: type
    on_host: bool = False


@dataclass(frozen=True, kw_only=True, eq=False)
class TorchOptimizer:
    """Takes each client's steps with one torch optimiser, whose parameters and state are views of the client's rows.

    The state is where torch puts it: on a GPU, counters usually stay on the host, so that no step waits. `empty_groups`
    are the numbers of the parameter groups without parameters, and `left_out` the parameters that no group has.
    `of_objectives` has the optimiser of each network of a GAN.
    """

    create: Callable[[list[nn.Parameter]], Any]
    factor: float = 1.0
    layout: Layout = field(default_factory=lambda: Layout({}))
    rate: float = 1.0
    weight_decay: float = 0.0
    slots: tuple[Slot, ...] = ()
    empty_groups: tuple[int, ...] = ()
    left_out: tuple[str, ...] = ()
    of_objectives: Mapping[str, TorchOptimizer] = field(default_factory=dict)
    _training: dict[tuple[int, ...], _ClientOptimizer] = field(default_factory=dict, init=False, repr=False)

    @property
    def lr(self) -> float:
        """The learning rate of the first parameter group."""
        return self.rate * self.factor

    def scaled(self, factor: float) -> Self:
        return replace(self, factor=self.factor * factor)

    def state(self, rows: Tensor) -> Tensors:
        widths = {slot.name: slot.columns.stop for slot in self.slots}
        if self.slots:
            widths[STARTED] = len(self.layout.shapes)
        on_device = {slot.name for slot in self.slots if not slot.on_host}
        return {
            name: rows.new_zeros(len(rows), width, device=rows.device if name in on_device else HOST)
            for name, width in widths.items()
        }

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors, unused: Collection[str] = ()) -> None:
        """Step rows[k, p] and the state in place. The parameters `unused` have no gradient, rather than zeros."""
        earlier = dict(self._training)
        self._training.clear()  # the clients that take no further step
        for client, (row, gradient) in enumerate(zip(rows, gradients, strict=True)):
            own_state = {name: value[client] for name, value in state.items()}
            key = tuple(each.data_ptr() for each in (row, *own_state.values()))  # clients may use one row in turn
            own = self._training[key] = earlier.get(key) or _ClientOptimizer(self, row, own_state)
            own.step([None if name in unused else view for name, view in self.layout.view(gradient).items()])

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer = self.create(parameters)
        for group in optimizer.param_groups:
            group["lr"] = group["lr"] * self.factor
        return optimizer

    @property
    def reference_names(self) -> dict[str, str]:
        return {}


class _ClientOptimizer:
    """The torch optimiser of one client's row[p] and state {name: [columns]}, which every step brings up to date."""

    def __init__(self, optimizer: TorchOptimizer, row: Tensor, state: Tensors) -> None:
        self._weights = [*optimizer.layout.view(row).values()]
        self._parameters = [nn.Parameter(view) for view in self._weights]
        self._optimizer = optimizer.reference(self._parameters)
        self._views = [(slot, state[slot.name][slot.columns].view(slot.shape)) for slot in optimizer.slots]
        self._flags = state.get(STARTED, torch.zeros(1))
        self._started = self._flags.expand(len(self._parameters)).bool().tolist()
        for slot, view in self._views:
            if self._started[slot.parameter]:
                value = view.cpu() if slot.on_host else view
                self._state_of(slot)[slot.name] = value if slot.kind is Tensor else slot.kind(value)

    def _state_of(self, slot: Slot) -> dict[str, Any]:
        state: dict[str, Any] = self._optimizer.state[self._parameters[slot.parameter]]
        return state

    def step(self, gradients: Sequence[Tensor | None]) -> None:
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient
        self._optimizer.step()
        for parameter, view in zip(self._parameters, self._weights, strict=True):
            parameter.grad = None
            if _write(view, parameter.detach()):
                parameter.data = view
        for slot, view in self._views:
            if gradients[slot.parameter] is None:
                continue
            value = self._state_of(slot)[slot.name]
            if _write(view, torch.as_tensor(value)) and isinstance(value, Tensor) and value.device == view.device:
                self._state_of(slot)[slot.name] = view
        started = [was or gradient is not None for was, gradient in zip(self._started, gradients, strict=True)]
        if started != self._started:
            self._started = started
            self._flags.copy_(torch.tensor(started[: len(self._flags)]))


def _write(view: Tensor, value: Tensor) -> bool:
    """Copy a value that the optimiser has created or replaced, and return whether that was necessary."""
    is_elsewhere = value.device != view.device or value.data_ptr() != view.data_ptr()
    if is_elsewhere:
        view.copy_(value)
    return is_elsewhere


def optimizer_of(maker: Any) -> Any:
    """Wrap a class of `torch.optim`, or a function of the parameters, as a component. Return others unchanged."""
    if not callable(maker) or (inspect.isclass(maker) and not issubclass(maker, torch.optim.Optimizer)):
        return maker

    class Created:
        accepts_any_parameter = True  # and lists none, as torch's defaults change between its versions

        def __new__(cls, **keywords: object) -> Any:
            return TorchOptimizer(create=partial(maker, **keywords))

    return Created


def for_parameters(
    optimizer: TorchOptimizer, name: str, layout: Layout, takes_steps: bool, device: torch.device = HOST
) -> TorchOptimizer:
    """Fit an optimiser to these shapes, with trial steps if fedgen `takes_steps` with it. Raises SettingError."""
    start = f"training.optimizer {name!r}"

    # `create` may be any function of the user's, so it is tried on dummy parameters of the model's shapes.
    parameters = [nn.Parameter(torch.ones(shape, device=device)) for shape in layout.shapes.values()]
    example = "such as lambda parameters: torch.optim.Adam(parameters, lr=0.001)"
    try:
        with isolated_rng():
            trial = optimizer.create(list(parameters))
    except Exception as error:
        raise SettingError(
            f"{start} cannot be created from a list of parameters ({format_exception(error)}); give the arguments of "
            f"its class, or a function {example}"
        ) from error

    # It may leave parameters out, but must not train others. A schedule scales the learning rate of every group.
    groups = trial.param_groups if isinstance(trial, torch.optim.Optimizer) else []
    grouped = {id(each) for group in groups for each in group["params"]}
    if not groups or grouped - {*map(id, parameters)}:
        raise SettingError(f"{start} must return a torch optimiser of the parameters that it is given, {example}")
    if not all(isinstance(group.get("lr"), float | int | Tensor) for group in groups):
        raise SettingError(f"{start} has no learning rate; give it one as lr")

    return replace(
        optimizer,
        layout=layout,
        empty_groups=tuple(number for number, group in enumerate(groups) if not group["params"]),
        left_out=tuple(name for name, each in zip(layout.shapes, parameters, strict=True) if id(each) not in grouped),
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
                on_host = not isinstance(value, Tensor) or value.device == HOST
                found.append(Slot(name, number, slice(first, widths[name]), shape, kind, on_host))
        return tuple(found)

    before, after_steps = shared(), []
    for _ in range(2):
        for parameter in parameters:
            parameter.grad = torch.ones_like(parameter)
        try:
            with isolated_rng():
                trial.step()
        except Exception as error:
            raise SettingError(f"{start} cannot step on a gradient ({format_exception(error)}); {OWN_LOOP}") from error
        after_steps.append(slots())
    is_per_parameter = all(isinstance(key, nn.Parameter) for key in trial.state)
    if shared() != before or after_steps[0] != after_steps[1] or not is_per_parameter:
        raise SettingError(f"{start} keeps a state other than fixed tensors for each parameter; {OWN_LOOP}")
    return after_steps[0]
