"""Reads and records the simulated time, for server-based rounds and for gossip."""

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.server.rounds.session import Session
from fedgen.tracking.record import RoundRecord

NOW = "now"
"""The name in `RunState.schedule` of the simulated time."""


def read_clock_s(session: Session) -> float:
    """Return the simulated seconds before the current round."""
    return float(session.run_state.schedule.get(NOW, 0.0))


def float64_tensor(value: float) -> Tensor:
    return torch.from_numpy(np.array(value, np.float64))


def with_simulated_time(record: RoundRecord, now: float, late: int, lost: int) -> RoundRecord:
    """Add the clock to a record, and the clients that were too slow or dropped out."""
    clients = record.clients
    if late or lost:
        clients = replace(clients, late=clients.late + late, lost=clients.lost + lost)
    return replace(record, simulated_s=now, clients=clients)
