"""The training samples of a block of clients, as indices into shared arrays."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property

import torch
from torch import Tensor

from fedgen.basics.used_settings import mark_used
from fedgen.errors import FedgenError

Making = Callable[[Tensor, Tensor], Tensor]
"""(values[k, ...], positions int64[k]) -> new values[k, ...], deterministic for each position."""


@dataclass(frozen=True)
class Change:
    """An attack's modification of samples; None leaves x or y unchanged."""

    x: Making | None = None
    y: Making | None = None


MARK_POISONED = Change(x=lambda numbers, _: ~numbers)
"""Marks custom samples, to which `Attack.sample_transform` is then applied when they are read."""


@dataclass(frozen=True)
class Samples:
    """The samples of n clients, gathered on demand from arrays that all clients share.

    Attributes:
        pool_x: The shared inputs [t, ...].
        pool_y: The shared targets [t, ...].
        index: int64[n, m], the position of sample j of client i. Padding points at a sample of zeros.
        change: An attack's modification. A position p >= t means the sample at p - t with this change applied.
        are_numbers: Whether the pools hold only the numbers of custom samples, and not the samples themselves.
    """

    pool_x: Tensor
    pool_y: Tensor
    index: Tensor
    change: Change | None = None
    are_numbers: bool = False

    @classmethod
    def of(cls, x: Tensor, y: Tensor) -> Samples:
        """Wrap x[n, m, ...] and y[n, m, ...]."""
        n, m = y.shape[:2]
        return cls(x.flatten(0, 1), y.flatten(0, 1), torch.arange(n * m, device=x.device).view(n, m))

    def changed(self, chosen: Tensor, change: Change) -> Samples:
        """Return a copy in which `change` is applied to the samples chosen[n, m] whenever they are read."""
        index = torch.where(chosen, self.index + len(self.pool_y), self.index)
        return replace(self, index=index, change=change)

    @cached_property
    def x(self) -> Tensor:
        """The inputs [n, m, ...], padded with zeros."""
        return self._padded(self.pool_x, (self.change or Change()).x)

    @cached_property
    def y(self) -> Tensor:
        """The targets [n, m], padded with zeros."""
        return self._padded(self.pool_y, (self.change or Change()).y)

    def _padded(self, pool: Tensor, change: Making | None) -> Tensor:
        if self.are_numbers:
            raise FedgenError(
                "a component reads `block.x` or `block.y`, but only training.compute_loss understands these samples; "
                "train through `trainer.train`, or write the algorithm as training.fit"
            )
        return self._samples_at(pool, self.index, change)

    def take(self, places: Tensor, read: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return x[*places, ...] and y[*places, ...]. `read` is the unchanged x, if it was already read."""
        change = self.change or Change()
        return self._samples_at(self.pool_x, places, change.x, read), self._samples_at(self.pool_y, places, change.y)

    def _samples_at(self, pool: Tensor, places: Tensor, change: Making | None, read: Tensor | None = None) -> Tensor:
        if self.change is None:
            return _gather_samples(pool, places) if read is None else read
        chosen = places >= len(pool)
        originals = places % len(pool)
        samples = _gather_samples(pool, originals) if read is None else read
        if change is not None:
            mark_used("byzantine.attack")
            where = chosen.nonzero(as_tuple=True)  # a GPU would be waited for at every use of the mask
            samples[where] = change(samples[where], originals[where])
        return samples


def _gather_samples(pool: Tensor, places: Tensor) -> Tensor:
    gathered: Tensor = pool.index_select(0, places.flatten()).view(*places.shape, *pool.shape[1:])
    return gathered
