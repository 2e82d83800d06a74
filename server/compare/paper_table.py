"""Writes a table of runs for a paper: a LaTeX float with a caption, marks of significance and footnotes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from fedgen.basics.verdict import Verdict
from fedgen.files.keys import get
from fedgen.server.compare.caveats import Footnotes, caveats_of, describe_rounds
from fedgen.server.compare.formats import cell, latex
from fedgen.server.compare.labels import without_hashes
from fedgen.server.compare.notes import auto_rule_notes, automatic_value_notes, direction_notes, selection_privacy_notes
from fedgen.server.compare.run_warnings import describe_warnings
from fedgen.server.compare.runs import Run
from fedgen.server.compare.scales import NO_SIDES, Axis, Scale, Sides, leading, scales, sort_rows
from fedgen.server.compare.table import SPREADS, At, Row, RunTable, value_of, with_client_columns
from fedgen.server.compare.weaknesses import describe_scoring, share_initial_weights
from fedgen.server.words import format_count, join_words, members_of, metric_label, printable, upper_first
from fedgen.settings.choice import name_of
from fedgen.settings.display_names import part_in_words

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

    @property
    def is_complete(self) -> bool:
        """Whether all its runs have a value. The mean of the surviving seeds would flatter a method."""
        estimate = self.row.estimates.get(self.metric)
        return estimate is not None and len(estimate.values) == len(self.row.runs)

    def caveats(self, table: RunTable) -> tuple[str, ...]:
        caveats = caveats_of(self.row.runs, [self.metric])
        if len(self.row.runs) < _count_seeds(table):
            return (f"only {format_count(len(self.row.runs), 'seed')}", *caveats)
        return caveats

    def latex(self, table: RunTable, footnotes: Footnotes) -> str:
        text = latex(self.text(table))
        if self.best:
            text = rf"\textbf{{{text}}}"
        elif self.ties_with_best:
            text += r"$^\dagger$"
        return text + superscript(footnotes.marks(self.caveats(table)))


def _count_seeds(table: RunTable) -> int:
    return max(len(row.runs) for row in table.rows)


def superscript(marks: str) -> str:
    return rf"\textsuperscript{{{marks}}}" if marks else ""


def footnote_lines(notes: Sequence[str]) -> list[str]:
    """Return the paragraph that follows a `tabular` inside its float, if there are footnotes."""
    sentences = [latex(note) for note in notes]
    return [r"\par\smallskip", r"\parbox{\linewidth}{\footnotesize\raggedright", *sentences, "}"] if sentences else []


def as_paper_table(table: RunTable, axes: Sequence[Axis] = (), sides: Sides = NO_SIDES) -> str:
    """Write a booktabs `table`, or `table*` if it is wide. With one setting or several metrics, columns are metrics."""
    varying = leading(table, table.metrics[0], axes, sides) if table.metrics else scales(table, axes)
    varying = [replace(scale, words=scale.uncut_words) for scale in varying]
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
    """Return the worst cell of each row that has a value for every seed and column, if there are several columns."""
    rows: dict[CellPlace, list[PaperCell]] = {}
    for place, entry in cells.items():
        rows.setdefault(place._replace(head=WORST), []).append(entry)
    heads = {place.head for place in cells}
    return {
        place: (max if lower else min)(entries, key=lambda entry: entry.row.estimates[entry.metric].mean)
        for place, entries in rows.items()
        if len(entries) == len(heads) > 1 and all(entry.is_complete for entry in entries)
    }


def _lines(
    table: RunTable, cells: Mapping[CellPlace, PaperCell], caption: str, corner: str, across: Scale | None
) -> Iterator[str]:
    """Yield the LaTeX lines. `across` is None if the columns are metrics. Warnings and remarks become comments."""
    heads = list(dict.fromkeys(place.head for place in cells))
    footnotes = Footnotes([each.caveats(table) for each in cells.values()])
    groups: dict[str, dict[str, None]] = {}
    for place in cells:
        groups.setdefault(place.group, {})[place.name] = None
    remarks = table.choice.sentences[1:] if table.choice else ()
    for remark in (*remarks, *(f"Warning: {warning}" for warning in describe_warnings(table.runs))):
        yield f"% {printable(remark)}"
    environment = "table*" if _width(table, cells, corner, heads) > COLUMN else "table"
    yield rf"\begin{{{environment}}}[t]"
    yield r"\centering"
    yield rf"\caption{{{caption}}}"
    yield r"\label{tab:comparison}"
    yield r"\smallskip"
    if environment == "table*":
        yield r"\providecommand{\resizebox}[3]{#3}% With graphicx, a table that is too wide shrinks."
        yield r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%"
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
            yield (
                " & ".join([latex(name), *("-" if cell is None else cell.latex(table, footnotes) for cell in line)])
                + r" \\"
            )
    yield r"\bottomrule"
    yield r"\end{tabular}}" if environment == "table*" else r"\end{tabular}"
    yield from footnote_lines([*footnotes.sentences(), *auto_rule_notes(table)])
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
    seeds = _count_seeds(table)
    if seeds > 1:
        what += f", mean and {SPREADS[table.spread]} over {format_count(seeds, 'seed')}"
    parts = [f"{upper_first(what)}.", *describe_scoring(table.runs, table.metrics), *_describe_setup(table)]
    parts += [table.choice.sentences[0], *table.choice.weaknesses] if table.choice else []
    parts += [*automatic_value_notes(table), *selection_privacy_notes(table), *direction_notes(table)]
    if any(share_initial_weights(row.runs) for row in table.rows):
        parts.append("Seeds share their initial weights, so the spread may be too small.")
    if table.target:
        parts.append(f"The target is {table.target}; a dash means that a run missed it.")
    if any(each.best for each in cells):
        parts.append(f"The best values{f' for each {join_words(conditions)}' if conditions else ''} are bold.")
    if any(each.metric in each.row.estimates and not each.is_complete for each in cells):
        parts.append("A value with missing seeds is the mean of the others, and is not ranked.")
    text = latex(" ".join(parts))
    if any(each.ties_with_best for each in cells):
        text += rf" $^\dagger$: no significant difference to the best, by a paired $t$-test ($p \geq {SIGNIFICANCE}$)."
    if any(each.is_worse is not None and each.is_worse.untested for each in cells):
        text += " Significance could not be tested where fewer than two seeds are shared."
    return text


def _describe_setup(table: RunTable) -> list[str]:
    """Return a sentence on the data set, model, clients, attackers and rounds, as far as the runs share them."""
    has_app = any(
        name_of(get(run.config, "data.dataset")) == "app" for run in table.runs
    )  # with its own data and rounds
    words = []
    for key, noun in (("data.dataset", "data set"), ("model", "model")):
        name = _shared_value(table, key)
        if name is not None and not has_app:
            display_name = without_hashes(part_in_words(key, str(name)))
            words.append(f"custom {noun}" if display_name in ("data", "model") else f"{noun} {display_name}")
    clients = _shared_value(table, "data.clients")
    if clients is not None:
        words.append(format_count(clients, members_of(get(table.runs[0].config, "federation.mode"))[:-1]))
    attackers = sorted({_count_attackers(run) for run in table.runs} - {0})
    if attackers:
        words.append(" or ".join([*map(str, attackers[:-1]), format_count(attackers[-1], "attacker")]))
    rounds = _shared_value(table, "federation.rounds")
    if any(run.ended_early for run in table.runs):
        words.append(describe_rounds([run for run in table.runs if run.is_usable]))
    elif rounds is not None and not has_app:
        words.append(format_count(rounds, "round"))
    return [f"{upper_first(', '.join(words))}."] if words else []


def _shared_value(table: RunTable, key: str) -> Any:
    """Return a number, or the name of a component, if all runs have the same one; otherwise None."""
    values = {get(run.config, f"{key}.name") or get(run.config, key) for run in table.runs}
    return values.pop() if len(values) == 1 else None


def _count_attackers(run: Run) -> int:
    attackers = get(run.config, "byzantine.clients") or 0
    return len(set(attackers)) if isinstance(attackers, list | tuple) else int(attackers)


def _mark_best(rivals: Mapping[CellPlace, PaperCell], table: RunTable) -> dict[CellPlace, PaperCell]:
    """Mark the best of competing cells, and test whether each other one differs from it significantly."""
    known = {place: cell.row.estimates[cell.metric].mean for place, cell in rivals.items() if cell.is_complete}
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
