"""Restores the variables that custom code can reach, after a trial in a process that cannot fork."""

import io
import logging
import socket
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from multiprocessing.sharedctypes import SynchronizedBase
from queue import Queue, SimpleQueue
from types import CellType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.custom.analysis.data_generators import GENERATOR_TYPES, RandomStates
from fedgen.custom.analysis.variable_hashes import is_user_module

MAX_ARRAY_BYTES = 32 << 20
"""A larger array is taken for constant data, and is not copied."""

TRACKERS = ("aim", "clearml", "comet_ml", "mlflow", "neptune", "wandb")
"""Packages that send what they are given from other threads, where no guard can stop it."""


def is_shared_memory(value: object) -> bool:
    """Return whether a write to this object would reach a file or another process, even from a fork."""
    if isinstance(value, np.memmap):
        return value.mode in ("r+", "w+")
    if type(value) is Tensor:
        return value.is_cpu and value.layout == torch.strided and bool(value.untyped_storage().is_shared())
    return isinstance(value, SynchronizedBase)


def find_irreversible(objects: Iterable[object]) -> str:
    """Name an object whose use cannot be undone, or return ""."""
    for value in objects:
        is_console = value is sys.stdout or value is sys.stderr
        if isinstance(value, Iterator | io.IOBase | socket.socket | Queue | SimpleQueue) and not is_console:
            return f"a {type(value).__name__}"
        module = value.__name__ if isinstance(value, ModuleType) else type(value).__module__
        if module.partition(".")[0] in TRACKERS:
            return module
    return ""


@contextmanager
def without_logging() -> Iterator[None]:
    """Disable logging in the block, and then undo its configuration, except for the loggers of new libraries."""
    manager, names = logging.root.manager, ("handlers", "filters", "level", "propagate", "disabled")
    saved = {logger: {name: copy(getattr(logger, name)) for name in names} for logger in _loggers()}
    disabled_level = manager.disable
    logging.disable()
    try:
        yield
    finally:
        for logger in _loggers():
            package = sys.modules.get(logger.name.partition(".")[0])
            is_own = package is None or is_user_module(package)
            vars(logger).update(saved.get(logger, {"handlers": []} if is_own else {}))
        logging.disable(disabled_level)  # this also clears the loggers' cached levels


def _loggers() -> list[logging.Logger]:
    named = [*logging.root.manager.loggerDict.values()]
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]


@contextmanager
def restoring(objects: Iterable[Any]) -> Iterator[None]:
    """Give these objects, and the global random generators, their present contents back on exit."""
    with ExitStack() as stack:
        stack.enter_context(RandomStates(None).borrow())
        for value in objects:
            if isinstance(value, GENERATOR_TYPES):
                stack.enter_context(RandomStates(value).borrow())
            for restore in _restorers_of(value):
                stack.callback(restore)
        yield


def _restorers_of(value: Any) -> Iterator[Callable[[], object]]:
    # Each restorer holds a copy of the present contents and writes it back in place, so that references stay valid.
    match value:
        case dict():
            yield _save_dictionary(value)
        case list() | deque() | set():
            yield partial(_refill, value, list(value))
        case Tensor() if value.is_leaf and not (value.is_inference() or torch.nn.parameter.is_lazy(value)):
            if value.layout == torch.strided and value.nbytes <= MAX_ARRAY_BYTES:
                yield partial(_restore_tensor, value, value._version, value.data, value.detach().clone())
            yield partial(setattr, value, "grad", None if value.grad is None else value.grad.clone())
        case np.ndarray() if value.flags.owndata and value.flags.writeable and value.nbytes <= MAX_ARRAY_BYTES:
            yield partial(np.copyto, value, value.copy())
        case type() if is_user_module(sys.modules.get(value.__module__)):
            # The dictionary of a class is read-only, so its members are restored as attributes.
            members = vars(value)
            yield partial(_restore_members, members, dict(members), partial(setattr, value), partial(delattr, value))
        case FunctionType() if is_user_module(sys.modules.get(value.__module__)):
            yield _save_dictionary(value.__globals__)
            for cell in value.__closure__ or ():
                # An empty cell has no contents to read.
                if cell != CellType():
                    yield partial(setattr, cell, "cell_contents", cell.cell_contents)
        case ModuleType() if not is_user_module(value):
            return

    # The entries of a `functools` cache cannot be copied, so only an empty cache can be restored.
    if hasattr(type(value), "cache_info") and not value.cache_info().currsize:
        yield value.cache_clear
    if type(attributes := getattr(value, "__dict__", None)) is dict:
        yield _save_dictionary(attributes)


def _save_dictionary(table: dict[Any, Any]) -> Callable[[], None]:
    return partial(_restore_members, table, dict(table), table.__setitem__, table.__delitem__)


def _restore_members(
    current: Mapping[Any, Any], saved: Mapping[Any, Any], assign: Callable[..., None], delete: Callable[..., None]
) -> None:
    for name in set(current) - set(saved):
        delete(name)
    for name, value in saved.items():
        if name not in current or current[name] is not value:
            assign(name, value)


def _refill(container: Any, items: list[Any]) -> None:
    if list(map(id, container)) != list(map(id, items)):
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)


def _restore_tensor(tensor: Tensor, version: int, storage: Tensor, values: Tensor) -> None:
    tensor.data = storage
    if tensor._version != version or not (tensor.is_meta or torch.equal(storage, values)):
        storage.copy_(values)
