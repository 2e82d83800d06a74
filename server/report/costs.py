"""The metrics of a report against bytes or simulated time, and the cost of reaching a target."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from fedgen.errors import SettingError, suggest
from fedgen.evaluation.metric_names import in_words, meant_by
from fedgen.server.drawing.chart import Chart
from fedgen.server.drawing.curves import CurveLine, curves
from fedgen.server.formatting import (
    human_bytes,
    human_count,
    human_seconds,
    is_share,
    leading_metric,
    metric_label,
    upper_first,
)
from fedgen.server.report.run_record import RunFolder
from fedgen.server.store.costs import COSTS, IN_BYTES, check_costs, target_words
from fedgen.server.store.stored_run import direction_of


@dataclass(frozen=True)
class CostOptions:
    """The metrics (default: the leading one), costs (default: the notable ones) and target of a report."""

    metrics: Sequence[str] = ()
    against: Sequence[str] = ()
    target: float | None = None

    def metrics_of(self, run: RunFolder) -> list[str]:
        """Resolve the metric names. Raises SettingError if the options do not fit the run."""
        names = [meant_by(name, run.points) for name in self.metrics] or [
            *filter(None, [leading_metric(run.points, run.leading)])
        ]
        for name in names:
            if name not in run.points:
                raise SettingError(f"--metric {name}: the run has no such metric; {suggest(name, run.points)}")
        if names:
            check_costs(self.against, [run.costs], names[0], self.target)
        return names


def cost_figures(run: RunFolder, options: CostOptions) -> Iterator[Chart]:
    """Yield a curve for each metric and each cost other than rounds, which every report has."""
    for metric in options.metrics_of(run):
        rounds, values = run.histories[metric]
        shown = [100 * value for value in values] if is_share(metric) else values
        for cost in dict.fromkeys(options.against or run.costs.notable):
            if cost != "rounds" and len(rounds) > 1:
                line, axis = CurveLine(run.costs.after(cost, rounds), shown, "blue"), COSTS[cost][0]
                canvas = curves([line], metric_label(metric), x_label=axis, log_x=cost in IN_BYTES)
                name = f"metric-{re.sub(r'[^a-z0-9]+', '-', metric.lower())[:40]}-by-{cost}"
                yield Chart(name, f"{upper_first(in_words(metric))} by {axis}", canvas, about_metric=True)


def target_table(run: RunFolder, options: CostOptions) -> tuple[str, list[tuple[str, str]]]:
    """Return a sentence on the target, and (cost, amount) for reaching it; nothing without a target."""
    if options.target is None or not (metrics := options.metrics_of(run)):
        return "", []
    lower = bool(direction_of(metrics[0], run.directions))
    spent = run.costs.to_reach(options.target, run.points[metrics[0]], lower)
    rows = []
    for cost, amount in spent.items():
        format = human_seconds if cost == "time" else human_count
        text = human_bytes(1e6 * amount) if cost in IN_BYTES else format(amount)
        rows.append((COSTS[cost][0].partition(" (")[0], text))
    words = target_words(metrics[0], options.target, lower)
    return f"The target, {words}, was {'first reached after:' if spent else 'not reached.'}", rows
