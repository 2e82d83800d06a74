"""The cells and sentences with which tables show the differences from a reference."""

from fedgen.evaluation.metric_names import in_words
from fedgen.server.compare.significance.paired_tests import Difference, differences_from_reference
from fedgen.server.compare.table import RunTable
from fedgen.server.formatting import is_share

DIFFERENCE, P_VALUE = "difference [95 % CI]", "p (Holm)"

SMALLEST_P = 0.001


def difference_cells(table: RunTable) -> list[dict[str, str]]:
    """Return {heading: text} for each row, about the table's first metric. Without a reference, these are empty."""
    if not (table.reference and table.metrics):
        return [{} for _ in table.rows]
    metric = table.metrics[0]
    differences = differences_from_reference(table, metric)
    is_any_tested = any(difference.is_tested for difference in differences.values())
    references = set(table.references.values())
    cells = []
    for place in range(len(table.rows)):
        difference = differences.get(place)
        text = "reference" if place in references else _format_difference(metric, difference)
        p_value = "" if place in references else _format_p(difference)
        cells.append({DIFFERENCE: text, P_VALUE: p_value} if is_any_tested else {"difference": text})
    return cells


def _format_difference(metric: str, difference: Difference | None) -> str:
    if difference is None:
        return "-"
    factor, form = (100, ".2f") if is_share(metric) else (1, ".3g")
    mean, low, high = (factor * value for value in (difference.mean, difference.low, difference.high))
    return f"{mean:+{form}} [{low:{form}}, {high:{form}}]" if difference.is_tested else f"{mean:+{form}}"


def _format_p(difference: Difference | None) -> str:
    if difference is None or not difference.is_tested:
        return "-"
    return f"< {SMALLEST_P}" if difference.adjusted_p < SMALLEST_P else f"{difference.adjusted_p:.3f}"


def reference_notes(table: RunTable) -> list[str]:
    """Say what the differences are, and name the test."""
    if not (table.reference and table.metrics):
        return []
    metric = table.metrics[0]
    unit = ", in percentage points" if is_share(metric) else ""
    has_families = len(set(table.references.values())) > 1
    same = " under the same conditions" if has_families else ""
    sentence = f"Differences are those in {in_words(metric)} from {table.reference}{same}{unit}."
    if not any(difference.is_tested for difference in differences_from_reference(table, metric).values()):
        return [f"{sentence} Nothing can be tested, as no row shares more than one seed with its reference."]
    family = "all rows with the same reference" if has_families else "all rows"
    return [
        f"{sentence} Their 95 % confidence intervals and p-values are those of a two-sided paired t-test over the "
        f"seeds. The p-values have Holm's correction for {family}; the intervals have none."
    ]
