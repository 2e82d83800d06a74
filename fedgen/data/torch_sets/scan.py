"""The one pass over a data set that checks every sample, and keeps the samples in memory if they fit."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from zlib import adler32, crc32

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.errors import SettingError
from fedgen.files.progress import count_sample, report_reading
from fedgen.lazy_samples import SMALL_BYTES

KEPT_BYTES = 1 << 30
"""The most memory in which the samples of a folder or a torch Dataset are kept."""

SMALL_SAMPLE_BYTES = 16 << 10
"""Larger samples are kept only as bytes, because reading them again costs little compared with training on them."""

REPORT_EVERY = 2_000
"""The number of samples between two progress reports."""


@dataclass(frozen=True)
class Scan:
    """The result of a pass: the shape and dtype that fit every sample, and the samples or their fingerprints."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    kept: Tensor | None
    fingerprints: Array


def is_worth_keeping(count: int, sample: Array) -> bool:
    is_compact = sample.dtype == np.uint8 or sample.nbytes <= SMALL_SAMPLE_BYTES
    return count * sample.nbytes <= (KEPT_BYTES if is_compact else min(SMALL_BYTES, KEPT_BYTES))


def fingerprint(sample: Array) -> int:
    """Return a fast 64-bit checksum."""
    data = np.ascontiguousarray(sample).data
    return crc32(data) << 32 | adler32(data)


def store(into: Array, key: int | slice, samples: Array) -> None:
    """Set into[key] = samples. Grey images get three channels among colour images, and bytes become 0 .. 1."""
    into[key] = samples / np.float32(255) if samples.dtype == np.uint8 != into.dtype else samples


def scan(
    name: str, count: int, read: Callable[[int], Array], mismatch: Callable[[int, Array, Array], str], keep: bool = True
) -> Scan:
    """Read every sample once, in order, and keep them in memory if `keep` is set and they fit.

    `read` returns a sample by its index, with channels first. `mismatch(index, sample, first sample)` returns the
    message of the SettingError for a sample of another shape.
    """
    first = read(0)
    keep = keep and is_worth_keeping(count, first)
    kept = np.empty((count if keep else 0, *first.shape), first.dtype)
    fingerprints = np.zeros(0 if keep else count, np.uint64)
    for number in range(count):
        sample = read(number) if number else first
        if sample.shape != kept.shape[1:] or sample.dtype != kept.dtype:
            if sample.shape != first.shape and not _are_grey_and_colour(sample, first):
                raise SettingError(mismatch(number, sample, first))
            kept = _widen_array(kept, number, sample)
        if keep:
            store(kept, number, sample)
        else:
            fingerprints[number] = fingerprint(sample)
        count_sample()
        if number % REPORT_EVERY == REPORT_EVERY - 1:
            report_reading(name, f"{number + 1:,} of {count:,} samples")
    return Scan(kept.shape[1:], kept.dtype, torch.from_numpy(kept) if keep else None, fingerprints)


def _are_grey_and_colour(one: Array, other: Array) -> bool:
    return one.ndim == 3 and one.shape[1:] == other.shape[1:] and {len(one), len(other)} == {1, 3}


def _widen_array(kept: Array, filled: int, sample: Array) -> Array:
    """Return an array with the first rows of `kept` whose channels and dtype also fit the sample."""
    shape = (len(kept), *np.broadcast_shapes(kept.shape[1:], sample.shape))
    dtype = kept.dtype if kept.dtype == sample.dtype else np.dtype(np.float32)
    if (shape, dtype) == (kept.shape, kept.dtype):
        return kept
    wider = np.empty(shape, dtype)
    store(wider, slice(filled), kept[:filled])
    return wider
