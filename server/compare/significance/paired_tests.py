"""Paired t-tests between the rows of a table, whose runs are paired by their seeds."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isnan, nan, sqrt
from statistics import fmean, stdev

from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.runs import averaged_runs
from fedgen.server.compare.table import At, Row, RunTable, deviations, value_of


@dataclass(frozen=True)
class Difference:
    """A row's metric minus that of its reference. With one seed, all numbers but `mean` are NaN.

    Attributes:
        row, reference: The two rows of the table.
        seeds: The number of seeds for which both have a value.
        mean: The mean of the differences over these seeds.
        low, high: The ends of its 95 % confidence interval, without a correction for multiple tests.
        p: The p-value of the two-sided paired t-test.
        adjusted_p: That value with Holm's correction, among all rows that have the same reference.
    """

    row: Row
    reference: Row
    seeds: int
    mean: float
    low: float = nan
    high: float = nan
    p: float = nan
    adjusted_p: float = nan

    @property
    def settings(self) -> Mapping[str, object]:
        """The settings that tell the row from the others."""
        return self.row.settings

    @property
    def label(self) -> str:
        """The display names of these settings."""
        return ", ".join(self.row.names)

    @property
    def is_tested(self) -> bool:
        return not isnan(self.p)

    def __repr__(self) -> str:
        numbers = ", ".join(f"{name}={getattr(self, name):.4g}" for name in ("mean", "low", "high", "p", "adjusted_p"))
        return f"Difference({self.label!r}, seeds={self.seeds}, {numbers})"


def paired_difference(row: Row, reference: Row, metric: str, at: At) -> Difference | None:
    """Test the difference of two rows, without any correction. Return None if no seed has a value in both."""
    own, others = (
        {run.seed: value for run in averaged_runs(each.runs) if (value := value_of(run, metric, at)) is not None}
        for each in (row, reference)
    )
    differences = [value - others[seed] for seed, value in own.items() if seed in others]
    if not differences:
        return None
    seeds, mean = len(differences), fmean(differences)
    if seeds == 1:
        return Difference(row, reference, seeds, mean)
    deviation = stdev(differences)
    half_width = deviation * deviations(seeds, "interval")
    if deviation:
        from scipy.special import stdtr  # the import takes seconds, and most tables do not need it

        p = 2 * float(stdtr(seeds - 1, -abs(mean) * sqrt(seeds) / deviation))
    else:
        p = 0.0 if mean else 1.0
    return Difference(row, reference, seeds, mean, mean - half_width, mean + half_width, p)


def differences_from_reference(table: RunTable, metric: str) -> dict[int, Difference]:
    """Return the difference of each row from its reference, by the row's position in the table."""
    found = {}
    for place, reference_place in table.references.items():
        if difference := paired_difference(table.rows[place], table.rows[reference_place], metric, table.at):
            found[place] = difference
    tested = [place for place, difference in found.items() if difference.is_tested]
    for family in group_by(tested, table.references.get).values():
        for place, adjusted in zip(family, holm([found[place].p for place in family]), strict=True):
            found[place] = replace(found[place], adjusted_p=adjusted)
    return found


def holm(p_values: Sequence[float]) -> list[float]:
    """Adjust p-values so that they bound the chance of any false finding among them (S. Holm, 1979).

    >>> holm([0.25, 0.125, 0.1875])
    [0.375, 0.375, 0.375]
    """
    adjusted, largest = [*p_values], 0.0
    for rank, place in enumerate(sorted(range(len(p_values)), key=p_values.__getitem__)):
        largest = max(largest, (len(p_values) - rank) * p_values[place])
        adjusted[place] = min(1.0, largest)
    return adjusted
