"""The base class of rule wrappers that exclude clients by what they remember of them."""

from abc import abstractmethod
from dataclasses import replace
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.aggregation.base import RuleWrapper
from fedgen.aggregation.filtering import EXCLUDED, for_all_rows, with_all_rows
from fedgen.contracts import Aggregation, Context, GramWeights, Rows
from fedgen.machine.device import on_host
from fedgen.parameters import Array, Tensors


class ExcludingWrapper(RuleWrapper):
    """A wrapper that gives its inner rule only the rows of clients that it does not suspect.

    Attributes:
        prefix: The beginning of the wrapper's own keys in the memory.
    """

    prefix: ClassVar[str]

    @property
    def has_memory(self) -> bool:
        return True

    def minimum(self, f: int) -> int:
        return max(2 * f + 1, self.inner.minimum(f))

    def gram_weights(self) -> GramWeights | None:
        return self._coefficients if self.inner.gram_weights() else None

    @abstractmethod
    def suspects(self, memory: Tensors, context: Context) -> Array:
        """Return the positions of the rows to exclude, the most suspicious first, given the wrapper's own memory."""

    def _coefficients(self, gram: Tensor, weights: Tensor, context: Context) -> Tensor:
        kept, inside = self._select(self._own_memory(context), context)
        coefficients_of = self.inner.gram_weights()
        assert coefficients_of is not None
        return for_all_rows(coefficients_of(gram[kept][:, kept], weights[kept], inside), kept)

    def _own_memory(self, context: Context) -> Tensors:
        """Return the wrapper's part of the memory on the host. A run that has changed its device has it on the GPU."""
        return {name: on_host(value) for name, value in context.memory.items() if name.startswith(self.prefix)}

    def _select(self, memory: Tensors, context: Context) -> tuple[Tensor, Context]:
        """Return the mask bool[n] of the rows to aggregate, and their context."""
        n, f, suspects = len(context.clients), context.f, self.suspects(memory, context)
        # Exclusions beyond f must not lower the bound, because then some excluded clients may be honest.
        while len(suspects) and self.inner.minimum(f - len(suspects) if len(suspects) <= f else f) > n - len(suspects):
            suspects = suspects[:-1]
        kept = torch.ones(n, dtype=torch.bool).index_fill_(0, torch.from_numpy(suspects), False)
        while f > context.f - len(suspects) and self.inner.minimum(f) > n - len(suspects):
            f -= 1  # only as far as necessary, because an excluded client may be honest
        others = {name: value for name, value in context.memory.items() if not name.startswith(self.prefix)}
        return kept, replace(context, clients=context.clients[kept], f=f, memory=others)

    def _aggregate_kept(self, chosen: Rows, weights: Tensor, kept: Tensor, inside: Context) -> Aggregation:
        """Apply the inner rule to the chosen rows, and return its result for all rows, with their weights[n]."""
        inner = with_all_rows(self.inner.aggregate(chosen, weights[kept], inside), kept)
        by_row = dict(inner.diagnostics.by_row)
        if EXCLUDED in by_row or inner.trust is None:
            by_row[EXCLUDED] = ~kept | on_host(by_row.get(EXCLUDED, ~kept)).bool()
        return replace(inner, diagnostics=replace(inner.diagnostics, by_row=by_row))
