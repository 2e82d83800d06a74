"""A metric by round, over runs that differ in nothing but their seed."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from fedgen.server.compare.labels import named_value
from fedgen.server.compare.runs import Run, averaged_runs, heads_in


@dataclass(frozen=True)
class MetricCurve:
    """A metric's values[seeds, r] in the rounds[r] that all runs have, with the mean costs {cost: [r]} after them."""

    settings: Mapping[str, object]
    rounds: NDArray[np.int64]
    values: NDArray[np.float64]
    label: str = ""
    costs: Mapping[str, NDArray[np.float64]] = field(default_factory=dict)

    @property
    def mean(self) -> NDArray[np.float64]:
        """The mean [r] over the seeds."""
        return np.asarray(self.values.mean(0))

    @property
    def deviation(self) -> NDArray[np.float64]:
        """The standard deviation [r] over the seeds, which is 0 for a single run."""
        return self.values.std(0, ddof=1) if len(self.values) > 1 else np.zeros(len(self.rounds))


def curve_of(runs: Sequence[Run], metric: str) -> MetricCurve | None:
    """Build the curve of runs with equal settings, or None. Running ones are left out once one has ended."""
    included = averaged_runs(runs)
    if not any(run.is_usable for run in runs):
        included = [run for run in runs if run.state in ("running", "killed")]
    curves = [dict(run.points.get(metric, [])) for run in included]
    rounds = [at for at in curves[0] if all(at in curve for curve in curves)] if curves else []
    if not rounds:
        return None
    values = np.array([[curve[at] for at in rounds] for curve in curves], np.float64)
    heads = heads_in(runs)
    words = ", ".join(named_value(heads[key], name) for key, name in runs[0].names.items())
    known = [cost for cost in included[0].costs.totals if all(cost in run.costs.totals for run in included)]
    costs = {cost: np.mean([run.costs.after(cost, rounds) for run in included], axis=0) for cost in known}
    return MetricCurve(runs[0].settings, np.array(rounds, np.int64), values, words, costs)
