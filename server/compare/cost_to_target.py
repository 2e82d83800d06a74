"""Adds to a table the costs, such as rounds or bytes, that its runs needed to reach a target."""

from collections.abc import Sequence
from dataclasses import replace

from fedgen.errors import SettingError
from fedgen.server.compare.runs import Run, averaged_runs
from fedgen.server.compare.table import Row, RunTable, estimate
from fedgen.server.store.costs import COSTS, check_costs, target_words


def with_cost_columns(table: RunTable, against: Sequence[str] = (), target: float | None = None) -> RunTable:
    """Add the cost axes and a column for each cost of reaching `target`, a value of the first metric.

    A row has a cost only if all its runs reached the target, because a mean over the successful runs would be too low.
    """
    if not against and target is None:
        return table
    if not table.metrics:
        raise SettingError("--against and --target need a metric, and no run has one yet")
    metric = table.metrics[0]
    check_costs(against, [run.costs for run in table.runs], metric, target)
    table = replace(table, against=tuple(dict.fromkeys(against)))
    if target is None:
        return table
    lower = table.lower_is_better(metric)
    known = [cost for cost in COSTS if any(cost in run.costs.totals for run in table.runs)]
    columns = {cost: COSTS[cost][1] for cost in against or known}

    def add_costs(run: Run) -> Run:
        spent = run.costs.to_reach(target, run.points.get(metric, []), lower)
        metrics = {name: spent[cost] for cost, name in columns.items() if cost in spent}
        directions = {**run.directions, **dict.fromkeys(columns.values(), True)}
        return replace(run, metrics={**run.metrics, **metrics}, directions=directions)

    def extend_row(row: Row) -> Row:
        runs = tuple(map(add_costs, row.runs))
        usable = averaged_runs(runs)
        estimates = {
            name: estimate([run.metrics[name] for run in usable], table.spread)
            for name in columns.values()
            if usable and all(name in run.metrics for run in usable)
        }
        missed = sum(not run.costs.to_reach(target, run.points.get(metric, []), lower) for run in usable)
        return replace(row, runs=runs, estimates={**row.estimates, **estimates}, missed=missed)

    rows, metrics = tuple(map(extend_row, table.rows)), (*table.metrics, *columns.values())
    return replace(table, rows=rows, metrics=metrics, target=target_words(metric, target, lower))
