"""The times at which simulated clients are online. They repeat with a period, such as a day."""

from dataclasses import dataclass

import numpy as np
import torch

from fedgen.basics.arrays import Array
from fedgen.errors import SettingError
from fedgen.streams import Streams

DAY_S = 86_400.0


@dataclass(frozen=True)
class Windows:
    """The m disjoint windows start <= t < end within a period, in which the clients owner[m] are online.

    If a client stays online into the next period, its `end` exceeds `period_s`. It is infinite for a client that is
    always online.
    """

    owner: Array
    start: Array
    end: Array
    period_s: float

    @classmethod
    def of(cls, windows: Array, period_s: float) -> Windows:
        """Join those of the windows float64[m, 3] of (client, from, until) that touch or overlap."""
        by_client_and_start = np.lexsort((windows[:, 1], windows[:, 0]))
        owner, start, end = windows[by_client_and_start].T
        # The offset puts each client on a stretch of its own on one time line, so that one pass joins the windows.
        offset = 2 * period_s * owner
        latest_end = np.maximum.accumulate(end + offset)
        follows_gap = (start + offset)[1:] > latest_end[:-1]
        first_of_group = np.flatnonzero(np.concatenate([[True], follows_gap]))
        owner = owner[first_of_group].astype(np.int64)
        start = start[first_of_group]
        end = np.maximum.reduceat(end, first_of_group)

        # A window that reaches the end of the period continues in its client's window that starts at 0.
        starts_period = start == 0
        ends_period = end >= period_s
        continuation_s = np.zeros(owner.max() + 1)
        continuation_s[owner[starts_period]] = np.where(ends_period, np.inf, end)[starts_period]
        end = np.where(ends_period, period_s + continuation_s[owner], end)
        return cls(owner=owner, start=start, end=end, period_s=period_s)

    def measure_remaining_s(self, now: float, clients: int) -> Array:
        """Return for how much longer each client is online, float64[clients]; 0 if it is offline."""
        time = now % self.period_s
        is_open = (self.start <= time) & (time < self.end)
        remaining_s = np.zeros(clients)
        remaining_s[self.owner[is_open]] = self.end[is_open] - time
        return remaining_s

    def measure_wait_s(self, now: float, wanted: Array, count: int) -> float:
        """Return how long it takes until `count` of the clients wanted bool[N] are online, or else the most of them."""
        online_now = np.count_nonzero(wanted & (self.measure_remaining_s(now, len(wanted)) > 0))
        if online_now >= count:
            return 0.0
        is_wanted = wanted[self.owner]
        openings = self._measure_time_until(self.start[is_wanted], now)
        closings = self._measure_time_until(self.end[is_wanted], now)
        # The number of online clients can only rise when a window opens.
        waits = openings + 1e-9 * self.period_s  # rounding must not leave the clock before a window
        online_after = online_now + openings.searchsorted(waits) - closings.searchsorted(waits)
        waits = np.concatenate([[0], waits])
        online = np.concatenate([[online_now], online_after])
        return float(waits[online.clip(max=count).argmax()])

    def _measure_time_until(self, times: Array, now: float) -> Array:
        """Return the positive seconds from now until these times of the period next occur, in ascending order."""
        seconds = np.sort((times.clip(max=self.period_s) - now) % self.period_s)
        upcoming: Array = seconds[seconds > 0]
        return upcoming


def windows_of_trace(listed: Array, period_s: float | None, clients: int) -> Windows:
    """Use the windows listed[m, 3] of a trace. A client without any is always online."""
    period_s = period_s or float(listed[:, 2].max())
    unlisted = np.setdiff1d(np.arange(clients), listed[:, 0])
    whole_period = np.column_stack([unlisted, np.zeros(len(unlisted)), np.full(len(unlisted), period_s)])
    return Windows.of(np.concatenate([listed, whole_period]), period_s)


def draw_windows(fractions: Array, period_s: float | None, streams: Streams) -> Windows | None:
    """Let each client be online for its fraction of the period, from a random time on. None means always."""
    if (fractions == 1).all():
        return None
    if not fractions.any():
        raise SettingError("virtual_time.availability is 0 for every client, so that nobody would ever train; raise it")
    period_s = period_s or DAY_S
    clients = np.arange(len(fractions))
    # Times are fractions of the period here. What exceeds it becomes a second window, which starts at 0.
    phases = streams.uniform("device.phase", 0, torch.from_numpy(clients), 1)[:, 0].double().numpy()
    start = np.where(fractions < 1, phases, 0)
    end = start + fractions
    within_period = np.column_stack([clients, start, end.clip(max=1)])
    wrapped = np.column_stack([clients, np.zeros(len(clients)), end - 1])
    windows = np.concatenate([within_period, wrapped])
    windows = windows[windows[:, 1] < windows[:, 2]]
    windows[:, 1:] *= period_s
    return Windows.of(windows, period_s)
