"""Pairwise summation in a fixed binary tree, whose bits do not depend on who adds which subtree, or when."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from torch import Tensor


class Subtree(NamedTuple):
    """The leaves `position * 2**level` up to `(position + 1) * 2**level`, as far as they exist."""

    level: int
    position: int

    @classmethod
    def root(cls, leaves: int) -> Subtree:
        return cls(max(0, leaves - 1).bit_length(), 0)

    @property
    def parent(self) -> Subtree:
        return Subtree(self.level + 1, self.position // 2)

    @property
    def sibling(self) -> Subtree:
        return Subtree(self.level, self.position ^ 1)

    def leaves(self, count: int) -> range:
        """Return the subtree's leaves, out of `count` in the whole tree."""
        return range(self.position << self.level, min(count, (self.position + 1) << self.level))

    def children(self, count: int) -> Iterator[Subtree]:
        halves = Subtree(self.level - 1, 2 * self.position), Subtree(self.level - 1, 2 * self.position + 1)
        return (half for half in halves if half.leaves(count))


class TreeSum:
    """Adds the sums of disjoint subtrees in any order. Two siblings are added as soon as both are there.

    Leaves that arrive in order need memory for log2(leaves) sums. The given tensors are never changed.

    >>> import torch
    >>> tree = TreeSum(leaves=3)
    >>> for leaf in (2, 0, 1):
    ...     tree.add(Subtree(0, leaf), torch.tensor(10.0**leaf))
    >>> tree.total()
    tensor(111.)
    """

    def __init__(self, leaves: int) -> None:
        self._leaves = leaves
        self._root = Subtree.root(leaves)
        self._sums: dict[Subtree, Tensor | None] = {}
        self._owned: set[int] = set()  # ids of the sums that may be changed in place

    @property
    def partial_sums(self) -> dict[Subtree, Tensor | None]:
        """The sums of the largest complete subtrees so far."""
        return dict(self._sums)

    def add(self, subtree: Subtree, value: Tensor | None) -> None:
        """Add the sum of a subtree; None stands for leaves that contribute nothing."""
        while subtree != self._root and (subtree.sibling in self._sums or not subtree.sibling.leaves(self._leaves)):
            value = self._add_pair(self._sums.pop(subtree.sibling, None), value)
            subtree = subtree.parent
        self._sums[subtree] = value

    def add_stacked(self, subtrees: Sequence[Subtree], values: Tensor) -> None:
        """Add the sums values[k, ...] of k subtrees. A level that consists of pairs of siblings takes one operation.

        >>> import torch
        >>> tree = TreeSum(leaves=6)
        >>> tree.add_stacked([Subtree(0, leaf) for leaf in range(6)], 10.0 ** torch.arange(6))
        >>> tree.total()
        tensor(111111.)
        """
        while subtrees and [left.sibling for left in subtrees[::2]] == [*subtrees[1::2]]:
            subtrees, values = [left.parent for left in subtrees[::2]], values[::2] + values[1::2]
        for subtree, value in zip(subtrees, values, strict=True):
            self.add(subtree, value)

    def total(self) -> Tensor | None:
        """Return the sum so far, or None if nothing was added."""
        while self._sums and self._root not in self._sums:
            self.add(min(self._sums).sibling, None)
        return self._sums.get(self._root)

    def _add_pair(self, one: Tensor | None, other: Tensor | None) -> Tensor | None:
        if one is None or other is None:
            return other if one is None else one
        if id(other) in self._owned:
            one, other = other, one  # addition is commutative in floating point, too
        self._owned.discard(id(other))
        both = one.add_(other) if id(one) in self._owned else one + other
        self._owned.add(id(both))
        return both
