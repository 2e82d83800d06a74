"""Copies tensors out of memory-mapped files, and returns the pages that were read to the system."""

import mmap

import torch
from torch import Tensor

from fedgen.machine.linux import discard_pages

PIECE_BYTES = 16 << 20
"""Copied at a time; no more of a mapped tensor is resident at once."""


def move_into(target: Tensor, source: Tensor) -> Tensor:
    """Copy a tensor that nobody reads afterwards, as it may lose its values; returns the target, which is contiguous.

    safetensors maps its files, and a page stays resident once it is read: a plain copy would double the footprint.
    """
    with torch.no_grad():
        if source.nbytes < mmap.PAGESIZE or not _is_mapped(source):
            return target.copy_(source)
        count = PIECE_BYTES // source.itemsize
        for into, piece in zip(target.view(-1).split(count), source.view(-1).split(count), strict=True):
            into.copy_(piece)
            discard_pages(piece.data_ptr(), piece.nbytes)
    return target


def _is_mapped(tensor: Tensor) -> bool:
    """Whether torch only borrows its memory, as it does from safetensors."""
    plain = type(tensor) is Tensor and tensor.is_cpu and tensor.is_contiguous()
    return plain and not tensor.untyped_storage().resizable()
