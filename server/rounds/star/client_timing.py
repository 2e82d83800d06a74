"""How long the clients of a server-based round take on their simulated devices."""

from math import inf

from fedgen.contracts import Broadcast
from fedgen.parameters import Array
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.message_bytes import broadcast_bytes, row_bytes

UPLOAD_BYTES = "upload_bytes"
"""The name in `RunState.schedule` of the last round's mean message size, if the sizes vary."""


class ClientTiming:
    """The sizes of a client's messages in a round, and the simulated seconds that its work takes.

    `devices.up_s` and `devices.down_s` are seconds per byte.
    """

    def __init__(self, session: Session, broadcast: Broadcast) -> None:
        federation = session.federation
        self.devices = federation.devices
        self.deadline_s = federation.experiment.virtual_time.deadline_s or inf
        self.up_bytes = _expect_upload_bytes(session, broadcast)
        self.down_bytes: float = broadcast_bytes(broadcast)
        if federation.method_traits.replicated:  # clients receive each other's messages instead of a model
            messages = 1 if broadcast.uses_aggregator else federation.experiment.cohort_size  # or only their aggregate
            self.down_bytes = self.up_bytes * messages if session.run_state.round >= 0 else 0

    def download_s(self, clients: Array) -> Array:
        seconds: Array = self.down_bytes * self.devices.down_s[clients]
        return seconds

    def round_trip_s(self, clients: Array) -> Array:
        """Return the seconds from sending the model to each client until its update arrives."""
        devices = self.devices
        transfer_s = 2 * devices.latency_s[clients] + self.download_s(clients) + self.up_bytes * devices.up_s[clients]
        seconds: Array = transfer_s + devices.training_s[clients]
        return seconds

    def setup_s(self) -> Array:
        """Return the round trips [N] of all clients in an exchange before round 0, which counts as one step."""
        devices = self.devices
        seconds: Array = (
            2 * devices.latency_s + self.down_bytes * devices.down_s + devices.step_s + self.up_bytes * devices.up_s
        )
        return seconds


def _expect_upload_bytes(session: Session, broadcast: Broadcast) -> float:
    """Return the expected size of an update. It is exact unless custom code varies the length."""
    if UPLOAD_BYTES in session.run_state.schedule:
        return float(session.run_state.schedule[UPLOAD_BYTES])
    compression = session.federation.channel(broadcast.reply_layout, broadcast.local, broadcast.phase)
    if compression is None:
        return row_bytes(broadcast, session.federation.method.layout)
    return compression.typical_bytes()
