"""Which gossip peers belong to the network, for the metrics, the saved model and the peers that return.

A peer is *away* if churn has taken it out, if it has not joined yet, or if its device is offline. It then stops being
*active* until it takes part again. A peer that only misses the work of a round, such as by a dropout, stays active.
The *members* are the active peers that have completed a training.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.remote import fetch_remote
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.dispatch import clock_of
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.rounds.loop import Session
from fedgen.server.store.checkpoint import RunState

LAST_ACTIVE, HAS_TRAINED = "last_active", "has_trained"
"""The names of the fields of `PeerPresence` in `RunState.schedule`."""


@dataclass(frozen=True)
class PeerPresence:
    """The presence of the N peers between two rounds.

    Attributes:
        last_active: int64[N], the last round in which each peer was active; -1 at the start.
        has_trained: bool[N], whether it has ever completed a training.
    """

    last_active: Array
    has_trained: Array

    @classmethod
    def of(cls, session: Session) -> PeerPresence:
        """Return the presence before the current round."""
        run_state = session.run_state
        if LAST_ACTIVE in run_state.schedule:
            return cls.from_tensors(run_state.schedule)
        peers = session.federation.run_info.clients
        if run_state.round <= 0:
            return cls(np.full(peers, -1), np.zeros(peers, bool))
        return _estimate_presence(session)

    @classmethod
    def from_tensors(cls, tensors: Tensors) -> PeerPresence:
        return cls(fetch_remote(tensors[LAST_ACTIVE]).numpy(), fetch_remote(tensors[HAS_TRAINED]).numpy())

    def to_tensors(self) -> Tensors:
        return {LAST_ACTIVE: torch.from_numpy(self.last_active), HAS_TRAINED: torch.from_numpy(self.has_trained)}

    @property
    def is_stale(self) -> Array:
        """bool[N], the peers that have been away while others were active."""
        is_stale: Array = self.last_active < self.last_active.max()
        return is_stale

    def find_members(self, is_away: Array) -> Array:
        """Return bool[N], the members that remain if the peers of is_away bool[N] are away, including attackers."""
        is_member: Array = self.has_trained & ~self.is_stale & ~is_away
        return is_member

    def after(self, round: int, is_away: Array, trained: Tensor, has_returned: Array | None = None) -> PeerPresence:
        """Return the presence after a round.

        Args:
            round: The round.
            is_away: bool[N], the peers that were away in it.
            trained: int64[n], the peers that have completed a training in it.
            has_returned: bool[N], stale peers that are active again even without that.
        """
        has_just_trained = np.zeros_like(self.has_trained)
        has_just_trained[trained.numpy()] = True
        is_active = (~self.is_stale & ~is_away) | has_just_trained
        if has_returned is not None:
            is_active |= has_returned
        return PeerPresence(np.where(is_active, round, self.last_active), self.has_trained | has_just_trained)

    def counted_peers(self, federation: Components, round: int) -> Tensor:
        """Return the honest members int64[k], or else the last ones, or else all honest peers, which are untrained."""
        honest = honest_participants(federation, round).numpy()
        trained = honest[self.has_trained[honest]]
        if not len(trained):
            return torch.from_numpy(honest)
        last_active = self.last_active[trained]
        return torch.from_numpy(trained[last_active == last_active.max()])

    def count_members(self, counted_peers: Tensor) -> int:
        """Return the number of the counted peers, or 0 if they only stand in with their initial models."""
        return int(self.has_trained[counted_peers.numpy()].sum())


def counted_participants(federation: Components, run_state: RunState) -> Tensor:
    """Return the participants int64[k] that the last round's results cover. With a server, all honest ones."""
    round = run_state.round - 1
    if LAST_ACTIVE not in run_state.schedule:
        return honest_participants(federation, round)
    return PeerPresence.from_tensors(run_state.schedule).counted_peers(federation, round)


def _estimate_presence(session: Session) -> PeerPresence:
    """Derive the presence from the settings, for the checkpoints up to version 0.4, which do not store it."""
    federation = session.federation
    run_state = session.run_state
    devices = federation.devices
    is_away = federation.participants.find_away(run_state.round - 1) | (devices.online_s(clock_of(session)) == 0)
    if federation.experiment.gossip.clock == "events":
        has_trained = run_state.loop_state["trained"].numpy() > 0
    else:
        has_trained = ~is_away & (devices.training_s <= (federation.experiment.virtual_time.deadline_s or np.inf))
    return PeerPresence(np.where(is_away, -1, run_state.round - 1), has_trained)
