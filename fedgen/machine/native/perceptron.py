"""Validates the arguments of the C kernel that trains multilayer perceptrons, and calls it."""

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.machine.native.library import library, missing, scratch

REASONS = {-1: "a batch names a sample that its client does not hold", -2: "a label is none of the classes"}

BYTE, INT, FLOAT, DOUBLE = (np.dtype(kind).str for kind in (np.uint8, np.int64, np.float32, np.float64))


@dataclass(frozen=True)
class Layers:
    """The l linear layers of a model with d `columns`.

    `weights` and `biases` int64[l] are first columns (-1 for no bias), and `relus` int64[l] flags. `widths` int64 and
    the dropout scales `factors` float64 are [l + 1], for each layer's inputs and for the outputs.
    """

    columns: int
    widths: Array
    weights: Array
    biases: Array
    relus: Array
    factors: Array

    @cached_property
    def addresses(self) -> tuple[int | None, ...]:
        """The addresses of the arrays. Raises ValueError if a layer exceeds the row."""
        sizes = self.widths[:-1] * self.widths[1:]
        if max(*(self.weights + sizes), *(self.biases + self.widths[1:])) > self.columns:
            raise ValueError(f"a row of {self.columns} columns does not hold these layers")
        depth = len(self.relus)
        columns = (_address(each, INT, depth) for each in (self.weights, self.biases, self.relus))
        return (_address(self.widths, INT, depth + 1), *columns, _address(self.factors, DOUBLE, depth + 1))


class Descent(ctypes.Structure):
    """`optimizer` in optimizer.h."""

    _fields_ = [
        *((name, ctypes.c_int64) for name in ("adam", "nesterov")),
        *((name, ctypes.c_double) for name in ("rate", "decay", "proximal", "longest", "first", "second", "epsilon")),
    ]


@dataclass(frozen=True)
class KernelInput:
    """The kernel's input for n clients with s steps of at most b samples.

    Attributes:
        x, y: float32[t, widths[0]] and int64[t], all samples; `client_samples` int64[n, m] indexes each client's.
        index: int64[n, s, b] into `client_samples`, of which a step uses the first sizes[n, s].
        kept: The l + 1 dropout masks uint8[n, s, b, width], or None.
        start, control: float32[n, d], the start models (or [1, d] for all), and a term added to the gradients.
        free: float32[d], 0 for frozen columns.
    """

    x: Array
    y: Array
    client_samples: Array
    index: Array
    sizes: Array
    kept: Sequence[Array | None]
    start: Array
    control: Array | None
    free: Array | None


@dataclass(frozen=True)
class Total:
    """The sum `numbers` float64[d] of the updates weighted by `shares` float64[n], and their `norms` float64[n]."""

    shares: Array
    numbers: Array
    norms: Array


@dataclass(frozen=True)
class Results:
    """The kernel's output buffers: summed losses float64[n], and either rows float32[n, d] or their `total`.

    The moments `first` and `second` float32[n, d] are updated in place; the step counts `taken`[n, 1] are only read.
    """

    losses: Array
    rows: Array | None = None
    total: Total | None = None
    first: Array | None = None
    second: Array | None = None
    taken: Array | None = None


NUMBERS = ("clients", "steps", "batch", "layers", "columns", "samples", "longest", "start_stride")
ARRAYS = (
    *("widths", "weights", "biases", "relus", "factors", "kept", "x", "y", "held", "index", "sizes"),
    *("start", "control", "free", "rows", "first", "second", "taken", "losses"),
    *("shares", "total", "norms"),
)


class _Task(ctypes.Structure):
    """`task` in train.c."""

    _fields_ = [
        *((name, ctypes.c_int64) for name in NUMBERS),
        *((name, ctypes.c_void_p) for name in ARRAYS),
        ("optimizer", Descent),
    ]


def train(layers: Layers, descent: Descent, work: KernelInput, results: Results) -> None:
    """Train the clients independently, one after another. Raises ValueError for invalid arrays, indices or labels."""
    kernels = library()
    if kernels is None or missing():
        raise RuntimeError(missing())

    # The sizes have the letters of `KernelInput`.
    n, s, b = work.index.shape
    t = len(work.y)
    m = work.client_samples.shape[1]
    d = layers.columns
    depth = len(layers.relus)
    total = results.total
    if (results.rows is None) == (total is None):
        raise ValueError("the kernel writes rows or their total")
    has_own_starts = len(work.start) > 1
    widths = layers.widths.tolist()

    # The kernel gets bare pointers, so `_address` checks each array. Their order is that of `ARRAYS`.
    dropout_masks = (ctypes.c_void_p * (depth + 1))()
    for layer, kept in enumerate(work.kept):
        dropout_masks[layer] = _address(kept, BYTE, n, s, b, widths[layer])
    arrays = (
        *layers.addresses,
        ctypes.addressof(dropout_masks),
        _address(work.x, FLOAT, t, widths[0]),
        _address(work.y, INT, t),
        _address(work.client_samples, INT, n, m),
        _address(work.index, INT, n, s, b),
        _address(work.sizes, INT, n, s),
        _address(work.start, FLOAT, n if has_own_starts else 1, d),
        _address(work.control, FLOAT, n, d),
        _address(work.free, FLOAT, d),
        _address(results.rows, FLOAT, n, d),
        _address(results.first, FLOAT, n, d),
        _address(results.second, FLOAT, n, d),
        _address(results.taken, FLOAT, n, 1),
        _address(results.losses, DOUBLE, n),
        _address(total.shares if total else None, DOUBLE, n),
        _address(total.numbers if total else None, DOUBLE, d),
        _address(total.norms if total else None, DOUBLE, n),
    )
    start_stride = d if has_own_starts else 0
    task = ctypes.byref(_Task(n, s, b, depth, d, t, m, start_stride, *arrays, descent))

    # Called without scratch memory, the kernel only returns how much it needs.
    memory = scratch(kernels.train(task, None))
    if reason := kernels.train(task, ctypes.c_void_p(memory.ctypes.data)):
        raise ValueError(REASONS[reason])


def _address(array: Array | None, kind: str, *shape: int) -> int | None:
    """Return the address of a contiguous array of this type and shape, or None for None."""
    if array is None:
        return None
    interface = array.__array_interface__
    if interface["typestr"] != kind or interface["shape"] != shape or interface["strides"] is not None:
        raise ValueError(
            f"the kernel takes whole arrays {kind}{list(shape)}, not {interface['typestr']}{list(array.shape)}"
        )
    address: int = interface["data"][0]
    return address
