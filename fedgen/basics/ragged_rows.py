"""Rows of tokens that are stored without their padding, so that one long row does not widen all others."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor


@dataclass(frozen=True)
class RaggedRows:
    """Stands for int64[s, t], or for int64[s, c, t] if each sample has c rows.

    Attributes:
        values: The tokens of all rows, one after the other, and one unused token at the end.
        starts, lengths: The place of each row in `values`, as int64[s] or int64[s, c].
        padding: The token that follows each row, as int64[1] or int64[c, 1].
        width: t.
    """

    values: Tensor
    starts: Tensor
    lengths: Tensor
    padding: Tensor
    width: int

    dtype = torch.int64

    @classmethod
    def of(cls, channels: Sequence[Sequence[Any]], padding: Sequence[int], width: int) -> RaggedRows:
        """Join channels[c][s] of token lists or arrays, which have at most `width` tokens. One channel gives [s, t]."""
        rows = [np.asarray(row, np.int64) for channel in channels for row in channel]
        lengths = torch.tensor([*map(len, rows)], dtype=torch.int64)
        places = torch.stack([lengths.cumsum(0) - lengths, lengths]).view(2, len(channels), len(channels[0]))
        starts, lengths = places.mT.squeeze(2).contiguous()
        values = torch.from_numpy(np.concatenate([*rows, np.zeros(1, np.int64)]))
        return cls(values, starts, lengths, torch.tensor(padding)[:, None].squeeze(0), width)

    def __len__(self) -> int:
        return len(self.starts)

    @property
    def shape(self) -> tuple[int, ...]:
        return *self.starts.shape, self.width

    @property
    def nbytes(self) -> int:
        return self.values.nbytes + self.starts.nbytes + self.lengths.nbytes

    def index_select(self, dim: int, numbers: Tensor) -> Tensor:
        """Return these samples [k, ...] with their padding. A GPU is not waited for."""
        starts, lengths = (each.index_select(dim, numbers)[..., None] for each in (self.starts, self.lengths))
        longest = int(lengths.max()) if lengths.is_cpu and len(numbers) else self.width
        positions = torch.arange(longest, device=lengths.device)
        tokens = self.values[(starts + positions).clamp_max(len(self.values) - 1)]
        rest = self.padding.expand(*starts.shape[:-1], self.width - longest)
        return torch.cat([torch.where(positions < lengths, tokens, self.padding), rest], -1)

    def to(self, device: torch.device) -> RaggedRows:
        values, starts, lengths = self.values.to(device), self.starts.to(device), self.lengths.to(device)
        return RaggedRows(values, starts, lengths, self.padding.to(device), self.width)

    def mapped(self, function: Callable[[Tensor], Tensor]) -> RaggedRows:
        """Apply a function to each token, including the padding."""
        return replace(self, values=function(self.values), padding=function(self.padding))
