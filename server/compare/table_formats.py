"""Writes a table of runs as text, CSV, Markdown or LaTeX."""

from collections.abc import Callable, Iterable, Mapping
from math import isnan

from fedgen.files import delimited
from fedgen.server.compare.caveats import caveats_of, with_other_warnings
from fedgen.server.compare.labels import label_of
from fedgen.server.compare.latex_helpers import latex, latex_row, note_rows
from fedgen.server.compare.resolved_settings import automatic_value, differing_automatic_keys, with_expanded_settings
from fedgen.server.compare.run_rows import run_rows
from fedgen.server.compare.runs import factor_in_files
from fedgen.server.compare.significance.difference_texts import difference_cells
from fedgen.server.compare.significance.paired_tests import Difference, differences_from_reference
from fedgen.server.compare.table import SPREADS, Estimate, RunTable, Spread, all_runs
from fedgen.server.compare.table_notes import reason_of, remarks, states_in
from fedgen.server.formatting import align_columns, is_share, markdown, metric_label, printable

DIFFERENCE_COLUMNS = ("difference", "difference_low", "difference_high", "p", "adjusted_p")


def format_estimate(metric: str, estimate: Estimate | None, spread: Spread = "deviation") -> str:
    """Format a mean and its spread for display. Both have the same decimals, and fractions are percentages.

    >>> format_estimate("accuracy", Estimate((0.8, 0.82), 0.81, 0.80, 0.82))
    '81.00 ± 1.00'
    >>> format_estimate("loss", Estimate((1.25,), 1.25, 1.25, 1.25))
    '1.25'
    >>> format_estimate("r_squared", Estimate((0.32, 0.48), 0.402, 0.32027, 0.48373))
    '0.4020 ± 0.0817'
    """
    if estimate is None:
        return "-"
    factor = 100 if is_share(metric) else 1
    mean, low, high = (factor * value for value in (estimate.mean, estimate.low, estimate.high))
    is_large_cost = metric.endswith(("_to_target", "_MB")) and mean >= 1000
    form = ".2f" if is_share(metric) else ".0f" if is_large_cost else ".4g"
    if len(estimate.values) == 1:
        return f"{mean:{form}}"
    if form == ".4g":
        form = _four_digits(max(abs(mean), high - mean))
    if spread == "deviation":
        return f"{mean:{form}} ± {high - mean:{form}}"
    return f"{mean:{form}} [{low:{form}}, {high:{form}}]"


def _four_digits(size: float) -> str:
    """Return a format with fixed decimals that gives a number of this size four significant digits."""
    exponent = int(f"{size:.3e}".partition("e")[2] or 0)
    return f".{max(0, 3 - exponent)}f" if -4 <= exponent < 6 else ".3e"


def heads(table: RunTable) -> list[str]:
    """Return the column headings. There is a column of remarks only if some row has one."""
    metrics = [metric_label(metric) for metric in table.metrics]
    remarks = ["remark"] if any(row.remark for row in table.rows) else []
    differences = next(iter(difference_cells(table)), {})
    return [*map(printable, table.heads.values()), *metrics[:1], *differences, *metrics[1:], "runs", *remarks]


def cells(table: RunTable) -> list[list[str]]:
    lines = []
    width = len(heads(table))
    for row, differences in zip(table.rows, difference_cells(table), strict=True):
        metrics = [format_estimate(metric, row.estimates.get(metric), table.spread) for metric in table.metrics]
        metrics[1:1] = differences.values()
        counted = sum(run.is_usable for run in row.runs)
        lines.append([*map(printable, row.names), *metrics, str(counted), row.remark_in_words][:width])
    return lines


def as_text(table: RunTable) -> str:
    return "\n".join([as_lines(table), *remarks(table), ""])


def as_lines(table: RunTable) -> str:
    return align_columns([heads(table), *cells(table)], len(table.names)) + "\n"


def as_csv(table: RunTable) -> str:
    """Write mean, low and high of every metric as CSV. New columns come last, for programs that read these tables."""
    # The columns of settings include the values that the runs have derived.
    expanded = with_expanded_settings(table.runs)
    labels_of = {id(run): other.labels for run, other in zip(table.runs, expanded, strict=True)}
    keys = dict.fromkeys(key for run in expanded for key in run.labels)
    automatic_keys = [key for key in differing_automatic_keys(table.runs) if key not in keys]
    factors = {metric: factor_in_files(table.runs, metric) for metric in table.metrics}
    has_auto_rule = any(row.auto_rules for row in table.rows)
    choice = " ".join(table.choice.sentences) if table.choice else ""

    tested = table.metrics if table.reference else ()
    differences = {metric: differences_from_reference(table, metric) for metric in tested}

    lines = []
    for place, row in enumerate(table.rows):
        # The cells must have the order of the header below. A row's runs may differ, so a cell joins their values.
        line: list[object] = [_join_distinct(labels_of[id(run)][key] for run in row.runs) for key in keys]
        for metric in table.metrics:
            estimate = row.estimates.get(metric)
            numbers = (estimate.mean, estimate.low, estimate.high) if estimate else ()
            line += [repr(factors[metric] * number) for number in numbers] or ["", "", ""]

        reasons = [reason_of(run) for run in row.runs if run.state != "completed"]
        line += [sum(run.is_usable for run in row.runs), row.remark, states_in(row.runs)]
        line += [_join_distinct(filter(None, reasons)), SPREADS[table.spread], choice]
        if has_auto_rule:
            line.append(_join_distinct(row.auto_rules))
        line.append(with_other_warnings(caveats_of(row.runs, table.metrics), row.runs))
        for key in automatic_keys:
            line.append(_join_distinct(label_of(automatic_value(run, key)) for run in row.runs if run.begun))
        for metric in tested:
            line += _difference_numbers(differences[metric].get(place), factors[metric])
        lines.append(line)

    metric_heads = [f"{metric}{suffix}" for metric in table.metrics for suffix in ("", "_low", "_high")]
    head = [*keys, *metric_heads, "runs", "remark", "state", "reason", "spread", "choice"]
    if has_auto_rule:
        head.append("auto_rule")
    head += ["caveats", *automatic_keys]
    head += [f"{metric}_{column}" for metric in tested for column in DIFFERENCE_COLUMNS]
    return delimited.as_csv(head, lines)


def _difference_numbers(difference: Difference | None, factor: int) -> list[str]:
    """Return the cells of the `DIFFERENCE_COLUMNS`."""
    if difference is None:
        return [""] * len(DIFFERENCE_COLUMNS)
    in_units = [factor * number for number in (difference.mean, difference.low, difference.high)]
    return ["" if isnan(number) else repr(number) for number in (*in_units, difference.p, difference.adjusted_p)]


def _join_distinct(texts: Iterable[str]) -> str:
    return "; ".join(dict.fromkeys(texts))


def runs_as_csv(table: RunTable) -> str:
    """Write one CSV line per run, including runs that failed, were refused or were not selected."""
    rows = run_rows(with_expanded_settings(all_runs(table)), table.choice)
    return delimited.as_csv(list(rows[0]), [list(row.values()) for row in rows])


def as_markdown(table: RunTable) -> str:
    lines = [heads(table), ["---"] * len(heads(table)), *cells(table)]
    escaped = [[markdown(word) for word in line] for line in lines]
    rows = "".join(f"| {' | '.join(line)} |\n" for line in escaped)
    return rows + "".join(f"\n{markdown(sentence)}\n" for sentence in remarks(table))


def as_latex(table: RunTable) -> str:
    """Write a booktabs `tabular`, with the remarks below it wrapped to its width."""
    columns = "l" * len(table.names) + "r" * (len(heads(table)) - len(table.names))
    head, *body = [latex_row(map(latex, line)) for line in (heads(table), *cells(table))]
    notes = note_rows(remarks(table), len(columns), letters=max(map(len, as_lines(table).splitlines())))
    begin, end = rf"\begin{{tabular}}{{{columns}}}", r"\end{tabular}"
    return "\n".join([begin, r"\toprule", head, r"\midrule", *body, r"\bottomrule", *notes, end]) + "\n"


FORMATS: Mapping[str, Callable[[RunTable], str]] = {
    ".csv": as_csv,
    ".md": as_markdown,
    ".tex": as_latex,
    ".txt": as_text,
}
"""The function that writes a table, for each file suffix."""
