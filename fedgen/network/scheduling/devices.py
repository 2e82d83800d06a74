"""The simulated devices of all clients: how long their work takes. `availability.py` says when they are online."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.data.device_trace import KEY, PROPERTIES, DeviceTrace, out_of_range, read_trace
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.network.scheduling.availability import Windows, draw_windows, windows_of_trace
from fedgen.settings.experiment import Experiment, data_folder_of
from fedgen.settings.sections import VirtualTimeSection
from fedgen.streams import Streams

BYTES_PER_MEGABIT = 125_000


@dataclass(frozen=True)
class Devices:
    """The devices of the N clients. The arrays are float64[N].

    Attributes:
        step_s: The duration of a local step.
        training_s: The duration of a round's training.
        up_s, down_s: The seconds per byte of an upload and of a download.
        latency_s: The seconds per message.
        windows: The times at which clients are online; None if all always are.
        has_speeds: Whether the experiment gives `step_s`.
        dropout: The probability that a client abandons its work.
        streams: The random streams of the experiment.
        remarks: Notes on the trace file.
    """

    step_s: Array
    training_s: Array
    up_s: Array
    down_s: Array
    latency_s: Array
    windows: Windows | None
    has_speeds: bool
    dropout: float
    streams: Streams
    remarks: tuple[str, ...] = ()

    @classmethod
    def of(cls, experiment: Experiment, steps: Array, streams: Streams, names: Sequence[str] = ()) -> Devices:
        """Draw or read the devices of clients that take steps[N] per round. Raises SettingError for invalid values."""
        section = experiment.virtual_time
        clients = len(steps)
        trace = DeviceTrace({})
        if section.trace is not None:
            path = locate(data_folder_of(experiment), section.trace, KEY)
            trace = read_trace(path, clients, names, section.availability_period_s, section.trace_start_s)
        properties = {**trace.properties, **_draw_properties(section, trace, clients, streams)}

        windows = None
        if trace.windows is not None and len(trace.windows):
            windows = windows_of_trace(trace.windows, section.availability_period_s, clients)
        elif "availability" in properties:
            windows = draw_windows(properties["availability"], section.availability_period_s, streams)
        # Time must pass, so a step takes a second if nothing else has a duration.
        has_durations = bool(properties.keys() - {"availability"})
        step_s = properties.get("step_s", np.full(clients, 0.0 if has_durations else 1.0))
        unlimited = np.full(clients, np.inf)
        return cls(
            step_s=step_s,
            training_s=steps * step_s,
            up_s=1 / (BYTES_PER_MEGABIT * properties.get("uplink_mbps", unlimited)),
            down_s=1 / (BYTES_PER_MEGABIT * properties.get("downlink_mbps", unlimited)),
            latency_s=properties.get("latency_s", np.zeros(clients)),
            windows=windows,
            has_speeds="step_s" in properties,
            dropout=experiment.faults.dropout,
            streams=streams,
            remarks=trace.remarks,
        )

    def online_s(self, now: float) -> Array:
        """Return for how much longer each client is online, float64[N]; 0 if it is offline."""
        if self.windows is None:
            return np.full(len(self.step_s), np.inf)
        return self.windows.measure_remaining_s(now, len(self.step_s))

    def when_online(self, now: float, wanted: Array, count: int = 1) -> float:
        """Return the first time from `now` on at which `count` of the clients in the mask wanted[N] are online.

        If that never happens, return the time at which the most of them are.
        """
        if self.windows is None:
            return now
        return now + self.windows.measure_wait_s(now, wanted, count)

    def interrupted_s(self, clients: Array, round: int, now: float, seconds: Array, attempt: int = 0) -> Array:
        """Return after how many seconds each client drops out or goes offline; infinity if it finishes its work.

        Args:
            clients: [n], the numbers of the clients.
            round: The round number, which selects the random draws.
            now: The simulated time at which the work begins.
            seconds: [n], the time that each client's work takes.
            attempt: The number of the attempt within the round. Each has its own draws.
        """
        interrupted_s = np.full(len(clients), np.inf)
        if self.dropout:
            # One number decides both whether a client drops out and at which fraction of its work.
            uniform = self.streams.uniform("dropout", round, torch.from_numpy(clients), 1, attempt).numpy()[:, 0]
            interrupted_s = np.where(uniform < self.dropout, uniform / self.dropout * seconds, interrupted_s)
        if self.windows is not None:
            online_s = self.online_s(now)[clients]
            interrupted_s = np.where(online_s < seconds, np.minimum(online_s, interrupted_s), interrupted_s)
        return interrupted_s

    def transfer_s(self, receivers: Array, senders: Array, sizes: Array) -> Array:
        """Return the seconds that each of e gossip messages takes, from senders[e] to receivers[e] with sizes[e] bytes.

        A peer's messages share its uplink and its downlink, so each takes as long as all of them together.
        """
        upload_s, download_s = self.link_s(receivers, senders, sizes)
        seconds: Array = self.latency_s[senders] + upload_s[senders] + download_s[receivers]
        return seconds

    def link_s(self, receivers: Array, senders: Array, sizes: Array) -> tuple[Array, Array]:
        """Return the seconds float64[N] for which these messages occupy each peer's uplink, and its downlink."""
        sent_bytes = np.bincount(senders, weights=sizes, minlength=len(self.step_s))
        received_bytes = np.bincount(receivers, weights=sizes, minlength=len(self.step_s))
        return sent_bytes * self.up_s, received_bytes * self.down_s


def _draw_properties(
    section: VirtualTimeSection, trace: DeviceTrace, clients: int, streams: Streams
) -> dict[str, Array]:
    """Draw a value per client for each property of which [virtual_time] gives a distribution, such as `step_s`."""
    properties = {}
    for name in PROPERTIES:
        choice = getattr(section, name)
        if choice.name == "none":
            continue
        if name in trace.properties or (name == "availability" and trace.windows is not None):
            raise SettingError(f"virtual_time.{name} is also given by {KEY} {section.trace!r}; leave one of them out")
        distribution = registry.build("distribution", choice.name, choice.params)
        uniform = streams.uniform(f"device.{name}", 0, torch.arange(clients), 1)[:, 0].double()
        values = np.asarray(distribution.quantile(uniform), np.float64)
        if name == "availability" and choice.name != "constant":  # only a constant above 1 is the user's error
            values = values.clip(max=1)
        is_invalid, expected = out_of_range(name, values)
        if is_invalid.any():
            raise SettingError(f"virtual_time.{name} gives a client {values[is_invalid][0]:g}, expected {expected}")
        properties[name] = values
    return properties
