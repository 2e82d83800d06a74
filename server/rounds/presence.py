"""Tracks which gossip peers are up to date, for the metrics, the saved model and the peers that return.

A peer is *away* if churn has taken it out, if it has not joined yet, or if its device is offline. Its model is then
*outdated* until it takes part again. Missing only the work of a round, as by a dropout, does not make it outdated.

The *members* of the network are the peers that are up to date and have completed a training. The *counted* peers, which
the results of a run cover, are the honest members. For example, one peer goes through these rounds while others train:

    round   the peer     last_active   afterwards
    0       drops out    0             up to date, but no member, as it has never trained
    1       trains       1             a member
    2       is away      1             outdated, as the others have reached 2
    3       drops out    1             still outdated, although it is no longer away
    4       trains       4             a member
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.federation.components import Components
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState

LAST_ACTIVE, HAS_TRAINED = "last_active", "has_trained"
"""The names of the fields of `PeerPresence` in `RunState.schedule`."""


@dataclass(frozen=True)
class PeerPresence:
    """The presence of the N peers between two rounds.

    Attributes:
        last_active: int64[N], the last round in which each peer was up to date; -1 at the start.
        has_trained: bool[N], whether it has ever completed a training.
    """

    last_active: Array
    has_trained: Array

    @classmethod
    def of(cls, session: Session) -> PeerPresence:
        """Return the presence before the current round."""
        run_state = session.run_state
        if run_state.round > 0:
            return cls.from_tensors(run_state.schedule)
        peers = session.federation.run_info.clients
        return cls(np.full(peers, -1), np.zeros(peers, bool))

    @classmethod
    def from_tensors(cls, tensors: Tensors) -> PeerPresence:
        return cls(fetch_remote(tensors[LAST_ACTIVE]).numpy(), fetch_remote(tensors[HAS_TRAINED]).numpy())

    def to_tensors(self) -> Tensors:
        return {LAST_ACTIVE: torch.from_numpy(self.last_active), HAS_TRAINED: torch.from_numpy(self.has_trained)}

    @property
    def is_outdated(self) -> Array:
        """bool[N], the peers that have been away while others went on."""
        is_outdated: Array = self.last_active < self.last_active.max()
        return is_outdated

    def find_members(self, is_away: Array) -> Array:
        """Return bool[N], the members that remain if the peers of is_away bool[N] are away, including attackers."""
        is_member: Array = self.has_trained & ~self.is_outdated & ~is_away
        return is_member

    def after(self, round: int, is_away: Array, trained: Tensor, has_returned: Array | None = None) -> PeerPresence:
        """Return the presence after a round.

        Args:
            round: The round.
            is_away: bool[N], the peers that were away in it.
            trained: int64[n], the peers that have completed a training in it.
            has_returned: bool[N], outdated peers that have got a neighbour's model, even if they have not trained yet.
        """
        has_just_trained = np.zeros_like(self.has_trained)
        has_just_trained[trained.numpy()] = True
        is_up_to_date = (~self.is_outdated & ~is_away) | has_just_trained
        if has_returned is not None:
            is_up_to_date |= has_returned
        return PeerPresence(np.where(is_up_to_date, round, self.last_active), self.has_trained | has_just_trained)

    def counted_peers(self, federation: Components, round: int) -> Tensor:
        """Return the peers int64[k] that the results cover: the honest members.

        If they are all away, these are the ones that left last. If no honest peer has trained yet, all of them count.
        """
        honest = honest_participants(federation, round).numpy()
        trained = honest[self.has_trained[honest]]
        if not len(trained):
            return torch.from_numpy(honest)
        last_active = self.last_active[trained]
        return torch.from_numpy(trained[last_active == last_active.max()])

    def count_members(self, counted_peers: Tensor) -> int:
        """Return the number of the counted peers, or 0 if no honest peer has trained yet."""
        return int(self.has_trained[counted_peers.numpy()].sum())


def counted_participants(federation: Components, run_state: RunState) -> Tensor:
    """Return the participants int64[k] that the last round's results cover. With a server, all honest ones."""
    return counted_after_round(federation, run_state.schedule, round=run_state.round - 1)


def counted_after_round(federation: Components, schedule: Tensors, round: int) -> Tensor:
    """Return the participants int64[k] that a round's results cover, given the schedule that it has committed."""
    if LAST_ACTIVE not in schedule:  # only gossip rounds store a presence
        return honest_participants(federation, round)
    return PeerPresence.from_tensors(schedule).counted_peers(federation, round)
