"""Warns if an attack cannot act on the updates that it sees, as its run would pass for a defended one."""

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.federation.defaults.byzantine_bound import byzantine_exposure
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array
from fedgen.server.rounds.session import Session


def warn_if_disarmed(session: Session, is_byzantine: Tensor) -> None:
    """Check the attack on one set of updates, of which is_byzantine[n] marks the attackers'."""
    byzantine = int(is_byzantine.sum())
    _warn_once(session, len(is_byzantine) - byzantine, byzantine)


def warn_if_disarmed_in_inboxes(session: Session, inbox_weights: Matrix, senders: Array) -> None:
    """Check an attack on each honest peer's inbox. inbox_weights, CSR [N, m], has the messages of senders[m]."""
    federation = session.federation
    round = session.run_state.round
    if not federation.attacks_inboxes("train"):
        return
    participants = federation.participants
    peers = torch.arange(inbox_weights.shape[0])
    training_round = max(round, 0)  # setup exchanges have negative rounds
    is_honest = ~participants.is_compromised(peers, training_round).numpy()

    # These arrays have one number of messages per honest receiver.
    inbox_sizes = np.diff(inbox_weights.indptr)[is_honest]  # the entries in each row of the matrix
    byzantine_counts = byzantine_exposure(participants, inbox_weights, torch.from_numpy(senders), round)
    honest_counts = inbox_sizes - byzantine_counts
    distinct_counts = set(zip(honest_counts.tolist(), byzantine_counts.tolist(), strict=True))
    for honest, byzantine in sorted(distinct_counts):
        _warn_once(session, honest, byzantine)


def _warn_once(session: Session, honest: int, byzantine: int) -> None:
    if session.was_attack_disarmed or not byzantine:
        return
    reason = session.federation.attack.why_disarmed(honest, byzantine)
    if reason:
        session.was_attack_disarmed = True
        name = session.federation.experiment.byzantine.attack.name
        text = f"byzantine.attack {name!r} could not act at least once, so the result understates it: {reason}"
        session.journal.event("note", session.run_state.round, reason=Topic.DISARMED.warning(text))
