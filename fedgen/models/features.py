"""The features of a model, which are the inputs of its last layer, and loss terms that depend on them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from threading import get_ident

from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from fedgen.models.objectives import Call, LossTerm, TrainingObjective


def trace_last_layer(compute: Callable[[], Tensor]) -> tuple[Tensor, Tensor, Tensor]:
    """Run a forward pass. Return its result, and the input and output of the last layer that has parameters."""
    seen, thread = list[Tensor](), get_ident()

    def watch(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        if get_ident() == thread and inputs and any(each is not None for each in module._parameters.values()):
            seen[:] = inputs[0], output

    with register_module_forward_hook(watch):  # for all modules, because every engine has its own copy of the model
        return compute(), seen[0], seen[1]


def add_term(objective: TrainingObjective, term: LossTerm) -> TrainingObjective:
    def losses(call: Call, x: Tensor, y: Tensor, drawn: Tensor) -> Tensor:
        own, features, outputs = trace_last_layer(lambda: objective.losses(call, x, y, drawn))
        return own + term(features, outputs, y)

    return replace(objective, losses=losses, term=term)
