"""Pickles the Python objects of an experiment for other processes. They are never written to a run folder."""

import io
import os
import pickle
import sys
from annotationlib import ForwardRef
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from pathlib import Path
from types import FunctionType
from typing import Any, TextIO

from fedgen.basics.annotations import annotations_as_text
from fedgen.custom import objects
from fedgen.custom.origin import is_function, is_importable
from fedgen.custom.records import is_hugging_face_dataset, reduce_with_rows
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment

LARGE_TENSOR_BYTES = 1 << 20
"""The size from which a tensor's values are written straight into the pickle."""


def pickle_objects(
    experiments: Iterable[Experiment], known: Collection[str] = (), is_remote: bool = False
) -> dict[str, bytes]:
    """Return {reference: pickle} for `objects.receive`, except `known` ones. Raises SettingError if that fails."""
    keys = {reference: key for each in experiments for key, reference in objects.references_in(each.model_dump())}
    pickled = {}
    for held in filter(None, (objects.lookup(reference) for reference in keys if reference not in known)):
        try:
            pickled[held.reference] = dumps((held.value, held.modules), is_remote=is_remote)
        except Exception as error:
            raise SettingError(
                f"{keys[held.reference]} {held.reference!r} cannot be sent to other processes "
                f"({format_exception(error)}); pass a function that creates it with any hooks, or make a single run "
                'with runtime={"backend": "serial"}'
            ) from error
    return pickled


def _on_own_gpu(tensor: Any) -> Any:
    import torch

    return tensor.detach().cuda().requires_grad_(tensor.requires_grad) if torch.cuda.is_available() else tensor


def _restore_hooks(parameter: Any, state: tuple[list[Any], bool]) -> None:
    """Give an unpickled parameter its gradient hooks, which torch does not pickle."""
    gradient_hooks, had_post_accumulate_hooks = state
    for hook in gradient_hooks:
        parameter.register_hook(hook)
    if had_post_accumulate_hooks:  # no copy gets those, and this placeholder makes the run warn of it
        parameter.register_post_accumulate_grad_hook(lambda weight: None)


def _reduce_with_hooks(parameter: Any) -> tuple[object, ...]:
    """Pickle the hooks as the parameter's state, which is restored after it, because a hook may refer to it."""
    rebuild, arguments = parameter.__reduce_ex__(4)
    gradient_hooks = list((parameter._backward_hooks or {}).values())
    state = gradient_hooks, bool(parameter._post_accumulate_grad_hooks)
    return rebuild, arguments, state, None, None, _restore_hooks


def _is_large_plain_tensor(value: Any) -> bool:
    import torch

    if type(value) is not torch.Tensor or value.layout != torch.strided or value.is_nested or vars(value):
        return False
    is_plain = value.is_cpu and value.is_floating_point() and value.is_contiguous() and not value.requires_grad
    return is_plain and value.nbytes >= LARGE_TENSOR_BYTES


def _reduce_without_copy(tensor: Any) -> tuple[object, ...]:
    """torch would copy the values into bytes, which both the pickler and the unpickler keep until the end."""
    import torch

    values = pickle.PickleBuffer(tensor.view(-1).view(torch.uint8).numpy())
    return _rebuild_tensor, (values, tuple(tensor.shape), tensor.stride(), tensor.dtype)


def _rebuild_tensor(values: bytearray, shape: tuple[int, ...], stride: tuple[int, ...], dtype: Any) -> Any:
    """Copy the values into memory that is aligned as torch's own, and free those that the unpickler holds."""
    import torch

    tensor = torch.empty_strided(shape, stride, dtype=dtype, device="cpu")
    tensor.copy_(torch.frombuffer(values, dtype=dtype).view(shape))
    del values[:1]  # else `clear` shrinks the block in place, and the rest is too small for an equal tensor
    values.clear()
    return tensor


def _cached(function: Any, options: dict[str, Any]) -> Any:
    return lru_cache(**options)(function)


def _path_here(name: str) -> Path:
    from fedgen.clients.project.files import relocate

    return Path(relocate(name))


def _continue_log(name: str, encoding: str) -> TextIO:
    """Append to a log that the sender has open, or discard what is written if this machine cannot."""
    try:
        return _path_here(name).open("a", buffering=1, encoding=encoding)
    except OSError:
        return open(os.devnull, "w", encoding=encoding)


def _is_open_log(value: Any) -> bool:
    is_written = type(value) is io.TextIOWrapper and getattr(value, "mode", "") in ("w", "a", "wt", "at")
    return is_written and isinstance(value.name, str) and os.path.isfile(value.name)


class TooLarge(Exception):
    """A pickle would exceed its limit."""


class _PickleParts:
    """A file that keeps what is written without copying it. A growing buffer would briefly exist twice."""

    def __init__(self) -> None:
        self.parts: list[Any] = []
        self.size_bytes = 0

    def write(self, part: Any) -> None:
        self.parts.append(part)
        self.size_bytes += memoryview(part).nbytes


def dumps(
    value: object, most_bytes: int = sys.maxsize, is_remote: bool = False, stand_ins: Mapping[int, object] | None = None
) -> bytes:
    """Pickle a value, with the code that another process cannot import. Raises TooLarge beyond `most_bytes`.

    If that process `is_remote`, it may lack the cache files of a `datasets.Dataset`, and also gets its rows.
    `stand_ins` are the persistent ids that replace the objects with these ids.
    """
    import numpy as np
    import torch
    from ray.cloudpickle import CloudPickler  # only that sends lambdas, and classes of `__main__`, by value

    class Pickler(CloudPickler):
        def reducer_override(self, each: Any) -> Any:
            is_dense = type(each) is np.ndarray or (isinstance(each, torch.Tensor) and each.layout == torch.strided)
            if file.size_bytes > most_bytes or (is_dense and most_bytes < sys.maxsize and each.nbytes > most_bytes):
                raise TooLarge
            if each is os.environ:  # every process has its own
                return getattr, (os, "environ")
            if type(each) is type(Path()):
                return _path_here, (str(each),)
            if is_remote and is_hugging_face_dataset(each) and each.cache_files:
                return reduce_with_rows(each)
            if _is_open_log(each):
                return _continue_log, (os.path.abspath(each.name), each.encoding)
            is_cached = is_function(each) and hasattr(each, "cache_parameters")  # which would be sent by its name
            if is_cached and (each.__module__ == "__main__" or not is_importable(each)):
                return _cached, (each.__wrapped__, each.cache_parameters())
            if type(each) is torch.Tensor and each.is_cuda:  # the receiver may number its GPUs differently
                return _on_own_gpu, (each.detach().cpu().requires_grad_(each.requires_grad),)
            is_trained = isinstance(each, torch.nn.Parameter) and each.requires_grad
            if is_trained and (each._backward_hooks or each._post_accumulate_grad_hooks):
                return _reduce_with_hooks(each)
            if _is_large_plain_tensor(each):
                return _reduce_without_copy(each)
            # torch would send the whole storage with every slice of it.
            if (
                type(each) is torch.Tensor
                and each.layout == torch.strided
                and each.untyped_storage().nbytes() > each.nbytes
            ):
                return each.detach().clone().__reduce_ex__(4)
            if type(each) is ForwardRef:  # as in the fields of a dataclass; it holds all globals of its module
                return ForwardRef, (each.__forward_arg__,)
            try:
                return super().reducer_override(each)  # type: ignore[no-untyped-call]
            except NameError, AttributeError, TypeError:
                if type(each) is not FunctionType:
                    raise
                # cloudpickle has evaluated annotations that are meant for type checkers alone.
                with annotations_as_text(each):
                    return super().reducer_override(each)  # type: ignore[no-untyped-call]

    if stand_ins:
        Pickler.persistent_id = staticmethod(lambda each: stand_ins.get(id(each)))  # type: ignore[assignment]
    file = _PickleParts()
    with objects.leaving_objects_out():
        Pickler(file, protocol=5).dump(value)  # type: ignore[no-untyped-call]
    if file.size_bytes > most_bytes:
        raise TooLarge
    return b"".join(file.parts)
