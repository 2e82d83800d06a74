"""Helpers for rules that exclude clients, and metrics of their decisions against the true attackers."""

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.base import check_finite, diagonals
from fedgen.aggregation.running_statistics import Blank
from fedgen.contracts import Aggregation, Context, Diagnostics, Rows
from fedgen.machine.device import on_host
from fedgen.parameters import Array
from fedgen.rows import Append, Combine

EXCLUDED = "excluded"
"""The diagnostic by row with which a rule names the clients that it left out: bool[n]."""

SHARES = ("voice", "weight")
"""The diagnostics by row that are a share of the aggregate, and therefore 0 for a row that is left out."""


def clipped_shares(kept: Array, norms: Array, bound: float) -> Tensor:
    """Return the coefficients float64[n] of the mean of the rows kept bool[n], with norms[n] clipped to `bound`."""
    factors = np.minimum(1, np.divide(bound, norms, out=np.ones_like(norms), where=norms > 0))
    return torch.from_numpy(factors * kept / max(1, kept.sum()))


def clipped_mean(updates: Rows, kept: Array, norms: Array, bound: float) -> Aggregation:
    """Average the rows kept bool[n] after clipping their norms[n] to `bound`. If none is kept, the result is zero."""
    coefficients = clipped_shares(kept, norms, bound)
    diagnostics = Diagnostics(by_row={EXCLUDED: torch.from_numpy(~kept)})
    return Aggregation(updates.map(Combine(coefficients[None])).collect()[0], coefficients, diagnostics=diagnostics)


def for_all_rows(values: Tensor, kept: Tensor, fill: float = 0) -> Tensor:
    """Expand values[k, ...] of the rows kept bool[n] to [n, ...], with `fill` for the others."""
    expanded = values.new_full((len(kept), *values.shape[1:]), fill)
    expanded[kept.to(values.device)] = values
    return expanded


def gram_with_model(updates: Rows, context: Context) -> Array:
    """Return float64[n + 1, n + 1], the Gram matrix of the rows followed by the parameters of the global model."""
    with np.errstate(invalid="ignore"):  # rows that are not finite are refused below
        gram: Array = updates.map(Append(context.reference)).map(Blank(context.layout.statistics_slice)).gram().numpy()
    check_finite(np.isfinite(np.diagonal(gram)[:-1]))
    return gram


def cosines(gram: Array) -> Array:
    """Convert gram[..., n, n] to cosine similarities, which are 0 for a zero vector."""
    norms = np.sqrt(np.maximum(diagonals(gram), 0))
    products = norms[..., :, None] * norms[..., None, :]
    similarities: Array = np.divide(gram, products, out=np.zeros_like(gram), where=products > 0)
    return similarities


def with_all_rows(aggregation: Aggregation, kept: Tensor) -> Aggregation:
    """Extend the result for the rows kept bool[n] to the others, which have no weight, and no other score (NaN)."""

    def extend(name: str, values: Tensor) -> Tensor:
        is_score = values.is_floating_point() and name not in SHARES
        return for_all_rows(values, kept, torch.nan if is_score else 0)

    return aggregation.for_rows(
        lambda values: for_all_rows(values, kept),
        lambda by_row: {name: extend(name, values) for name, values in by_row.items()},
    )


def excluded_rows(aggregation: Aggregation, rows: int) -> Array | None:
    """Return bool[rows], the rows that the rule names, or else those whose coefficient is 0; None without either."""
    named, coefficients = aggregation.diagnostics.by_row.get(EXCLUDED), aggregation.trust
    if named is not None and named.shape == (rows,):
        return on_host(named).bool().numpy()
    return None if coefficients is None else np.equal(coefficients.numpy(force=True), 0)


def exclusion_scores(aggregation: Aggregation, byzantine: Tensor, is_attacked: bool = True) -> dict[str, float]:
    """Return the number of excluded clients, and the rates against byzantine bool[n] that are defined.

    A rule without `excluded_rows` gets no metrics. Unless the run `is_attacked`, there is no precision.

    >>> exclusion_scores(Aggregation(torch.zeros(1), torch.tensor([0, 0, 1.0])), torch.tensor([1, 0, 0]) > 0)
    {'excluded': 2.0, 'exclusion_precision': 0.5, 'exclusion_recall': 1.0, 'false_exclusion_rate': 0.5}
    """
    excluded = excluded_rows(aggregation, len(byzantine))
    if excluded is None:
        return {}
    attacking = byzantine.numpy()
    attackers = np.count_nonzero(attacking)
    caught = np.count_nonzero(excluded & attacking)
    count = np.count_nonzero(excluded)
    fractions = {
        "excluded": (count, 1),
        "exclusion_precision": (caught, count if is_attacked else 0),
        "exclusion_recall": (caught, attackers),
        "false_exclusion_rate": (count - caught, len(excluded) - attackers),
    }
    return {name: float(part / whole) for name, (part, whole) in fractions.items() if whole}
