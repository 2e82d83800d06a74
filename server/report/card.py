"""A run as a small card of HTML, for notebooks: its state, the curve of its leading metric, its folder."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.evaluation.units import Units
from fedgen.files.shared.outages import exists, unavailable_as_setting_error
from fedgen.server.early_stopping import Points
from fedgen.server.formatting import (
    STATE_MARKS,
    after_rounds,
    beside_baseline,
    format_count,
    format_metric,
    human_metric,
    human_seconds,
    is_share,
    leading_metric,
    measures,
    metric_label,
    without_warnings,
)
from fedgen.server.store.file_names import ENVIRONMENT, REPORT, RESOLVED, RESULT, STUDY
from fedgen.server.store.per_client.client_values import by_client
from fedgen.server.store.run_folder import resume_command
from fedgen.server.store.stored_run import StoredRun, points_of
from fedgen.tracking.as_fractions import result_with_fractions
from fedgen.tracking.record import RoundRecord, final_metrics, parse_metrics
from fedgen.tracking.result import Best, Result, RunReader

if TYPE_CHECKING:
    from fedgen.server.drawing.curves import Series

MIDDLE = {
    "ink": "currentColor", "muted": "currentColor", "grid": "#8884", "edge": "#8888",
    "blue": "#2f86c9", "orange": "#c87f0a", "red": "#d9622b", "green": "#169c77", "purple": "#b0609b",
    "grey": "#8a919b",
}  # fmt: skip
"""Colours that are readable on light and dark pages, as a card does not know which one it is on."""


FRAME = "max-width: 27em; margin: .3em 0; padding: .6em .9em; border: 1px solid #8886; border-radius: .5em"
SCROLLED = "max-height: 20em; overflow: auto; margin: .4em 0"
TABLE = "margin: 0; border-collapse: collapse; border: 0; font-size: .9em"
WARNING = "margin: .3em 0; padding-left: .5em; border-left: 3px solid var(--orange); overflow-wrap: anywhere"
CELL = "text-align: left; padding: .15em 1.2em .15em 0; border: 0; white-space: nowrap; background: none"


@dataclass(frozen=True)
class Card:
    """A notebook card: a state of `STATE_MARKS`, an SVG `figure`, a `table` with its header, and a (text, address)
    link.
    """

    state: str
    title: str
    figure: str = ""
    caption: str = ""
    table: Sequence[Sequence[str]] = ()
    lines: Sequence[str] = ()
    link: tuple[str, str] | None = None
    warnings: Sequence[str] = ()

    def html(self) -> str:
        """The card; all its texts are escaped."""
        from fedgen.server.drawing.canvas import COLOURS, inline

        colours = "; ".join(f"--{role}: {colour}" for role, colour in (COLOURS | MIDDLE).items())
        head = f"<div><strong>{STATE_MARKS[self.state]} {escape(self.state)}</strong> {escape(self.title)}</div>"
        head += "".join(f'<div style="{WARNING}">Warning: {escape(each)}.</div>' for each in self.warnings)
        lines = "".join(
            f'<div style="opacity: .75; overflow-wrap: anywhere">{escape(line)}</div>' for line in self.lines if line
        )
        link = ""
        if self.link is not None:
            text, address = map(escape, self.link)
            link = f'<div><a href="{address}" style="color: var(--blue)">{text}</a></div>'
        figure = inline(self.figure, self.caption) if self.figure else ""
        return f'<div style="{FRAME}; {colours}">{head}{figure}{self._table()}{lines}{link}</div>'

    def _table(self) -> str:
        """Render the table with a style for each cell, as notebooks have their own for tables."""
        rows = []
        for number, row in enumerate(self.table):
            style = CELL if number else f"{CELL}; opacity: .75"
            rows.append("".join(f'<td style="{style}">{escape(cell)}</td>' for cell in row))
        body = "".join(f"<tr>{row}</tr>" for row in rows)
        return f'<div style="{SCROLLED}"><table style="{TABLE}">{body}</table></div>' if rows else ""


def _measured_on(name: str) -> str:
    metric = MetricName.of(name)
    if metric.of_clients:
        return "on the clients' local test sets"
    return "on the training batches" if metric.split == "train" else f"on the {metric.split} set"


def card_of(result: Result) -> Card:
    result = result_with_fractions(result, Units.recorded_in(StoredRun(result.folder).contents(ENVIRONMENT)))
    metrics = measures(result.metrics)
    name = leading_metric(metrics, result.leading)
    leading = "" if name is None else format_metric(name, metrics[name])
    title = [leading, format_count(result.rounds, "round"), human_seconds(result.seconds)]
    best = result.best
    beside = beside_baseline(name or "", result.baseline, metrics, result.initial_metrics)
    beside = ", ".join(filter(None, [name and _measured_on(name), beside]))
    lines = [beside, without_warnings(result.message, result.warnings), str(result.folder)]
    if best is not None and name in best.metrics:
        lines = [f"best {after_rounds(best.round + 1)}: {human_metric(name, measures(best.metrics)[name])}", *lines]
    return Card(
        state=result.state,
        title=" · ".join(filter(None, title)),
        figure=curves_of(name, points_of((record.round, record.metrics) for record in result.records)),
        caption="" if name is None else f"{in_words(name)} by round",
        lines=lines,
        warnings=result.warnings,
        link=None if result.report is None else ("report", str(result.report)),
    )


def curves_of(name: str | None, points: Mapping[str, Points]) -> str:
    """A metric by round on test, validation and training samples, as SVG; empty while no line has a second point."""
    from fedgen.server.drawing.curves import by_round

    if name is None:
        return ""
    base = MetricName.of(name).base
    series: dict[str, Series] = {}
    for text, history in points.items():
        metric = MetricName.of(text)
        if metric.base == base:
            series[metric.split] = [round for round, _ in history], [value for _, value in history]
    if all(len(rounds) < 2 for rounds, _ in series.values()):
        return ""
    return by_round(series, metric_label(base), percent=is_share(name)).svg()


class FolderReader(RunReader):
    """Reads results from run folders, and imports the drawing modules lazily."""

    @unavailable_as_setting_error()
    def by_client(self, folder: Path, name: str) -> NDArray[np.float64]:
        return by_client(StoredRun(folder, strict=True), name)

    @unavailable_as_setting_error()
    def result(self, folder: Path) -> Result:
        if not exists(folder / RESOLVED):
            study = exists(folder / STUDY)
            instead = "a study: open it with Study.open" if study else "no run; `fedgen runs` lists those of a folder"
            raise SettingError(f"{folder} holds {instead}")

        # The logs give the rounds, and result.json the end. A run that has not ended gets a substitute for the latter.
        run = StoredRun(folder, strict=True)
        records = run.records
        ended = run.result if exists(folder / RESULT) else _so_far(folder, records)
        try:
            metrics = final_metrics(records)
            if records and not records[-1].evaluated:  # only the result has the evaluation after an interruption
                metrics = parse_metrics(ended.get("metrics")) or metrics
            return Result(
                leading=StoredRun(folder).leading,
                folder=folder,
                state=ended["state"],
                rounds=ended["rounds"],
                metrics=metrics,
                sha256=ended["sha256"],
                client_sha256=ended["client_sha256"],
                seconds=ended["seconds"],
                message=ended["message"],
                auto_rule=run.auto_rule,
                warnings=run.warnings,
                classes=tuple(ended.get("classes", ())),
                best=_best(ended["best"], records),
                records=records,
                privacy=run.privacy or None,
                report=folder / REPORT if (folder / REPORT).exists() else None,
                baseline=ended.get("baseline"),
                saved_metrics=parse_metrics(ended.get("saved_metrics")),
                saved_peer=ended.get("saved_peer"),
                initial_metrics=parse_metrics(ended.get("initial_metrics")),
            )
        except (KeyError, TypeError, ValueError) as error:
            raise SettingError(f"{folder / RESULT} is damaged ({type(error).__name__}: {error})") from error

    @unavailable_as_setting_error()
    def pictures(self, folder: Path) -> Mapping[str, bytes]:
        from fedgen.server.drawing.chart import as_png
        from fedgen.server.report.figures import draw
        from fedgen.server.report.run_record import RunFolder

        pictures = draw(RunFolder.read(folder))
        return {name: as_png(figure.canvas) for name, figure in pictures.items() if figure.canvas}

    def card(self, result: Result) -> str:
        return card_of(result).html()


def _so_far(folder: Path, records: Sequence[RoundRecord]) -> dict[str, Any]:
    """Build a substitute for result.json, which a run writes only when it ends."""
    command = resume_command(folder)
    return {
        "state": "stopped",
        "rounds": max([record.round + 1 for record in records], default=0),
        "sha256": "",
        "client_sha256": None,
        "seconds": sum(sum(record.seconds.values()) for record in records),
        "message": f"it has not ended; if nothing runs, `{command}` continues this run",
        "best": None,
    }


def _best(stored: Mapping[str, Any] | None, records: Sequence[RoundRecord]) -> Best | None:
    if stored is None:
        return None
    metrics = next((record.metrics for record in records if record.round == stored["round"]), {})
    saved_metrics = parse_metrics(stored.get("saved_metrics"))
    return Best(stored["round"], stored["by"], dict(metrics), saved_metrics, stored.get("saved_peer"))
