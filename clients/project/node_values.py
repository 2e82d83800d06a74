"""Decides which variables keep a worker's own values: its devices, and the paths that are valid only on its node."""

import ast
import os
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath

import torch

from fedgen.clients.project.files import is_in_copy

DEVICE = re.compile(r"(cpu|cuda|meta|mps|xpu)(:\d+)?")
GPU_QUERIES = {"is_available", "device_count", "current_device", "is_bf16_supported", "get_device_capability"}


@dataclass(frozen=True)
class NodeValues:
    """What a worker knows to tell a property of its node from an option.

    Attributes:
        device_type: That of the run, such as "cuda". It is empty in a study's process, which keeps no value.
        gpu_names: The variables that follow from the number of GPUs, if this worker must go by its own.
        driver_paths: The absolute paths in the code that exist on the driver's machine; None on that machine.
        roots: The project's folders, if this worker shares them with the driver.
    """

    device_type: str = ""
    gpu_names: Collection[str] = ()
    driver_paths: Collection[str] | None = None
    roots: Collection[Path] = ()

    def keeps(self, name: str, own: object, drivers: object) -> bool:
        """Return whether the variable or member `name` keeps its own value instead of the driver's."""
        own_type, drivers_type = device_type_of(own), device_type_of(drivers)
        if self.device_type and own_type and drivers_type:
            was_chosen_for_run = drivers_type == self.device_type != own_type and own_type in ("cpu", "cuda")
            return not was_chosen_for_run
        if name in self.gpu_names:
            return not isinstance(own, torch.Tensor | torch.nn.Module)
        if isinstance(own, list | tuple) and isinstance(drivers, list | tuple) and own:  # such as the result of `glob`
            return self._keeps_path(own[0], drivers[0] if drivers else None)
        return self._keeps_path(own, drivers)

    def _keeps_path(self, own: object, drivers: object) -> bool:
        if self.driver_paths is None or not isinstance(own, str | PurePath) or not os.path.isabs(own):
            return False
        path = Path(own)
        is_in_project = is_in_copy(path) or _is_below_any(path, self.roots)
        if is_in_project or str(own) in self.driver_paths or not isinstance(drivers, str | PurePath | None):
            return False
        may_be_turned_off = os.sep not in str(drivers)  # by None or "none"
        if may_be_turned_off and (not os.path.exists(path) or _is_below_any(path, self.driver_paths)):
            return False
        return _validity(own) > _validity(drivers)


def _is_below_any(path: Path, folders: Iterable[str | Path]) -> bool:
    return any(path.is_relative_to(folder) for folder in folders if Path(folder).name)  # "/" says nothing


def device_type_of(value: object) -> str:
    """Return "cuda" for "cuda:1" or such a `torch.device`, and "" for a value that is no device."""
    match = isinstance(value, str | torch.device) and DEVICE.fullmatch(str(value))
    return match[1] if match else ""


def _validity(path: str | PurePath | None) -> int:
    """Return 2 if a path exists here, 1 if only its folder does, and otherwise 0."""
    if path is None:
        return 0
    folder = os.path.dirname(os.path.abspath(path))
    return 2 if os.path.exists(path) else int(folder != "/" and os.path.isdir(folder))


def names_derived_from_gpus(sources: Iterable[bytes], both_have_gpus: bool = False) -> set[str]:
    """Return the names that modules assign from queries about GPUs, directly or through other names.

    If `both_have_gpus`, the driver and this worker get the same answer from `is_available`, so it explains nothing.

    >>> source = b"O = {'lr': 1, 'gpus': torch.cuda.device_count()}; AMP = O['gpus'] > 0; RATE = O['lr']"
    >>> sorted(names_derived_from_gpus([source]))
    ['AMP', 'gpus']
    """
    assignments: list[tuple[str, set[str]]] = []
    for source in sources:
        with suppress(SyntaxError, ValueError):
            assignments += _assignments_in(ast.parse(source), conditions=set())
    derived = GPU_QUERIES - {"is_available"} if both_have_gpus else set(GPU_QUERIES)
    while further := {name for name, inputs in assignments if inputs & derived} - derived:
        derived |= further
    return derived - GPU_QUERIES


def _assignments_in(node: ast.AST, conditions: set[str]) -> Iterator[tuple[str, set[str]]]:
    """Yield each name, attribute or key that is assigned outside functions, with the names on which it depends."""
    match node:
        case ast.FunctionDef(name=name) if not node.args.args:  # such as get_device()
            yield name, set(_names_in(node)) & GPU_QUERIES
            return
        case ast.FunctionDef():
            return
        case ast.If(test=test):
            conditions = conditions | set(_names_in(test))
        case ast.Assign(targets=[target], value=value) | ast.AnnAssign(target=target, value=ast.expr() as value):
            if not isinstance(value, ast.Dict):
                yield from ((name, conditions | set(_names_in(value))) for name in _names_in(target))
        case ast.Dict(keys=keys, values=values):
            for key, member in zip(keys, values, strict=True):
                if isinstance(key, ast.Constant):
                    yield str(key.value), conditions | set(_names_in(member))
        case ast.keyword(arg=str(name), value=value):
            yield name, set(_names_in(value))
    for child in ast.iter_child_nodes(node):
        yield from _assignments_in(child, conditions)


def _names_in(node: ast.AST) -> Iterator[str]:
    """Yield the last name of each access in an expression: "lr" for `args.lr`, but "device" for `device.type`."""
    match node:
        case ast.Name(id=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            yield name
        case ast.Attribute(attr=name) if name != "type":
            yield name
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _names_in(child)
