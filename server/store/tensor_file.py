"""Writes and hashes named tensors piece by piece, so that they never have to be in memory at once."""

import hashlib
import json
import struct
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import prod
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.files.atomic import atomic_path
from fedgen.machine.device import on_host
from fedgen.parameters import ALIGNMENT_BYTES

DTYPES = {
    torch.float64: "F64", torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3", torch.float8_e5m2: "F8_E5M2", torch.complex64: "C64",
    torch.int64: "I64", torch.int32: "I32", torch.int16: "I16", torch.int8: "I8",
    torch.uint64: "U64", torch.uint32: "U32", torch.uint16: "U16", torch.uint8: "U8", torch.bool: "BOOL",
}  # fmt: skip
"""The names of the dtypes in the safetensors format."""

HEADER_SIZE = struct.Struct("<Q")

PEER_GROUPS = ("state/", "client/")
"""The tensors of a checkpoint from which a peer's model is made."""

CHECKSUM = np.dtype(">u4")


@dataclass(frozen=True)
class Pieces:
    """A tensor given as consecutive pieces along its first dimension, each made when it is needed."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    pieces: Iterable[Tensor]


Storable = Mapping[str, Tensor | Pieces]


def digest(tensors: Storable, sink: Callable[[str, Iterator[memoryview]], None] | None = None) -> str:
    """Return the SHA-256 of sorted names, shapes, dtypes and little-endian bytes. `sink` must consume the bytes."""
    sha = hashlib.sha256()

    def hash_bytes(tensor: Tensor | Pieces) -> Iterator[memoryview]:
        for data in _bytes_of(tensor):
            sha.update(data)
            yield data

    for name in sorted(tensors):
        tensor = tensors[name]
        sha.update(f"{name} {tuple(tensor.shape)} {tensor.dtype} ".encode())
        if sink is None:
            sum(map(len, hash_bytes(tensor)))
        else:
            sink(name, hash_bytes(tensor))
    return sha.hexdigest()


def save_tensors(path: Path, tensors: Storable, metadata: dict[str, str] | Callable[[str], dict[str, str]]) -> None:
    """Write and sync a safetensors file atomically, reading every tensor once. Raises Unwritable.

    The tensors may share memory. `metadata` may be a function of their `digest`.
    """
    offsets = _offsets(tensors)
    entries = {
        name: {"dtype": DTYPES[tensors[name].dtype], "shape": list(tensors[name].shape), "data_offsets": span}
        for name, span in offsets.items()
    }

    def header(sha256: str) -> bytes:
        described = metadata(sha256) if callable(metadata) else metadata
        text = json.dumps({"__metadata__": described, **entries}, separators=(",", ":")).encode()
        text += b" " * (-(HEADER_SIZE.size + len(text)) % ALIGNMENT_BYTES)
        return HEADER_SIZE.pack(len(text)) + text

    start = len(header(digest({})))  # every digest has the same length
    with atomic_path(path, synced=True) as scratch, scratch.open("wb") as file:

        def write(name: str, data: Iterator[memoryview]) -> None:
            file.seek(start + offsets[name][0])
            file.writelines(data)
            assert file.tell() == start + offsets[name][1], f"the pieces of {name} do not have its shape"

        sha256 = ""
        if callable(metadata):
            sha256 = digest(tensors, write)
        else:
            for name, tensor in tensors.items():
                write(name, _bytes_of(tensor))
        file.seek(0)
        file.write(header(sha256))


def _offsets(tensors: Storable) -> dict[str, tuple[int, int]]:
    """{name: (first byte, end)} after the header. Wide dtypes come first, which keeps every tensor aligned."""
    offsets = {}
    end = 0
    for name in sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name)):
        offsets[name] = end, (end := end + prod(tensors[name].shape) * tensors[name].dtype.itemsize)
    return offsets


def _bytes_of(tensor: Tensor | Pieces) -> Iterator[memoryview]:
    """Yield the little-endian bytes of each piece."""
    for piece in tensor.pieces if isinstance(tensor, Pieces) else (tensor,):
        if piece.numel():  # torch cannot view an empty tensor as bytes
            dense = on_host(piece.detach()).contiguous()
            flat = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
            if sys.byteorder == "big":
                flat = np.ascontiguousarray(flat.reshape(-1, piece.element_size())[:, ::-1]).reshape(-1)
            yield flat.data


class RowChecksums:
    """A CRC-32 for each row of the tables in "state/", and one for each other tensor of the PEER_GROUPS.

    With them, one gossip peer's state can be read alone. They are computed while `tensors` are written, so that
    tables on the nodes are fetched only once.
    """

    def __init__(self, tensors: Storable) -> None:
        self.tensors = dict(tensors)
        self._checksums: dict[str, Array] = {}
        for name, tensor in tensors.items():
            if name.startswith(PEER_GROUPS):
                self._checksums[name] = np.zeros(tensor.shape[0] if _has_rows(name, tensor) else 1, CHECKSUM)
                self.tensors[name] = Pieces(tuple(tensor.shape), tensor.dtype, self._checked_pieces(name, tensor))

    def _checked_pieces(self, name: str, tensor: Tensor | Pieces) -> Iterator[Tensor]:
        checksums, first_row = self._checksums[name], 0
        for piece in map(on_host, tensor.pieces if isinstance(tensor, Pieces) else [tensor]):
            if _has_rows(name, tensor):
                checksums[first_row : first_row + len(piece)] = [_checksum(row) for row in piece]
                first_row += len(piece)
            else:
                checksums[0] = _checksum(piece, int(checksums[0]))
            yield piece

    def to_json(self) -> dict[str, str]:
        """Return them in hexadecimal, whose length is the same before the tensors are written."""
        return {name: checksums.tobytes().hex() for name, checksums in self._checksums.items()}


def verify_rows(name: str, tensor: Tensor, stored: str, row: int | None) -> None:
    """Raise ValueError unless one row of a table, or else a whole tensor, matches its entry of `to_json`."""
    checksums = np.frombuffer(bytes.fromhex(stored), CHECKSUM).tolist()
    if not _has_rows(name, tensor):
        is_intact = [_checksum(tensor)] == checksums
    elif row is None:
        is_intact = [*map(_checksum, tensor)] == checksums
    else:
        is_intact = len(tensor) == len(checksums) and _checksum(tensor[row]) == checksums[row]
    if not is_intact:
        raise ValueError(f"{name} does not match its checksum")


def _has_rows(name: str, tensor: Tensor | Pieces) -> bool:
    return name.startswith("state/") and len(tensor.shape) > 1


def _checksum(tensor: Tensor, earlier: int = 0) -> int:
    checksum = earlier
    for data in _bytes_of(tensor):
        checksum = zlib.crc32(data, checksum)
    return checksum
