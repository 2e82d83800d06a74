"""Writes a table of runs as text, CSV, Markdown or LaTeX."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from fedgen.basics.verdict import Verdict
from fedgen.files import delimited
from fedgen.files.keys import get
from fedgen.server.compare.scales import NO_SIDES, Axis, Scale, Sides, leading, scales, sort_rows
from fedgen.server.compare.table import (
    SPREADS,
    At,
    Estimate,
    Row,
    RunTable,
    Spread,
    all_runs,
    auto_rule_notes,
    reason_of,
    remarks,
    states_in,
    value_of,
    weakness_notes,
    with_client_columns,
)
from fedgen.server.compare.weaknesses import describe_scoring
from fedgen.server.words import (
    align_columns,
    format_count,
    is_share,
    join_words,
    markdown,
    members_of,
    metric_label,
    printable,
    upper_first,
)
from fedgen.settings.display_names import part_in_words

SPECIAL = {
    "\\": r"\textbackslash{}", "&": r"\&", "%": r"\%", "$": r"\$", "#": r"\#", "_": r"\_", "{": r"\{", "}": r"\}",
    "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "±": r"$\pm$",
    "<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", "[": "{[}", "*": "{*}",
    "≤": r"$\leq$", "≥": r"$\geq$", "×": r"$\times$", "≈": r"$\approx$", "∞": r"$\infty$", "→": r"$\to$",
    "α": r"$\alpha$", "β": r"$\beta$", "γ": r"$\gamma$", "δ": r"$\delta$", "ε": r"$\varepsilon$", "ζ": r"$\zeta$",
    "η": r"$\eta$", "θ": r"$\theta$", "κ": r"$\kappa$", "λ": r"$\lambda$", "μ": r"$\mu$", "ν": r"$\nu$",
    "ξ": r"$\xi$", "π": r"$\pi$", "ρ": r"$\rho$", "σ": r"$\sigma$", "τ": r"$\tau$", "φ": r"$\varphi$",
    "χ": r"$\chi$", "ψ": r"$\psi$", "ω": r"$\omega$", "Γ": r"$\Gamma$", "Δ": r"$\Delta$", "Θ": r"$\Theta$",
    "Λ": r"$\Lambda$", "Ξ": r"$\Xi$", "Π": r"$\Pi$", "Σ": r"$\Sigma$", "Φ": r"$\Phi$", "Ψ": r"$\Psi$",
    "Ω": r"$\Omega$", "µ": r"$\mu$", "ϵ": r"$\epsilon$", "ϕ": r"$\phi$", "−": "$-$",
}  # fmt: skip


def cell(metric: str, estimate: Estimate | None, spread: Spread = "deviation") -> str:
    """Format a mean and its spread for display. Fractions are shown as percentages.

    >>> cell("accuracy", Estimate((0.8, 0.82), 0.81, 0.80, 0.82)), cell("loss", Estimate((1.25,), 1.25, 1.25, 1.25))
    ('81.00 ± 1.00', '1.25')
    """
    if estimate is None:
        return "-"
    factor = 100 if is_share(metric) else 1
    mean, low, high = (factor * value for value in (estimate.mean, estimate.low, estimate.high))
    form = ".2f" if is_share(metric) else ".0f" if metric.endswith(("_to_target", "_MB")) and mean >= 1000 else ".4g"
    if len(estimate.values) == 1:
        return f"{mean:{form}}"
    if spread == "deviation":
        return f"{mean:{form}} ± {high - mean:{form}}"
    return f"{mean:{form}} [{low:{form}}, {high:{form}}]"


def heads(table: RunTable) -> list[str]:
    """Return the column headings. There is a column of remarks only if some row has one."""
    metrics = [metric_label(metric) for metric in table.metrics]
    remarks = ["remark"] if any(row.remark for row in table.rows) else []
    return [*map(printable, table.heads.values()), *metrics, "runs", *remarks]


def cells(table: RunTable) -> list[list[str]]:
    lines = []
    width = len(heads(table))
    for row in table.rows:
        metrics = [cell(metric, row.estimates.get(metric), table.spread) for metric in table.metrics]
        counted = sum(run.is_usable for run in row.runs)
        lines.append([*map(printable, row.names), *metrics, str(counted), row.remark_in_words][:width])
    return lines


def as_text(table: RunTable) -> str:
    return "\n".join([as_lines(table), *remarks(table), ""])


def as_lines(table: RunTable) -> str:
    return align_columns([heads(table), *cells(table)], len(table.names)) + "\n"


def as_csv(table: RunTable) -> str:
    """Write mean, low and high of every metric as CSV. New columns come last, for programs that read these tables."""
    numbers = [f"{metric}{part}" for metric in table.metrics for part in ("", "_low", "_high")]
    head = [*table.names, *numbers, "runs", "remark", "state", "reason", "spread", "choice"]
    has_auto = any(row.auto_rules for row in table.rows)
    rows = []
    choice = " ".join(table.choice.sentences) if table.choice else ""
    for row in table.rows:
        values: list[object] = []
        for metric in table.metrics:
            found = row.estimates.get(metric)
            values += [repr(found.mean), repr(found.low), repr(found.high)] if found else ["", "", ""]
        reasons = dict.fromkeys(filter(None, (reason_of(run) for run in row.runs if run.state != "completed")))
        about = [states_in(row.runs), "; ".join(reasons), SPREADS[table.spread], choice]
        about += ["; ".join(row.auto_rules)] if has_auto else []
        rows.append([*row.labels, *values, sum(run.is_usable for run in row.runs), row.remark, *about])
    return delimited.as_csv([*head, "auto_rule"] if has_auto else head, rows)


def runs_as_csv(table: RunTable) -> str:
    """Write one CSV line per run, including runs that failed, were refused or were not selected."""
    runs = all_runs(table)
    keys = list(dict.fromkeys(key for run in runs for key in run.settings))
    metrics = list(dict.fromkeys(name for run in runs for name in run.metrics))
    others = {id(run) for run in table.choice.others} if table.choice else {}
    has_auto = any(run.auto_rule for run in runs)
    rows = []
    for run in runs:
        chosen = "" if table.choice is None else "no" if id(run) in others else "yes"
        values = [repr(run.metrics[name]) if name in run.metrics else "" for name in metrics]
        settings = [run.labels.get(key, "") for key in keys]
        auto_rule = [run.auto_rule] if has_auto else []
        rows.append([*settings, run.seed, run.state, reason_of(run), chosen, *values, run.folder.name, *auto_rule])
    head = [*keys, "seed", "state", "reason", "chosen", *metrics, "folder"]
    return delimited.as_csv([*head, "auto_rule"] if has_auto else head, rows)


def as_markdown(table: RunTable) -> str:
    lines = [heads(table), ["---"] * len(heads(table)), *cells(table)]
    escaped = [[markdown(word) for word in line] for line in lines]
    rows = "".join(f"| {' | '.join(line)} |\n" for line in escaped)
    return rows + "".join(f"\n{markdown(sentence)}\n" for sentence in remarks(table))


def as_latex(table: RunTable) -> str:
    """Write a booktabs `tabular`, with the remarks below it wrapped to its width."""
    columns = "l" * len(table.names) + "r" * (len(heads(table)) - len(table.names))
    body = [" & ".join(map(latex, line)) + r" \\" for line in cells(table)]
    head = " & ".join(map(latex, heads(table))) + r" \\"
    width = max(60, *map(len, as_lines(table).splitlines()))
    below = [line for sentence in remarks(table) for line in textwrap.wrap(sentence, width)]
    lines = [
        rf"\begin{{tabular}}{{{columns}}}",
        r"\toprule",
        head,
        r"\midrule",
        *body,
        r"\bottomrule",
        *(rf"\multicolumn{{{len(columns)}}}{{l}}{{\footnotesize {latex(line)}}} \\" for line in below),
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"


def latex(text: str) -> str:
    """Escape text for LaTeX."""
    return "".join(SPECIAL.get(character, character) for character in text)


FORMATS: Mapping[str, Callable[[RunTable], str]] = {
    ".csv": as_csv,
    ".md": as_markdown,
    ".tex": as_latex,
    ".txt": as_text,
}
"""The function that writes a table, for each file suffix."""


SIGNIFICANCE = 0.05
"""The significance level of the test that compares a value with the best one."""

ATTACK = "byzantine.attack"
"""The setting across which a rule is scored by its worst value."""

WORST = "worst"

COLUMN, LETTER, GAP = 240.0, 4.7, 12.0
"""The widths in points of a paper's column, of a 10-point letter, and of the gap between two table columns."""


class CellPlace(NamedTuple):
    """The position of a value: its group of conditions, its row name and its column head."""

    group: str
    name: str
    head: str


@dataclass(frozen=True)
class PaperCell:
    """A table cell. Unless it is the `best` of the compared cells, `is_worse` says if it is significantly worse."""

    row: Row
    metric: str
    best: bool = False
    is_worse: Verdict | None = None

    @property
    def ties_with_best(self) -> bool:
        """Whether the cell was tested, and the claim that it is worse than the best one was not confirmed."""
        return self.is_worse is not None and self.is_worse.fails

    def text(self, table: RunTable) -> str:
        return cell(self.metric, self.row.estimates.get(self.metric), table.spread)

    def latex(self, table: RunTable) -> str:
        text = latex(self.text(table))
        return rf"\textbf{{{text}}}" if self.best else rf"{text}$^\dagger$" if self.ties_with_best else text


def as_paper_table(table: RunTable, axes: Sequence[Axis] = (), sides: Sides = NO_SIDES) -> str:
    """Write a booktabs `table`, or `table*` if it is wide. With one setting or several metrics, columns are metrics."""
    varying = leading(table, table.metrics[0], axes, sides) if table.metrics else scales(table, axes)
    if len(varying) < 2 and len(table.metrics) == 1:
        table = with_client_columns(table, worst=False)
    rows = sort_rows(table.rows, varying)
    across = varying.pop(1) if len(varying) > 1 and len(table.metrics) == 1 else None
    compared = [scale for scale in varying if scale.compared]
    rivals_in_rows = across is not None and across.compared and not compared
    conditions = [scale for scale in varying if not scale.compared] if compared else []
    down = [scale for scale in varying if scale not in conditions]
    cells: dict[CellPlace, PaperCell] = {}
    rivals: dict[tuple[str, ...], list[CellPlace]] = {}
    for row in rows:
        group = ", ".join(scale.named_value(row) for scale in conditions)
        name = ", ".join([*(scale.of(row) for scale in down[:1]), *(scale.named_value(row) for scale in down[1:])])
        for metric in table.metrics:
            place = CellPlace(group, name, across.of(row) if across else metric_label(metric))
            cells[place] = PaperCell(row, metric)
            rivals.setdefault((group, name if rivals_in_rows else place.head), []).append(place)
    if across is not None and ATTACK in across.keys and not rivals_in_rows:
        worst = _worst(cells, lower=table.lower_is_better(table.metrics[0]))
        cells |= worst
        for place in worst:
            rivals.setdefault((place.group, WORST), []).append(place)
    for places in rivals.values():
        cells |= _mark_best({place: cells[place] for place in places}, table)
    caption = _caption(table, [*cells.values()], [scale.name for scale in conditions])
    corner = ", ".join(filter(None, (scale.heading for scale in down)))
    return "\n".join(_lines(table, cells, caption, corner, across)) + "\n"


def _worst(cells: Mapping[CellPlace, PaperCell], *, lower: bool) -> dict[CellPlace, PaperCell]:
    """Return the worst cell of each row that has a value in every column, if there are several columns."""
    rows: dict[CellPlace, list[PaperCell]] = {}
    for place, entry in cells.items():
        rows.setdefault(place._replace(head=WORST), []).append(entry)
    heads = {place.head for place in cells}
    return {
        place: (max if lower else min)(entries, key=lambda entry: entry.row.estimates[entry.metric].mean)
        for place, entries in rows.items()
        if len(entries) == len(heads) > 1 and all(entry.metric in entry.row.estimates for entry in entries)
    }


def _lines(
    table: RunTable, cells: Mapping[CellPlace, PaperCell], caption: str, corner: str, across: Scale | None
) -> Iterator[str]:
    """Yield the LaTeX lines. `across` is None if the columns are metrics. Remarks on the selection become comments."""
    heads = list(dict.fromkeys(place.head for place in cells))
    groups: dict[str, dict[str, None]] = {}
    for place in cells:
        groups.setdefault(place.group, {})[place.name] = None
    for remark in table.choice.sentences[1:] if table.choice else ():
        yield f"% {' '.join(remark.split())}"
    environment = "table*" if _width(table, cells, corner, heads) > COLUMN else "table"
    yield rf"\begin{{{environment}}}[t]"
    yield r"\centering"
    yield rf"\caption{{{caption}}}"
    yield r"\label{tab:comparison}"
    yield rf"\begin{{tabular}}{{l{'r' * len(heads)}}}"
    yield r"\toprule"
    if across is not None and across.heading:
        yield rf" & \multicolumn{{{len(heads)}}}{{c}}{{{latex(across.heading)}}} \\"
    yield " & ".join(map(latex, [corner, *heads])) + r" \\"
    for group, names in groups.items():
        yield r"\midrule"
        if group:
            yield rf"\multicolumn{{{len(heads) + 1}}}{{l}}{{\emph{{{latex(group)}}}}} \\"
        for name in names:
            line = [cells.get(CellPlace(group, name, head)) for head in heads]
            yield (" & ".join([latex(name), *("-" if cell is None else cell.latex(table) for cell in line)]) + r" \\")
    yield r"\bottomrule"
    yield r"\end{tabular}"
    yield rf"\end{{{environment}}}"


def _width(table: RunTable, cells: Mapping[CellPlace, PaperCell], corner: str, heads: Sequence[str]) -> float:
    """Estimate the width of the table in points."""
    columns = {head: [head] for head in heads}
    for place, each in cells.items():
        columns[place.head].append(each.text(table))
    names = [corner, *(place.name for place in cells)]
    return sum(GAP + LETTER * max(map(len, column)) for column in (names, *columns.values()))


def _caption(table: RunTable, cells: Sequence[PaperCell], conditions: Sequence[str]) -> str:
    """Write the caption: metric, seeds, and the meaning of bold and dagger within equal `conditions`."""
    what = metric_label(table.metrics[0]) if len(table.metrics) == 1 else "metrics"
    seeds = max((len(estimate.values) for row in table.rows for estimate in row.estimates.values()), default=1)
    if seeds > 1:
        what += f", mean and {SPREADS[table.spread]} over {format_count(seeds, 'seed')}"
    parts = [f"{upper_first(what)}.", *describe_scoring(table.runs, table.metrics), *_describe_setup(table)]
    parts += [table.choice.sentences[0], *table.choice.weaknesses] if table.choice else []
    parts += [*weakness_notes(table), *auto_rule_notes(table)]
    if table.target:
        parts.append(f"The target is {table.target}; a dash means that a run missed it.")
    if any(each.best for each in cells):
        parts.append(f"The best values{f' for each {join_words(conditions)}' if conditions else ''} are bold.")
    text = latex(" ".join(parts))
    if any(each.ties_with_best for each in cells):
        text += rf" $^\dagger$: no significant difference to the best, by a paired $t$-test ($p \geq {SIGNIFICANCE}$)."
    if any(each.is_worse is not None and each.is_worse.untested for each in cells):
        text += " Significance could not be tested where fewer than two seeds are shared."
    return text


def _describe_setup(table: RunTable) -> list[str]:
    """Return a sentence on the data set, model, clients and rounds that all runs share, if any."""
    configs = [run.config for run in table.runs]
    member = members_of(get(configs[0], "federation.mode"))[:-1]
    words = []
    nouns = {"data.dataset": "", "model": "", "data.clients": member, "federation.rounds": "round"}
    is_app = any("app" in (get(config, "data.dataset"), get(config, "data.dataset.name")) for config in configs)
    for key, noun in [("data.clients", member)] if is_app else nouns.items():  # an app has its own data and rounds
        values = {get(config, f"{key}.name") or get(config, key) for config in configs}
        if len(values) == 1 and (value := values.pop()) is not None:
            kind = "data set" if key == "data.dataset" else key
            words.append(format_count(value, noun) if noun else f"{kind} {part_in_words(key, str(value))}")
    return [f"{upper_first(', '.join(words))}."] if words else []


def _mark_best(rivals: Mapping[CellPlace, PaperCell], table: RunTable) -> dict[CellPlace, PaperCell]:
    """Mark the best of competing cells, and test whether each other one differs from it significantly."""
    known = {place: found.mean for place, cell in rivals.items() if (found := cell.row.estimates.get(cell.metric))}
    if len(known) < 2:
        return dict(rivals)
    metric = next(iter(rivals.values())).metric
    top = (min if table.lower_is_better(metric) else max)(known, key=lambda place: known[place])
    best = {place for place, mean in known.items() if mean == known[top]}
    differs = {place: _differs(rivals[place].row, rivals[top].row, metric, table.at) for place in known.keys() - best}
    return {place: replace(cell, best=place in best, is_worse=differs.get(place)) for place, cell in rivals.items()}


def _differs(one: Row, other: Row, metric: str, at: At) -> Verdict:
    """Test for a difference by a paired t-test over the seeds that both rows have."""
    values, others = (
        {run.seed: value_of(run, metric, at) for run in row.runs if run.is_usable} for row in (one, other)
    )
    pairs = [(value, others.get(seed)) for seed, value in values.items()]
    differences = np.array([first - second for first, second in pairs if first is not None and second is not None])
    if len(differences) < 2:
        return Verdict("untested", "fewer than two seeds are shared")
    if not differences.std():
        return Verdict("holds" if differences.any() else "fails")
    from scipy.special import stdtr

    t = differences.mean() / (differences.std(ddof=1) / np.sqrt(len(differences)))
    return Verdict("holds" if 2 * stdtr(len(differences) - 1, -abs(t)) < SIGNIFICANCE else "fails")
