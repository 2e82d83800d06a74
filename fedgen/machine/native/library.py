"""The compiled library, where this installation has one and the processor can run it."""

import ctypes
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import numpy as np

from fedgen.basics.arrays import Array

LINE_BYTES = 64
"""The cache line size, to which a kernel's scratch memory is aligned."""

VERSION = 2
"""The version of the interface between Python and C, as in train.c. Kernels with another version are not used."""


@cache
def library() -> ctypes.CDLL | None:
    """Load the kernels, or return None if they are missing or outdated. Their calls release the GIL."""
    files = (Path(__file__).with_name(f"compiled{suffix}") for suffix in EXTENSION_SUFFIXES)
    file = next((path for path in files if path.exists()), None)
    if file is None:
        return None
    kernels = ctypes.CDLL(str(file))
    try:
        if kernels.kernels_version() != VERSION:
            return None
    except AttributeError:
        return None
    kernels.train.restype = ctypes.c_int64
    kernels.philox.restype = None
    kernels.philox.argtypes = [
        *(ctypes.c_uint64, ctypes.c_uint32, ctypes.c_uint32, ctypes.c_uint32),
        *(ctypes.c_int64, ctypes.c_void_p, ctypes.c_int64, ctypes.c_void_p),
    ]
    kernels.products_memory.restype = ctypes.c_int64
    kernels.products_memory.argtypes = [ctypes.c_int64]
    kernels.products.restype = None
    kernels.products.argtypes = [
        *(ctypes.c_int64, ctypes.c_int64, ctypes.c_void_p, ctypes.c_int64),
        *(ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p),
    ]
    return kernels


def scratch(numbers: int) -> Array:
    """Allocate aligned float32[numbers] for a kernel."""
    memory = np.empty(4 * numbers + LINE_BYTES, np.uint8)
    begin = -memory.ctypes.data % LINE_BYTES
    return memory[begin : begin + 4 * numbers].view(np.float32)


@cache
def missing() -> str:
    """Describe why the kernels are unusable here, with the remedy, or return ""."""
    kernels = library()
    if kernels is None:
        return "this installation has no kernels of this version: install a C compiler such as gcc, then fedgen again"
    if not kernels.kernels_run_here():
        return "this processor lacks AVX2 or FMA: train on another machine"
    return ""


def products(rows: Array, centre: Array | None) -> Array:
    """Return the Gram matrix float64[n, n] of rows float32[n, c], minus centre float32[c] if given."""
    kernels = library()
    assert kernels is not None
    n, columns = rows.shape
    step, next_column = rows.strides
    if rows.dtype != np.float32 or next_column != rows.itemsize or step % rows.itemsize:
        rows = np.ascontiguousarray(rows, np.float32)
        step = rows.strides[0]
    if centre is not None:
        centre = np.ascontiguousarray(centre, np.float32)
        if centre.shape != (columns,):
            raise ValueError(f"expected {columns} columns of the centre, not {centre.shape}")
    gram = np.empty((n, n))
    memory = scratch(kernels.products_memory(n))
    kernels.products(
        n,
        columns,
        rows.ctypes.data,
        step // rows.itemsize,
        None if centre is None else centre.ctypes.data,
        memory.ctypes.data,
        gram.ctypes.data,
    )
    return gram
