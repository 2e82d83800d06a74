"""Admission: the checks that every row passes before any rule, including the plain mean, sees it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.running_statistics import apply_rule, statistics_of, without_statistics
from fedgen.aggregation.side_channels import cap_weights
from fedgen.contracts import Aggregation, Columns, Context, Rows, Rule, Update
from fedgen.errors import FedgenError
from fedgen.machine.device import download, on_host, rows_at, to_device_of
from fedgen.network.topology.graph import Matrix, by_row, weighted_sums, with_data
from fedgen.parameters import Array, Layout, Tensors
from fedgen.rows import LocalRows, Select, inside, norms_far_below, select_where

WEIGHT_LIMIT = 1e9
"""Largest admitted weight: no client holds more samples."""

VARIANCE_SLACK = 1e-6
"""Tolerance below 0 for a variance, as rounding makes honest ones slightly negative."""


@dataclass(frozen=True)
class Limits:
    """The maximum L2 norm of a row without statistics, and magnitude of a statistic (of a variance's root)."""

    norm: float
    statistic: float


@dataclass(frozen=True)
class Admission:
    """The mask bool[n] of the admitted rows, and the reason for each rejection by position."""

    mask: Tensor
    reasons: dict[int, str]

    def reasons_by_client(self, clients: Tensor | Sequence[int]) -> dict[int, str]:
        """Return the reasons by client, given the senders clients[n]."""
        return {int(clients[row]): reason for row, reason in self.reasons.items()}

    def select(self, values: Tensor) -> Tensor:
        """Return the admitted rows of values[n, ...], without a copy if none was rejected."""
        return select_where(values, self.mask) if self.reasons else values

    def also_rejecting(self, reasons: dict[int, str]) -> Admission:
        """Reject further rows, with the reasons given by position."""
        if not reasons:
            return self
        mask = self.mask.clone()
        mask[list(reasons)] = False
        return Admission(mask, self.reasons | reasons)

    def despite(self, unseen: Tensor) -> Admission:
        """Admit the rows unseen bool[n] too, which cannot be inspected."""
        reasons = {row: reason for row, reason in self.reasons.items() if not unseen[row]}
        return Admission(self.mask | unseen, reasons)


def admit(norms: Tensor, weights: Tensor, norm_limit: float) -> Admission:
    """Admit rows with finite norms float64[n] of at most `norm_limit`, and weights float64[n] in (0, 1e9].

    >>> admit(torch.tensor([1.0, float("nan")]), torch.ones(2), 10.0).reasons
    {1: 'update is not finite'}
    """
    finite = np.isfinite(norms.numpy())
    short = norms.numpy() <= norm_limit
    weighty = (weights.numpy() > 0) & (weights.numpy() <= WEIGHT_LIMIT)
    mask = finite & short & weighty
    reasons = {}
    for row in np.flatnonzero(~mask).tolist():
        if not finite[row]:
            reasons[row] = "update is not finite"
        elif not short[row]:
            norm, limit = _format_distinct(float(norms[row]), norm_limit)
            reasons[row] = f"norm {norm} is above aggregation.norm_limit {limit}"
        else:
            reasons[row] = f"weight {weights[row]:.3g} is not in 0 .. {WEIGHT_LIMIT:.0e}"
    return Admission(torch.from_numpy(mask), reasons)


@dataclass(frozen=True)
class Measurements:
    """What admission reads of n updates: their norms[n], and the values[n, s] of any statistics."""

    norms: Tensor
    statistics: Tensor | None

    @classmethod
    def of(cls, updates: Rows, reference: Tensor, layout: Layout, limits: Limits) -> Measurements:
        """Measure updates[n, d], the differences from reference[d] or [n, d]. The results may still be on a GPU."""
        norms = norms_far_below(updates, limits.norm)  # with the statistics, they are upper bounds
        if norms is None:
            parameters = without_statistics(updates, layout)
            if isinstance(parameters, LocalRows):
                norms = torch.stack(parameters.squares()).sum(0).sqrt()
            else:
                norms = parameters.norms()
        if not layout.statistics:
            return cls(norms, None)
        return cls(norms, reference[..., layout.statistics_slice].double() + statistics_of(updates, layout).double())

    def admission(self, weights: Tensor, layout: Layout, limits: Limits) -> Admission:
        """Check the measurements, once they are on the host, and the weights float64[n]."""
        admission = admit(self.norms, weights, limits.norm)
        if self.statistics is None:
            return admission
        refused = refused_statistics(self.statistics, layout.of_statistics, limits.statistic)
        return admission.also_rejecting({row: why for row, why in refused.items() if row not in admission.reasons})


def admission_of(updates: Rows, weights: Tensor, reference: Tensor, layout: Layout, limits: Limits) -> Admission:
    """Check updates[n, d], the differences from reference[d] or [n, d]. Statistics are checked as absolute values."""
    return download(Measurements.of(updates, reference, layout, limits)).admission(weights, layout, limits)


def refused_statistics(values: Tensor, layout: Layout, limit: float) -> dict[int, str]:
    """Return, by row, why values[n, s] are invalid statistics: not finite, a negative variance, or too large.

    >>> layout = Layout({"running_var": (2,)}, statistics=frozenset({"running_var"}))
    >>> refused_statistics(torch.tensor([[0.0, -1.0], [0.0, 1.0]]), layout, 1e6)
    {0: 'statistic running_var is -1, below 0'}
    """
    reasons: dict[int, str] = {}
    values = on_host(values)
    if _are_well_within(values.double().numpy(force=True), layout, limit):
        return reasons
    for name, (columns, _) in layout.columns.items():
        part = values[:, columns]
        variance = name in layout.variances
        if part.shape[1] == 0:
            continue
        low = part.amin(1)
        high = part.amax(1)
        least_of_all, bound = (-VARIANCE_SLACK, limit**2) if variance else (-limit, limit)
        sound = (low >= least_of_all) & (high <= bound) & low.isfinite() & high.isfinite()
        for row in (~sound).nonzero().flatten().tolist():
            least, most = float(low[row]), float(high[row])
            if not np.isfinite([least, most]).all():
                reason = "is not finite"
            elif variance and least < -VARIANCE_SLACK:
                reason = f"is {least:.3g}, below 0"
            else:
                worst = most if most > bound else least
                reason = f"is {worst:.3g}, beyond {bound:.3g} (aggregation.statistics_limit)"
            reasons.setdefault(row, f"statistic {name} {reason}")
    return reasons


def _are_well_within(values: Array, layout: Layout, limit: float) -> bool:
    """Return whether all statistics[n, s] are clearly valid, which is quicker to tell than the reasons."""
    are_small = np.abs(values).max(initial=0) < min(1, limit) * limit / 2
    return bool(are_small) and all(values[:, layout.columns_of(name)].min(initial=0) >= 0 for name in layout.variances)


def _format_distinct(large: float, small: float) -> tuple[str, str]:
    """Format two numbers with enough digits to differ, and at least 3.

    >>> _format_distinct(0.3501, 0.35), _format_distinct(1e9, 1e6)
    (('0.3501', '0.35'), ('1e+09', '1e+06'))
    """
    pairs = ((f"{large:.{digits}g}", f"{small:.{digits}g}") for digits in range(3, 18))
    return next(pair for pair in pairs if pair[0] != pair[1])


def check_update(update: Update, reply_layout: Layout, clients: int) -> None:
    """Raise FedgenError if a block's update lacks the form that the broadcast expects, which is a bug in a method."""
    want = (clients, reply_layout.size)
    got = tuple(update.rows.shape)
    if got != want or update.rows.dtype != reply_layout.dtype:
        raise FedgenError(
            f"training.method: client_update returned rows {got} of {update.rows.dtype}, the broadcast expects "
            f"{want} of {reply_layout.dtype}"
        )
    weights = update.weights
    if tuple(weights.shape) != (clients,) or weights.dtype != torch.float64:
        raise FedgenError(
            f"training.method: client_update returned weights {tuple(weights.shape)} of {weights.dtype}, expected "
            f"{(clients,)} of torch.float64"
        )


def as_sent(rows: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast Byzantine values to the dtype of the message. For integers, round and clamp them, and turn NaN into 0."""
    if dtype.is_floating_point:
        return rows.to(dtype)
    limits = torch.iinfo(dtype)
    return rows.double().nan_to_num(0).round().clamp(limits.min, limits.max).to(dtype)


@dataclass(frozen=True)
class AsSent:
    dtype: torch.dtype

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return as_sent(chunk, self.dtype)


@dataclass(frozen=True)
class Quorum:
    """The admitted and rejected row counts, the bound `f` in effect, the rows `needed` for it, and `configured_f`."""

    rows: int
    f: int
    needed: int
    rejected: int
    configured_f: int

    @property
    def met(self) -> bool:
        return self.rows >= self.needed

    @property
    def lowered(self) -> str:
        """The reason why the rule tolerates fewer Byzantine rows than configured, or ""."""
        if not self.met or self.f == self.configured_f:
            return ""
        return (
            f"aggregation.f = {self.configured_f}, and with {self.rejected} rejected the {self.rows} updates left "
            f"withstand {self.f}"
        )


def quorum(rule: Rule, f: int, rows: int, rejected: int) -> Quorum:
    """Choose the bound f for the admitted rows.

    A rejected client may be honest, so f is kept as long as enough rows remain for it. Otherwise as few rejected rows
    as necessary are assumed to be Byzantine and are subtracted from f.
    """
    least = max(0, f - rejected)
    possible = (bound for bound in range(f, least, -1) if rule.minimum(bound) <= rows)
    bound = next(possible, least)
    return Quorum(rows, bound, max(1, rule.minimum(bound)), rejected, f)


@dataclass(frozen=True)
class Decision:
    """The admission of the received rows, and the admitted rows with their weights and the quorum's context."""

    rule: Rule
    admission: Admission | None
    quorum: Quorum
    updates: Rows
    weights: Tensor
    context: Context

    @cached_property
    def aggregation(self) -> Aggregation:
        """The result of the rule for the admitted rows. The rule runs once, on first access."""
        is_trusted = self.rule.linear or (self.rule.trusts_weights and not self.context.f)
        robust = self.context.robust and not is_trusted
        weights = cap_weights(self.weights, self.context.f) if robust else self.weights
        return apply_rule(self.rule, self.updates, weights, self.context)


def decide(
    rule: Rule, updates: Rows, weights: Tensor, context: Context, limits: Limits | None = None, rejected: int = 0
) -> Decision:
    """Admit updates[n, d] and prepare their aggregation. Without `limits` they have passed, and `rejected` have not."""
    admission = None
    if limits is not None:
        admission = admission_of(updates, weights, context.reference, context.layout, limits)
        if admission.reasons:
            mask = admission.mask
            updates = updates.map(Select(mask))
            weights = weights[mask]
            context = replace(context, clients=context.clients[mask])
            rejected += len(admission.reasons)
    reached = quorum(rule, context.f, len(weights), rejected)
    return Decision(rule, admission, reached, updates, weights, replace(context, f=reached.f))


DISTANCE, COSINE = "honest_distance", "honest_cosine"
"""Distance |a - m| / |m| and cosine between an aggregate a and the mean m of the honest updates."""

TOGETHER = 64
"""The number of inboxes whose means are computed at once, because all models may not fit into memory."""


@dataclass(frozen=True)
class HonestMean:
    """The lazy mean m = shares @ rows of the honest updates. `shares` float64[n] is 0 for Byzantine clients."""

    rows: Rows
    shares: Tensor
    layout: Layout

    @classmethod
    def of(cls, updates: Rows, weights: Tensor, byzantine: Tensor, layout: Layout) -> HonestMean | None:
        """Build the mean with weights[n]. Return None if no client is honest."""
        shares = weights.double() * ~byzantine
        return cls(updates, shares / shares.sum(), layout) if bool(shares.any()) else None

    def deviation(self, aggregate: Tensor) -> dict[str, float]:
        """Return the distance and cosine of aggregate[d] over the parameters, omitting values that are undefined."""
        squares = self.rows.map(Squares(aggregate, self.shares, self.layout.parameters)).collect()
        distance, cosine = (
            float(value[0]) for value in _distance_cosine(on_host(squares).reshape(1, -1, 3).sum(1).numpy())
        )
        return {name: value for name, value in ((DISTANCE, distance), (COSINE, cosine)) if value == value}


def measure_honest_distances(
    own_models: Tensor, sent: Tensor, models: Tensor, honest: Matrix, share: Array, layout: Layout
) -> Tensors:
    """Return the distance and cosine {name: float64[k]} between k inboxes' aggregates and honest means.

    Each merge moved own_models[k, d] to models[k, d], by the fraction `share` of the way to its aggregate. honest is
    CSR [k, m], the weights of the messages sent[m, d], with 0 for Byzantine senders. A value is NaN if the share is 0
    or no honest message arrived.
    """
    received = np.asarray(honest.sum(1)).ravel()
    present = np.flatnonzero((received > 0) & (share > 0))
    shares = with_data(honest, (honest.data / by_row(honest, np.where(received > 0, received, 1))).astype(np.float32))
    squares = np.full((len(models), 3), np.nan)
    for first in range(0, len(present), TOGETHER):
        places = present[first : first + TOGETHER]
        start = rows_at(own_models, torch.from_numpy(places))
        mean = weighted_sums(shares[places], sent).sub_(start)
        moved = rows_at(models, torch.from_numpy(places)).sub_(start)
        moved /= to_device_of(share[places], moved).to(moved)[:, None]
        parts = [rows[:, layout.parameters] for rows in (moved - mean, mean, moved)]
        lengths = torch.stack([torch.linalg.vector_norm(part, dim=1) for part in parts], dim=1)
        squares[places] = on_host(lengths).double().square().numpy()
    return dict(zip((DISTANCE, COSINE), map(torch.from_numpy, _distance_cosine(squares)), strict=True))


def _distance_cosine(squares: Array) -> tuple[Array, Array]:
    """Convert float64[k, 3] of |a - m|^2, |m|^2 and |a|^2 to distances and cosines; NaN where a norm is 0."""
    apart, mean, moved = squares.T
    mean = np.where(mean > 0, mean, np.nan)
    return np.sqrt(apart / mean), (mean + moved - apart) / 2 / np.sqrt(mean * np.where(moved > 0, moved, np.nan))


@dataclass(frozen=True)
class Squares:
    """chunk[n, c] -> float64[1, 3]: |a - m|^2, |m|^2, |a|^2 over the columns inside `part`; m = shares @ chunk."""

    aggregate: Tensor
    shares: Tensor
    part: Columns

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        here = inside(self.part, columns)
        wide = chunk if chunk.dtype == torch.float64 else chunk.float()
        mean = (to_device_of(self.shares, wide).to(wide) @ wide)[here].double()
        moved = self.aggregate[columns][here].to(mean)
        return torch.stack([(moved - mean).square().sum(), mean.square().sum(), moved.square().sum()])[None]
