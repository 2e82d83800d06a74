"""Samples that are computed only when they are indexed: images kept as bytes, unpadded tokens, and data on disk.

Any other operation computes all rows, so code that handles a whole data set uses `subset` and `chunks`.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import starmap
from math import prod
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from fedgen.basics.amounts import human_bytes
from fedgen.basics.arrays import Array
from fedgen.basics.debugging import is_debugging
from fedgen.basics.ragged_rows import RaggedRows
from fedgen.basics.sample_loading import SampleRequest, current_readers
from fedgen.basics.scaling import Scaling
from fedgen.errors import SettingError
from fedgen.machine.device import HOST, constant, on_host, to_without_waiting

SMALL_BYTES = 32 << 20
"""Samples of up to this size as float32 are converted once and kept as an ordinary tensor."""

PADDED_BYTES, MOST_PADDING = 8 << 20, 8
"""Rows of tokens are stored with their padding up to this size, or if that takes at most so many times the memory."""

CHUNK_NUMBERS = 1 << 20
"""The count of numbers that a pass over a data set converts at a time."""

PADDING = -1
"""The number of the sample of zeros."""

ByteForm = Literal["pixels", "floats", "bytes"]
"""What uint8 samples become: float32 from 0 to 1, float32 from 0 to 255, or nothing else."""


class SampleReader(ABC):
    """Reads samples of one `shape` and `dtype` (see `ByteForm` for uint8) from outside memory, by their numbers.

    `fingerprints` uint64[s] hash each sample as first read; the data set's hash uses them unless `is_hashed_whole`. A
    reader that `is_random` must run in the training thread.
    """

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    fingerprints: Array
    is_random: bool = False
    is_hashed_whole: bool = False
    is_repeatable: bool = True

    @property
    def user_objects(self) -> tuple[object, ...]:
        """The user's data sets that this process reads."""
        return ()

    @abstractmethod
    def read(self, numbers: Array, seeds: Array | None) -> Array:
        """Return the samples [k, ...] with numbers[k]. Without seeds[k], a sample is the same at every reading."""


Measurement = Mapping[str, Array]
"""The result of a pass over samples."""


@dataclass(frozen=True)
class Content:
    """The hash of a source, and `measure_once(facts, measure)`, which remembers the passes over its samples."""

    sha256: str
    measure_once: Callable[[Iterable[object], Callable[[], Measurement]], Measurement]


@dataclass(frozen=True)
class LazyRows:
    """The contents of `LazySamples`: the rows `numbers` int64[s] (or PADDING) of a source, delivered on `device`.

    `numbers` is on the source's device. `scalings` are applied in order, after bytes have taken `byte_form`. The
    number PADDING - 1 - j stands for row j of `extra`, which is on `device` and needs no conversion.
    """

    source: Tensor | RaggedRows | SampleReader
    numbers: Tensor
    scalings: tuple[Scaling, ...] = ()
    device: torch.device = HOST
    content: Content | None = None
    extra: Tensor | None = None
    byte_form: ByteForm = "pixels"

    def request(self, numbers: Tensor, seeds: Array | None = None) -> SampleRequest:
        """Return the request for these rows of a source that is a `SampleReader`."""
        own_seeds = () if seeds is None else tuple(seeds.ravel().tolist())
        return SampleRequest(self.source, tuple(numbers.clamp_min(0).flatten().tolist()), own_seeds)

    def decoded(self, numbers: Tensor, fetched: Array | Tensor | None = None) -> Tensor:
        """Return these rows of the source as the model sees them, in new memory."""
        if not isinstance(self.source, SampleReader):
            x = self.source.index_select(0, numbers.clamp_min(0))
        else:
            if fetched is None:
                request = self.request(numbers)
                fetched = current_readers().read(request, partial(fetch, request))
            x = to_without_waiting(torch.as_tensor(fetched), self.device)
        if x.dtype == torch.uint8 and self.byte_form == "pixels":  # a GPU would divide by a Python number inexactly
            x = x.float().div_(255 if self.device == HOST else constant((255.0,), self.device, torch.float32))
        elif x.dtype == torch.uint8 and self.byte_form == "floats":
            x = x.float()
        for scaling in self.scalings:
            x.sub_(scaling.mean).div_(scaling.deviation)
        if self.extra is not None:
            in_extra = to_without_waiting(PADDING - 1 - numbers, self.device)
            x = torch.where((in_extra >= 0).view(-1, *[1] * (x.dim() - 1)), self.extra[in_extra.clamp_min(0)], x)
        padding = numbers == PADDING
        if numbers.device != HOST or bool(padding.any()):
            x.masked_fill_(to_without_waiting(padding, self.device).view(-1, *[1] * (x.dim() - 1)), 0)
        return x


def fetch(request: SampleRequest) -> Array:
    """Read samples of a `SampleReader` without using torch, so that another thread can do it."""
    source: SampleReader = request.source
    return source.read(np.array(request.numbers, np.int64), np.array(request.seeds) if request.seeds else None)


class LazySamples(Tensor):
    """A tensor [s, ...] whose rows are computed when they are indexed.

    Indexing and `index_select` along the first axis return ordinary tensors. Any other operation first computes all
    rows, so code that expects an ordinary tensor stays correct; it raises SettingError if they cannot fit in memory.
    """

    rows: LazyRows

    def __new__(cls, rows: LazyRows) -> LazySamples:
        source = rows.source
        shape = source.shape if isinstance(source, SampleReader) else source.shape[1:]
        dtype = torch.int64 if source.dtype in (torch.int64, np.int64) else torch.float32
        dtype = torch.uint8 if rows.byte_form == "bytes" and source.dtype in (torch.uint8, np.uint8) else dtype
        made: LazySamples = Tensor._make_wrapper_subclass(cls, (len(rows.numbers), *shape), dtype=dtype)
        made.rows = rows
        return made

    def __init__(self, rows: LazyRows) -> None:
        pass

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if func._schema.is_mutable and isinstance(args[0], LazySamples):
            args = (args[0]._writable(), *args[1:])
        args, kwargs = tree_map_only(LazySamples, lambda x: x[:], (args, kwargs or {}))
        return func(*args, **kwargs)

    def _writable(self) -> Tensor:
        """Compute all rows and keep them, so that changes in place last."""
        dense = self[:]
        self.rows = LazyRows(
            dense, torch.arange(len(dense), device=dense.device), device=dense.device, byte_form="bytes"
        )
        return dense

    def __setitem__(self, key: Any, value: Any) -> None:
        self._writable()[key] = value

    def __getitem__(self, key: Any) -> Tensor:
        first, *rest = key if isinstance(key, tuple) and key else (key,)
        is_wide_mask = isinstance(first, Tensor) and first.dtype == torch.bool and first.dim() > 1
        if (
            first is None
            or first is ...
            or is_wide_mask
            or not all(isinstance(each, int | slice | None) for each in rest)
        ):
            return self[:][key]
        if isinstance(first, Tensor):
            first = first.to(self.rows.numbers.device)
        numbers = self.rows.numbers[first]
        x = self._compute_rows(numbers.flatten()).view(*numbers.shape, *self.shape[1:])
        return x[(*[slice(None)] * numbers.dim(), *rest)] if rest else x

    def index_select(self, dim: Any, index: Tensor) -> Tensor:
        return self[index] if dim == 0 else self[:].index_select(dim, index)

    def _compute_rows(self, numbers: Tensor) -> Tensor:
        size = len(numbers) * prod(self.shape[1:]) * self.element_size()
        if size <= SMALL_BYTES or self.rows.device != HOST:
            return self.rows.decoded(numbers)
        if size > (memory := memory_bytes()) // 2:
            raise SettingError(
                f"a component of this experiment needs {len(numbers):,} samples at once, which take "
                f"{human_bytes(size)} of this machine's {human_bytes(memory)}; use fewer or smaller samples. GANs, "
                "GGEUR, data.feature_skew and per-pixel standardisation cannot work on data larger than memory"
            )
        x = torch.empty(len(numbers), *self.shape[1:], dtype=self.dtype)
        for part in chunk_slices(x):
            x[part] = self.rows.decoded(numbers[part])
        return x

    def numpy(self, *, force: bool = False) -> Array:
        return self[:].numpy(force=force)

    def tolist(self) -> list[Any]:
        return self[:].tolist()

    def __reduce_ex__(self, protocol: Any) -> tuple[Callable[[LazyRows], LazySamples], tuple[LazyRows]]:
        return LazySamples, (self.rows,)

    def __deepcopy__(self, memo: Any) -> LazySamples:
        return LazySamples(self.rows)

    def __repr__(self) -> str:  # type: ignore[override]
        return f"LazySamples({list(self.shape)})"


def memory_bytes() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def samples_of(
    source: Tensor | SampleReader,
    numbers: Tensor | None = None,
    content: Content | None = None,
    byte_form: ByteForm = "pixels",
) -> Tensor:
    """Return the rows `numbers` of a source, by default all. By default, bytes become 0 .. 1.

    >>> samples_of(torch.tensor([[0, 255]], dtype=torch.uint8))
    tensor([[0., 1.]])
    """
    count = len(source if isinstance(source, Tensor) else source.fingerprints)
    numbers = torch.arange(count) if numbers is None else numbers
    x = LazySamples(LazyRows(source, numbers, content=content, byte_form=byte_form))
    return x[:] if x.nbytes <= SMALL_BYTES and not is_random(x) else x


def padded_tokens(channels: Sequence[Sequence[Any]], padding: Sequence[int], width: int) -> Tensor:
    """Pad channels[c][s] of tokens on the right, to int64[s, c, t], or to int64[s, t] for one channel.

    If most of that would be padding, it is added only to the rows that are indexed.

    >>> padded_tokens([[[5, 6], [7]]], [0], 3).tolist()
    [[5, 6, 0], [7, 0, 0]]
    """
    source = RaggedRows.of(channels, padding, width)
    x = LazySamples(LazyRows(source, torch.arange(len(source))))
    return x if x.nbytes > max(PADDED_BYTES, MOST_PADDING * source.nbytes) else x[:]


def is_ragged(x: Tensor) -> bool:
    """Return whether these are tokens that are stored without their padding."""
    return isinstance(x, LazySamples) and isinstance(x.rows.source, RaggedRows)


def map_tokens(function: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    """Apply a function that treats each token by itself."""
    if isinstance(x, LazySamples) and isinstance(x.rows.source, RaggedRows):
        return LazySamples(replace(x.rows, source=x.rows.source.mapped(function)))
    return function(x)


def map_chunks(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
    """Apply a function to a few samples of each tensor [s, ...] at a time, and join its results."""
    parts = chunk_slices(tensors[0]) or [slice(0)]
    return torch.cat([function(*(each[part] for each in tensors)) for part in parts])


def token_range(*tensors: Tensor) -> tuple[int, int]:
    """Return the lowest and the highest integer of all samples."""
    ends = [int(end) for x in tensors for chunk in chunks(x) for end in chunk.aminmax()]
    return min(ends), max(ends)


def reader_of(x: Tensor) -> SampleReader | None:
    """Return the reader of samples that are not in memory."""
    return x.rows.source if isinstance(x, LazySamples) and isinstance(x.rows.source, SampleReader) else None


def reads_on_demand(x: Tensor) -> bool:
    return reader_of(x) is not None


def is_random(x: Tensor) -> bool:
    """Return whether the samples differ each time that training reads them."""
    reader = reader_of(x)
    return reader is not None and reader.is_random


def subset(x: Tensor, chosen: Tensor | slice) -> Tensor:
    return LazySamples(replace(x.rows, numbers=x.rows.numbers[chosen])) if isinstance(x, LazySamples) else x[chosen]


def with_padding(x: Tensor) -> Tensor:
    """Append a sample of zeros."""
    if isinstance(x, LazySamples):
        return LazySamples(replace(x.rows, numbers=torch.cat([x.rows.numbers, torch.tensor([PADDING])])))
    return torch.cat([x, x.new_zeros(1, *x.shape[1:])])


def append_samples(x: Tensor, extra: Tensor) -> Tensor:
    """Append extra[k, ...] to samples that are already on their device and scaled."""
    if not isinstance(x, LazySamples):
        return torch.cat([x, extra.to(x)])
    numbers = torch.cat([x.rows.numbers, (PADDING - 1 - torch.arange(len(extra))).to(x.rows.numbers)])
    return LazySamples(replace(x.rows, numbers=numbers, content=None, extra=extra.to(x.rows.device)))


def scale_samples(x: Tensor, scaling: Scaling) -> Tensor:
    if isinstance(x, LazySamples):
        return LazySamples(replace(x.rows, scalings=(*x.rows.scalings, scaling)))
    return scaling.scaled(x)


def on_device(x: Tensor, device: torch.device) -> Tensor:
    """Return samples whose rows are on the device. Stored bytes move there as bytes."""
    if not isinstance(x, LazySamples) or x.rows.device == device:
        return x if isinstance(x, LazySamples) else x.to(device)
    source, numbers = x.rows.source, x.rows.numbers
    # A validation set need not bring the training set along.
    if isinstance(source, Tensor) and 2 * len(numbers) < len(source):
        source, numbers = source[numbers], torch.where(numbers == PADDING, PADDING, torch.arange(len(numbers)))
    if isinstance(source, Tensor | RaggedRows):
        source, numbers = source.to(device), numbers.to(device)
    scalings = tuple(each.on(device) for each in x.rows.scalings)
    return LazySamples(LazyRows(source, numbers, scalings, device, byte_form=x.rows.byte_form))


def stored_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the memory that the tensors hold. A shared source counts once."""
    sources = [x.rows.source if isinstance(x, LazySamples) else x for x in tensors]
    return sum({id(source): source.nbytes for source in sources if not isinstance(source, SampleReader)}.values())


def chunk_slices(x: Tensor | Array, numbers: int = CHUNK_NUMBERS) -> list[slice]:
    """Cut x[s, ...] into slices of about so many numbers."""
    size = max(1, numbers // max(1, prod(x.shape[1:])))
    return [slice(first, first + size) for first in range(0, len(x), size)]


def chunks(x: Tensor) -> Iterator[Tensor]:
    """Yield all samples in order, a few at a time."""
    return (x[part] for part in chunk_slices(x))


def read_ahead(x: Tensor, wanted: Iterable[tuple[Tensor, Array | None]]) -> Iterator[Tensor]:
    """Yield the samples [*places, ...] of each (places, seeds), while other processes or a thread read the next ones.

    Places are taken modulo len(x), as in `Samples`. Random transforms share their generators with the model, so no
    thread reads such samples.
    """
    assert isinstance(x, LazySamples)
    rows, readers = x.rows, current_readers()
    steps = [(rows.numbers[on_host(places) % len(x)], seeds) for places, seeds in wanted]
    if len(steps) > 1:
        readers.expect(starmap(rows.request, steps))
    ahead = None
    for step, (numbers, seeds) in enumerate(steps):
        request = rows.request(numbers, seeds)
        fetched = readers.read(request, partial(_await_or_fetch, ahead, request))
        ahead = None
        if step + 1 < len(steps) and not (is_random(x) or is_debugging() or readers.are_running):
            thread = ThreadPoolExecutor(1)
            ahead = thread.submit(fetch, rows.request(*steps[step + 1]))
            thread.shutdown(wait=False)  # it ends with this read, so that no thread is left when workers are forked
        yield rows.decoded(numbers.flatten(), fetched).view(*numbers.shape, *x.shape[1:])


def _await_or_fetch(ahead: Future[Array] | None, request: SampleRequest) -> Array:
    """After a failure of the thread, read again here: some sources, such as SQLite, refuse other threads."""
    return fetch(request) if ahead is None or isinstance(ahead.exception(), Exception) else ahead.result()
