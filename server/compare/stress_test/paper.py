"""The results of a stress test for a paper: its matrix in LaTeX, and a figure with one panel per attack."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from fedgen.evaluation.metric_names import ATTACK_PREFIXES, SUCCESS_METRICS, MetricName, Split
from fedgen.files.atomic import write_text, writing
from fedgen.server.compare.caveats import Footnotes
from fedgen.server.compare.latex_helpers import (
    LETTER,
    column_width,
    latex,
    latex_row,
    multicolumn,
    note_rows,
    superscript,
    table_float,
)
from fedgen.server.compare.own_files import PAPER_TABLE
from fedgen.server.compare.plots.figures import curve_lines, lines_per_figure
from fedgen.server.compare.plots.metric_curves import curve_of
from fedgen.server.compare.runs import Run
from fedgen.server.compare.stress_test.criteria import NO_ATTACK
from fedgen.server.compare.stress_test.result import Cell, Matrix, StressResult
from fedgen.server.compare.table import SPREADS
from fedgen.server.drawing.chart import COLUMN_POINTS, PAGE_POINTS, Chart, as_pdf
from fedgen.server.drawing.panels import Panels, curve_panels
from fedgen.server.formatting import is_share, leading_metric, metric_label, printable
from fedgen.server.store.file_names import FIGURES

Runs = Mapping[tuple[str, str], Sequence[Run]]
"""The runs of all seeds for each (column of the matrix, attack)."""


def success_metric(runs: Sequence[Run], split: Split) -> str:
    """Return the name of the metric that has the success rate of these runs' attack, on their own models if any."""
    of_global_model = [MetricName(name, split) for name in (*SUCCESS_METRICS, *_rates_of_any_task(runs))]
    names = [*(str(name.over("client")) for name in of_global_model), *map(str, of_global_model)]
    return next((name for name in names if any(name in run.metrics for run in runs)), str(of_global_model[0]))


def _rates_of_any_task(runs: Sequence[Run]) -> list[str]:
    """Name the leading metric on poisoned samples, if it can stand for a success rate: it rises from 0 to 1."""
    rates = []
    for run in runs:
        measure = MetricName.of(leading_metric(run.metrics, run.leading) or "loss").measure
        if run.directions.get(measure) is False and 0 <= run.metrics.get(measure, 0) <= 1:
            rates += [prefix + measure for prefix in ATTACK_PREFIXES]
    return rates


def write_for_paper(result: StressResult, runs: Runs) -> None:
    """Write the LaTeX tables and the figures, in place of the study's, which do not separate rules from attacks."""
    matrix = result.matrix
    notes = [*_sentences(result), *_footnotes(matrix).sentences()]
    write_text(result.folder / "table.tex", _file_text(_tabular(matrix, notes)))
    comments = [f"% Warning: {printable(warning)}" for warning in result.warnings]
    write_text(result.folder / PAPER_TABLE, _file_text([*comments, *_float(result)]))
    split = MetricName.of(result.metric).split
    attacks = [*result.attacks, NO_ATTACK]
    successes = {}
    for attack in result.attacks:
        if any(scores[attack].backdoor_rates for scores in result.scores.values()):
            successes[attack] = success_metric([run for rule in matrix.columns for run in runs[rule, attack]], split)
    folder = result.folder / FIGURES
    figure = _figure(metric_label(result.metric), dict.fromkeys(attacks, result.metric), matrix.columns, runs)
    _write_figure(folder, result.metric, figure)
    _write_figure(folder, "success", _figure("success of the attack (%)", successes, matrix.columns, runs))


def _file_text(lines: Sequence[str]) -> str:
    return "\n".join([r"% Needs \usepackage{booktabs,graphicx}.", *lines, ""])


def _float(result: StressResult) -> list[str]:
    """Return a `table`, or a `table*` if it is wider than a column, with the conditions and notes as its caption."""
    matrix = result.matrix
    width = _width(matrix)
    body = _tabular(matrix)
    if width > PAGE_POINTS:
        body = [r"\resizebox{\linewidth}{!}{%", *body, "}"]
    caption = latex(" ".join(_sentences(result)))
    return table_float(body, caption, "stress", _footnotes(matrix).sentences(), is_wide=width > COLUMN_POINTS)


def _tabular(matrix: Matrix, notes: Sequence[str] = ()) -> list[str]:
    span = len(matrix.heads)  # of each rule
    cell_count = span * len(matrix.columns)
    rules = [multicolumn(span, "c" if span > 1 else "r", latex(rule)) for rule in matrix.columns]
    footnotes = _footnotes(matrix)
    worst, *others = [latex_row([latex(name), *(_cell(cell, footnotes) for cell in row)]) for name, row in matrix.rows]
    return [
        rf"\begin{{tabular}}{{l{'r' * cell_count}}}",
        r"\toprule",
        latex_row(["", *rules]),
        " ".join(rf"\cmidrule(lr){{{first}-{first + span - 1}}}" for first in range(2, cell_count + 2, span)),
        latex_row(["attack", *map(latex, matrix.heads * len(matrix.columns))]),
        r"\midrule",
        worst,
        r"\midrule",
        *others,
        r"\bottomrule",
        *note_rows(notes, cell_count + 1, letters=int(_width(matrix) / LETTER)),
        r"\end{tabular}",
    ]


def _width(matrix: Matrix) -> float:
    """Estimate the width of the table in points."""
    cell_width = column_width([*matrix.heads, *(cell.text for _, cells in matrix.rows for cell in cells)])
    rule_widths = [max(len(matrix.heads) * cell_width, column_width([rule])) for rule in matrix.columns]
    return column_width(name for name, _ in matrix.rows) + sum(rule_widths)


def _sentences(result: StressResult) -> list[str]:
    has_spread = any("±" in cell.text for _, cells in result.matrix.rows for cell in cells)
    spread = ["Cells show the mean and the standard deviation over the seeds."] if has_spread else []
    return [result.conditions, *spread, *result.matrix.notes]


def _footnotes(matrix: Matrix) -> Footnotes:
    return Footnotes([cell.caveats for _, cells in matrix.rows for cell in cells if cell.text])


def _cell(cell: Cell, footnotes: Footnotes) -> str:
    """Format a cell. Its mark takes no width, so that the numbers stay aligned."""
    text = latex(cell.text) + superscript(footnotes.marks(cell.caveats))
    return text + (rf"\rlap{{\,{cell.mark}}}" if cell.mark else "")


def _figure(label: str, metrics: Mapping[str, str], columns: Sequence[str], runs: Runs) -> Chart:
    """Draw the metric of each attack in a panel, with a line per rule. More rules than colours take further grids."""
    size = lines_per_figure(len(columns))
    grids: list[Panels] = []
    for first in range(0, len(columns), size):
        panels = {}
        for attack, metric in metrics.items():
            series = {rule: curve_of(runs.get((rule, attack), ()), metric) for rule in columns[first : first + size]}
            panels["no attack" if attack == NO_ATTACK else attack] = curve_lines(metric, series, "deviation", "rounds")
        grids += [panels] if any(panels.values()) else []
    same_scale = all(map(is_share, metrics.values()))  # a diverging loss would flatten all other panels
    canvas = curve_panels(grids, label, SPREADS["deviation"], same_scale) if grids else None
    return Chart("stress", f"{label} by round and attack", canvas)


def _write_figure(folder: Path, name: str, chart: Chart) -> None:
    """Write a figure as SVG and PDF, if it has curves, in place of the earlier ones of that name."""
    with writing(folder):
        for earlier in folder.glob(f"{name}-curves-*"):
            earlier.unlink()
        if chart.canvas is not None:
            folder.mkdir(exist_ok=True)
            (folder / f"{name}-curves-1.pdf").write_bytes(as_pdf(chart.canvas))
            write_text(folder / f"{name}-curves-1.svg", chart.standalone)
