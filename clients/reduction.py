"""The ways in which a block of clients reduces its admitted updates. `reduction_of` chooses one for an exchange.

If the aggregate is a weighted sum, each block adds its updates and returns only the sum. These sums are then added in a
tree. Otherwise the block keeps the single updates. A block has n clients, and an update, or row, d values.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.aggregation.admission import Admission, admit
from fedgen.contracts import Broadcast
from fedgen.federation.components import Components
from fedgen.machine.device import to_device_of
from fedgen.privacy.fixed_point import on_grid
from fedgen.privacy.release import PrivacyMechanism
from fedgen.rows import AddedRows, LocalRows, select_where

FLOAT32_COLUMNS = 1 << 20
"""The size of an update from which sums are in float32."""

IsByzantine = Callable[[Tensor], Tensor]
"""Maps clients[n] to bool[n], those that attack in this round."""


def reduction_of(components: Components, broadcast: Broadcast) -> Reduction:
    """Choose the reduction of an exchange. It depends on the experiment and the broadcast, never on the backend.

    Blocks keep their updates if the rule is not linear, or if an attack or the method reads single ones. Secure sums
    are in fixed point, so admission cannot inspect the updates of Byzantine clients. A large weighted mean is summed
    in float32, which halves the traffic.
    """
    if not components.sums_rows(broadcast):
        return KeepRows()
    experiment = components.experiment
    layout = broadcast.reply_layout
    weighted = broadcast.reduce != "sum"
    with_honest = weighted and bool(experiment.byzantine.clients)
    if experiment.privacy.sums == "secure":
        return SecureSum(weighted=weighted, with_honest=with_honest)
    if not weighted:
        return Float64Sum(weighted=False)
    has_privacy_mechanism = type(components.privacy_mechanism) is not PrivacyMechanism  # the base class does nothing
    if has_privacy_mechanism:
        return Float64Sum(with_honest=with_honest)
    # Compression and the admission of running statistics need each single update.
    sums_during_training = not (experiment.compresses or layout.statistics)
    if layout.dtype == torch.float32 and layout.size >= FLOAT32_COLUMNS:
        return Float32Sum(with_honest=with_honest, sums_during_training=sums_during_training)
    return Float64Sum(with_honest=with_honest, sums_during_training=sums_during_training)


@dataclass(frozen=True, kw_only=True)
class Reduction:
    """Base class of reductions, with the two steps in which they may differ during admission.

    Attributes:
        sums_during_training: Whether the engine may add the updates itself, because no step needs a single one.
    """

    sums_during_training: bool = False

    def rows_of(self, updates: Tensor, weights: Tensor, slice_width: int) -> LocalRows:
        """Return updates[n, d] with weights[n] in the form in which they are measured and reduced."""
        return LocalRows(updates, slice_width)

    def enforce(self, admission: Admission, clients: Tensor, weights: Tensor, is_byzantine: IsByzantine) -> Admission:
        """Return the part of an admission that the server can enforce, given the senders clients[n]."""
        return admission


@dataclass(frozen=True, kw_only=True)
class KeepRows(Reduction):
    """The updates stay on the worker, because the rule, the attack or the method reads single ones."""


@dataclass(frozen=True, kw_only=True)
class Sum(Reduction, ABC):
    """A block returns the sum of its updates, which is a leaf of the reduction tree (clients/groups.py).

    Attributes:
        dtype: The dtype in which the tree adds.
        weighted: Whether the aggregate is the weighted mean. Otherwise it is the sum without weights.
        with_honest: Whether the honest updates are also added alone, to measure how far attackers move the aggregate.
    """

    dtype: ClassVar[torch.dtype]
    weighted: bool = True
    with_honest: bool = False

    @abstractmethod
    def add(self, rows: LocalRows, weights: Tensor) -> Tensor:
        """Return the sum [d] of the result of `rows_of`, given the same weights[n]."""

    def add_honest(self, rows: LocalRows, clients: Tensor, weights: Tensor, is_byzantine: IsByzantine) -> Tensor | None:
        """Return the sum [d] of the honest rows, or None if it is not needed or all clients[n] are honest."""
        if not self.with_honest:
            return None
        honest = ~is_byzantine(clients)
        if honest.all():
            return None
        honest_updates = select_where(rows.data, honest)
        honest_weights = weights[honest]
        return self.add(self.rows_of(honest_updates, honest_weights, rows.slice), honest_weights)

    def leaf(self, total: Tensor, honest: Tensor | None) -> Tensor:
        """Return what the block sends to the tree: its sum [1, d], or with `with_honest` also the honest sum [2, d]."""
        if not self.with_honest:
            return total.to(self.dtype)[None]
        if honest is None:  # all clients of the block are honest
            honest = total
        return torch.stack([total, honest]).to(self.dtype)

    def leaf_bytes(self, size: int) -> int:
        """Return the bytes of a leaf for updates of `size` values."""
        return (2 if self.with_honest else 1) * size * self.dtype.itemsize

    def _factors(self, weights: Tensor) -> Tensor:
        return weights if self.weighted else torch.ones_like(weights)


@dataclass(frozen=True, kw_only=True)
class Float64Sum(Sum):
    """The usual sum. One pass over the updates computes both their norms, for admission, and their sum."""

    dtype: ClassVar[torch.dtype] = torch.float64

    def rows_of(self, updates: Tensor, weights: Tensor, slice_width: int) -> LocalRows:
        return AddedRows(updates, slice_width, weights=self._factors(weights))

    def add(self, rows: LocalRows, weights: Tensor) -> Tensor:
        assert isinstance(rows, AddedRows)
        return rows.total


@dataclass(frozen=True, kw_only=True)
class Float32Sum(Sum):
    """The sum of large updates without noise, which needs half the traffic of float64."""

    dtype: ClassVar[torch.dtype] = torch.float32

    def add(self, rows: LocalRows, weights: Tensor) -> Tensor:
        updates = rows.data
        factors = self._factors(weights)
        if len(updates) == 1:
            return updates[0] * float(factors)
        return to_device_of(factors, updates).to(updates) @ updates


@dataclass(frozen=True, kw_only=True)
class SecureSum(Sum):
    """The sum of secure aggregation, in fixed point, so that masks cancel exactly."""

    dtype: ClassVar[torch.dtype] = torch.int64

    def enforce(self, admission: Admission, clients: Tensor, weights: Tensor, is_byzantine: IsByzantine) -> Admission:
        """The server sees only the weights. Honest clients check their own updates, and Byzantine clients do not."""
        # With norms of zero and no limit, admission checks the weights alone.
        has_valid_weight = admit(torch.zeros_like(weights), weights, norm_limit=inf).mask
        return admission.despite(is_byzantine(clients) & has_valid_weight)

    def add(self, rows: LocalRows, weights: Tensor) -> Tensor:
        return on_grid(rows.data, self._factors(weights))
