"""A cache of per-sample tensors: in memory, then on disk, and for small ones also across runs."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedgen.files.disk_cache import DiskCache
from fedgen.files.overflow import Bytes, Overflow
from fedgen.machine.host_copies import readable, select

MAX_BYTES_IN_MEMORY = 1 << 30
"""Bytes that a process keeps in memory; more go to disk."""

FOR_LATER = 1 << 16
"""Bytes of a sample up to which they are kept for later runs."""

Key = tuple[bool, bytes]
"""(whether autocast is on, hash of the content) of a sample."""


class TensorForm(NamedTuple):
    """The dtype and shape of a tensor, and whether it has values (see `hollow`)."""

    solid: bool
    dtype: torch.dtype
    shape: torch.Size


@dataclass(eq=False)
class SampleCache:
    """A cache {key of a sample: its tensors}."""

    _arrays: Overflow = field(default_factory=lambda: Overflow(MAX_BYTES_IN_MEMORY))
    _forms: dict[Key, tuple[TensorForm, ...]] = field(default_factory=dict)
    _alike: dict[tuple[TensorForm, ...], tuple[TensorForm, ...]] = field(default_factory=dict)
    _disk_cache: DiskCache | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the part in memory."""
        return self._arrays.size_bytes

    def for_later(self, path: Path) -> None:
        """Keep all that comes from now on in this file, too, and find what earlier processes kept there."""
        self._disk_cache = DiskCache(path)

    def get(self, key: Key) -> list[Tensor] | None:
        arrays = self._arrays.get(key)
        if (
            arrays is None
            and self._disk_cache is not None
            and (written := self._disk_cache.get(_name(key))) is not None
        ):
            arrays = self._read(key, written)
        if arrays is None:
            return None
        numbers = iter(arrays)
        return [
            torch.from_numpy(next(numbers)).view(form.dtype).view(form.shape) if form.solid else hollow(form)
            for form in self._forms[key]
        ]

    def keep(self, key: Key, tensors: Sequence[Tensor]) -> None:
        forms = tuple(TensorForm(is_solid(each), each.dtype, each.shape) for each in tensors)
        arrays = [each.flatten().view(torch.uint8).numpy() for each in tensors if is_solid(each)]
        self._remember(key, forms, arrays)
        if self._disk_cache is not None:
            head = json.dumps([(form.solid, str(form.dtype)[6:], [*form.shape]) for form in forms]).encode()
            self._disk_cache.keep(_name(key), b"".join([head, b"\n", *(array.tobytes() for array in arrays)]))

    def _read(self, key: Key, written: bytes) -> Sequence[Bytes]:
        """Parse and cache an entry that `keep` wrote."""
        head, _, data = written.partition(b"\n")
        forms = tuple(
            TensorForm(solid, getattr(torch, dtype), torch.Size(shape)) for solid, dtype, shape in json.loads(head)
        )
        sizes = [form.dtype.itemsize * form.shape.numel() for form in forms if form.solid]
        arrays = np.split(np.frombuffer(bytearray(data), np.uint8), np.cumsum(sizes)[:-1])
        self._remember(key, forms, arrays)
        return arrays

    def _remember(self, key: Key, forms: tuple[TensorForm, ...], arrays: Sequence[Bytes]) -> None:
        self._forms[key] = self._alike.setdefault(forms, forms)
        self._arrays.keep(key, arrays)


def hollow(form: TensorForm) -> Tensor:
    """A tensor of that form that takes no memory, and would spoil what is computed from it."""
    return torch.full((), torch.nan, dtype=form.dtype).expand(form.shape)


def is_solid(tensor: Tensor) -> bool:
    return any(tensor.stride())


def key_of(x: Tensor) -> Key:
    """Return the cache key of a whole batch."""
    return keys_of(select(x, None))[0]


def keys_of(x: Tensor) -> list[Key]:
    """Return the key of each of the samples x[b, ...], with one copy to the host."""
    contents = readable(x).detach().cpu().contiguous().view(len(x), -1).view(torch.uint8).numpy()
    is_mixed = torch.is_autocast_enabled(x.device.type)
    return [(is_mixed, blake2b(content.data, digest_size=16).digest()) for content in contents]


def _name(key: Key) -> bytes:
    return bytes([key[0]]) + key[1]
