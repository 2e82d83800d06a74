"""Finds the tensors that the gradient of a loss reaches, from its autograd graph."""

from collections.abc import Iterator
from functools import partial
from inspect import getclosurevars, isclass, isfunction, ismethod, ismodule
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import skipped_when_debugging
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.base.flat_model import GradientReach
from fedgen.models.inspection.attributes import OF_EVERY_MODULE
from fedgen.models.inspection.autograd_graph import graph_leaves
from fedgen.models.model import Model

DEPTH = 8
"""The number of references that are followed from the loss to find the name of a tensor."""

MOST_ITEMS = 100
"""The length from which a list is taken for data, and is not searched for names."""


@skipped_when_debugging(GradientReach())
def gradient_reach(model: Model, x: Tensor, y: Tensor) -> GradientReach:
    """Find the trained parameters that custom code gives no gradient, and the tensors outside the model that get one.

    A tensor that two passes do not share, such as the input of a gradient penalty, is no parameter.
    """
    if not model.copies_inputs or model.alternates or not model.has_gradients:
        return GradientReach()
    with model.trial_module() as module, isolated_rng(), torch.enable_grad():
        first, second = (graph_leaves(model.batch_loss(module, x, y)) for _ in range(2))
    trained = {id(module.get_parameter(name)): name for name in model.parameters.shapes}
    outside = [leaf for key, leaf in first.items() if key in second and key not in trained]
    names: dict[int, str] = {}
    for root in (model.objectives[0].losses, module) if outside else ():
        with suppress_unless_bug():  # the names only make a note clearer
            names = {id(tensor): name for name, tensor in _named_tensors("", root, DEPTH, set())} | names
    return GradientReach(
        unused=tuple(name for key, name in trained.items() if key not in first and key not in second),
        outside=tuple(sorted(names.get(id(leaf)) or f"a tensor {[*leaf.shape]}" for leaf in outside)),
    )


def parameters_named_by(function: object) -> list[str]:
    """Return the names of the trainable parameters that a function refers to, for code that no trial can call."""
    with suppress_unless_bug():  # the search meets any object of the user's
        found = _named_tensors("", function, DEPTH, set())
        return sorted({name for name, tensor in found if isinstance(tensor, nn.Parameter) and tensor.requires_grad})
    return []


def _named_tensors(name: str, value: Any, depth: int, seen: set[int]) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors that an object refers to, each under the name of its variable in the code."""
    if isinstance(value, Tensor):
        yield name, value
    if isinstance(value, Tensor) or not depth or id(value) in seen or isclass(value) or ismodule(value):
        return
    seen.add(id(value))

    # `inner` gets the objects that this one refers to, by name.
    inner: dict[str, Any] = {}
    if isinstance(value, nn.Module):
        yield from value.named_parameters(prefix=name)
        # Its other attributes, and the variables of its `forward`, may hold tensors that are not registered.
        inner = {
            key: item for part in value.modules() for key, item in vars(part).items() if key not in OF_EVERY_MODULE
        }
        inner["forward"] = type(value).forward
    elif isinstance(value, list | tuple | dict) and len(value) < MOST_ITEMS:
        inner = {f"{name}[{key!r}]": value[key] for key in (value if isinstance(value, dict) else range(len(value)))}
    elif isinstance(value, partial):
        inner = {name: value.func, "args": value.args, **value.keywords}
    elif ismethod(value):
        inner = {name: value.__func__, "self": value.__self__}
    elif isfunction(value):
        # The globals of fedgen's own functions are not the user's variables, so they are not searched.
        variables = getclosurevars(value)
        inner = {**variables.nonlocals, **({} if value.__module__.startswith("fedgen.") else variables.globals)}
    elif hasattr(value, "__dict__"):
        inner = vars(value)

    for key, item in inner.items():
        yield from _named_tensors(key, item, depth - 1, seen)
