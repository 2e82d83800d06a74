"""Count sketches of updates: short vectors that approximately preserve their inner products."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import pad

from fedgen.contracts import ChunkFunction, Columns, Context, Rows
from fedgen.machine.device import on_host
from fedgen.rows import SLICE, chunk_gram
from fedgen.streams import Streams

WIDTH = 8192
"""The length of a sketch. Cosines between sketches have an error of about 1 / sqrt(WIDTH)."""


def slice_sketch_width(size: int) -> int:
    """Return the length of the sketch of one slice, for rows of `size` columns."""
    return min(max(1 << (2 * WIDTH * SLICE // size).bit_length(), WIDTH // 16), WIDTH)


@dataclass(frozen=True)
class CountSketch:
    """Maps chunk[n, c] to a count sketch [n, min(c, width)], with the same random signs in every round."""

    streams: Streams
    width: int

    @classmethod
    def of(cls, updates: Rows, context: Context) -> CountSketch:
        """Give the slices of a large model narrower sketches, because the coordinator receives those of all slices."""
        return cls(context.streams, slice_sketch_width(updates.size))

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        first = torch.zeros(1, dtype=torch.int64)
        uniform = self.streams.on(chunk.device).uniform("history.sketch", 0, first, chunk.shape[1], columns.start)
        signs = uniform.sub_(0.5).sign_()  # none is exactly a half
        return fold(chunk.float() * signs, self.width)


def fold(values: Tensor, width: int = WIDTH) -> Tensor:
    """Add the columns of values[n, c] whose numbers are equal modulo `width`."""
    size = values.shape[1]
    if size <= width:
        return values
    padded = pad(values, (0, -size % width)) if size % width else values
    return torch.unflatten(padded, 1, (-1, width)).sum(1)


def sketches_and_gram(updates: Rows, sketch: CountSketch) -> tuple[Tensor, Tensor]:
    """Return the sketches [n, WIDTH] and the Gram matrix float64[n, n] on the host, from one pass over the rows."""
    parts = list(updates.map(WithGram(sketch)).each(torch.clone))
    width = 2 * len(parts[0])
    grams = torch.stack([part[:, :width] for part in parts]).view(torch.float64)
    return fold(torch.cat([part[:, width:] for part in parts], dim=1)), grams.sum(0)


@dataclass(frozen=True)
class WithGram:
    """Maps chunk[n, c] to float32[n, 2 n + w]: the bits of its float64 Gram matrix, followed by its sketch."""

    sketch: CountSketch

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        gram = chunk_gram(chunk).contiguous().view(torch.float32)
        return torch.cat([gram, on_host(self.sketch(chunk, columns))], dim=1)


@dataclass(frozen=True)
class KnownGram:
    """Rows whose Gram matrix has been computed already."""

    rows: Rows
    known: Tensor

    @property
    def size(self) -> int:
        return self.rows.size

    def gram(self) -> Tensor:
        return self.known

    def map(self, function: ChunkFunction) -> Rows:
        return self.rows.map(function)

    def each(self, function: Callable[[Tensor], Tensor]) -> Iterator[Tensor]:
        return self.rows.each(function)

    def norms(self) -> Tensor:
        return self.rows.norms()

    def collect(self) -> Tensor:
        return self.rows.collect()
