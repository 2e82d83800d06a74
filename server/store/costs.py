"""The cumulative costs of a run after each round, and the costs of reaching a target."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.server.early_stopping import Points
from fedgen.server.formatting import human_metric, is_share, metric_words
from fedgen.tracking.record import RoundRecord

COSTS = {
    "rounds": ("rounds", "rounds_to_target"),
    "updates": ("client updates", "updates_to_target"),
    "upload": ("upload (MB)", "upload_MB_to_target"),
    "bytes": ("total traffic (MB)", "total_MB_to_target"),
    "time": ("simulated time (s)", "simulated_seconds_to_target"),
}
"""The value of --against -> the name of its axis, and of its column beside a target."""

IN_BYTES = ("upload", "bytes")
"""The costs whose axes are logarithmic."""


@dataclass(frozen=True)
class Costs:
    """The totals {cost: [r]} after each of the ascending rounds[r], including the setup phase.

    Updates include those that were late, lost or rejected. In gossip, a message counts once in the total traffic.
    `notable` lists the costs that figures show unasked: traffic with compression, and time if there is a clock.
    """

    rounds: Sequence[int] = ()
    totals: Mapping[str, NDArray[np.float64]] = field(default_factory=dict, compare=False)
    notable: tuple[str, ...] = ()

    @classmethod
    def of(cls, records: Sequence[RoundRecord], config: Mapping[str, object]) -> Costs:
        gossip = get(config, "federation.mode") == "gossip"
        rounds = [record.round for record in records]
        up, down = np.array([(each.bytes.up, each.bytes.down) for each in records], np.float64).reshape(-1, 2).T / 1e6
        totals = {
            "rounds": np.array(rounds, np.float64).clip(min=-1) + 1,
            "updates": np.cumsum([sum(vars(record.clients).values()) for record in records], dtype=np.float64),
            "upload": up.cumsum(),
            "bytes": (up if gossip else up + down).cumsum(),
        }
        notable: tuple[str, ...] = IN_BYTES if get(config, "training.compression.name", "none") != "none" else ()
        if records and all(record.simulated_s is not None for record in records):
            totals["time"] = np.array([record.simulated_s for record in records], np.float64)
            notable += ("time",)
        return cls(rounds, totals, notable)

    def after(self, cost: str, rounds: ArrayLike) -> NDArray[np.float64]:
        return self.totals[cost].take(np.searchsorted(self.rounds, rounds))

    def to_reach(self, target: float, points: Points, lower: bool) -> dict[str, float]:
        """Return the totals after the first evaluation that reached the target; nothing if none did."""
        first = next((round for round, value in points if (value <= target if lower else value >= target)), None)
        return {} if first is None else {cost: float(self.after(cost, first)) for cost in self.totals}


def check_costs(against: Sequence[str], runs: Sequence[Costs], metric: str, target: float | None) -> None:
    """Raise SettingError if no run has a clock although time is asked for, or if the target is impossible."""
    if "time" in against and not any("time" in costs.totals for costs in runs):
        raise SettingError("--against time: no run has simulated time; set virtual_time.step_s, or choose another cost")
    if target is not None and not (0 <= target <= 1 if is_share(metric) else isfinite(target)):
        expected = "a fraction from 0 to 1, such as 0.9" if is_share(metric) else "a finite number"
        raise SettingError(f"--target {target:g}: expected {expected}, as the metric is {metric_words(metric)}")


def target_words(metric: str, target: float, lower: bool) -> str:
    """Describe a target, such as "test accuracy of at least 90.00 %"."""
    return f"{metric_words(metric)} of at {'most' if lower else 'least'} {human_metric(metric, target)}"
