"""The end of a gossip round, synchronous or asynchronous: evaluates the N peers and commits their state.

Every peer is evaluated, but the round's metrics cover only the *counted* peers, which are the honest members of the
network (`presence.py`). `rounds/end_of_round.py` has the steps that gossip shares with server-based rounds.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.contracts import Broadcast
from fedgen.parameters import Array, Tensors
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.gossip.message_bytes import Transfers
from fedgen.server.rounds.gossip.peer_merging import PeersAfterMerge
from fedgen.server.rounds.gossip.peer_statistics import average_diagnostics, consensus_distance, mean_variances
from fedgen.server.rounds.gossip.peers import build_accounting_inbox
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.loop import Stopwatch
from fedgen.server.rounds.metrics.client_tests import evaluate_clients
from fedgen.server.rounds.metrics.held_out_evaluation import average_over_peers, evaluate_all_peers, evaluate_mean_model
from fedgen.server.rounds.metrics.method_evaluation import run_method_evaluator_on_peers
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.pending_state import PendingState
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import Metrics, RoundRecord, Traffic

HAS_MERGED = "has_merged"
"""The name in `RunState.schedule` of the flag that some peer has merged a message, in any round so far."""


@dataclass(frozen=True)
class MessageCounts:
    """The messages of a round: the number that were merged, the bytes, and all that were sent, including lost ones."""

    merged: int
    traffic: Traffic
    transfers: Transfers


def finish_gossip_round(
    session: Session,
    broadcast: Broadcast,
    trained: PeersAfterTraining,
    merged: PeersAfterMerge,
    *,
    message_counts: MessageCounts,
    in_flight: Tensors,
    is_absent: Array,
    presence: PeerPresence,
    evaluate: bool,
    stopwatch: Stopwatch,
) -> RoundRecord:
    """Evaluate and commit a round, or a tick of asynchronous gossip.

    Args:
        session: The running federation.
        broadcast: The broadcast from which the peers have trained.
        trained: The peers after their local training.
        merged: The peers after merging their inboxes.
        message_counts: The messages of the round.
        in_flight: The messages that arrive in later rounds.
        is_absent: bool[N], the peers that were offline, or still waited for the refresh of their model.
        presence: The presence of the peers after the round.
        evaluate: Whether an evaluation is scheduled.
        stopwatch: The stopwatch of the round's phases.
    """
    round = session.run_state.round
    counted = presence.counted_peers(session.federation, round)
    has_ever_merged = message_counts.merged > 0 or bool(session.run_state.schedule.get(HAS_MERGED, False))
    client_metrics = average_training_metrics(session, trained.reports, weighted=False)
    # The rule's diagnostics, such as the factors of variance correction.
    diagnostics = average_diagnostics(session.peer_storage, counted, merged.diagnostics)
    # With compression, the next round has to know which receivers have missed a message.
    link_state = message_counts.transfers.next_state(session, is_absent)
    # The variances of the models' weights are measured with each evaluation, but the record keeps them outside its
    # metrics. `measure` therefore leaves them here.
    variances: Metrics = {}

    def measure(state: Tensors) -> tuple[Metrics, Tensors]:
        variances.update(mean_variances(session.peer_storage, counted, state["model"]))
        return evaluate_gossip_state(session, state, counted, trained.pending_states)

    def commit(run_state: RunState) -> None:
        trained.commit(run_state)
        run_state.rule_memory = merged.batched_memory
        run_state.memories = merged.memories
        run_state.loop_state = in_flight
        run_state.schedule = link_state | presence.to_tensors() | {HAS_MERGED: torch.tensor(has_ever_merged)}

    result = RoundResult(
        state=merged.state,
        broadcast=broadcast,
        inbox=build_accounting_inbox(trained.peers),
        asked=trained.asked,
        reports=trained.reports,
        counts=trained.count_outcomes(merged.rejected),
        metrics=client_metrics,
        commit=commit,
    )
    record = finish_round(
        session,
        result,
        measure,
        stopwatch,
        is_due=evaluate,
        bytes=message_counts.traffic,
        members=presence.count_members(counted),
        messages=message_counts.merged,
        alone=len(merged.alone),  # the peers that received too few messages to merge
        aggregation=diagnostics.aggregation,
        factor=diagnostics.factor,
        by_weight=diagnostics.by_weight,
    )
    if not has_ever_merged:
        note_isolation(session, record)
    return replace(record, variance=variances)


def note_isolation(session: Session, record: RoundRecord) -> None:
    """Mark the run as degraded if this is its last round. The caller has found that no peer ever merged a message."""
    if session.federation.run_info.clients > 1 and session.is_last(record):
        reason = "no peer has learned from another; check [faults] and [virtual_time], or raise federation.rounds"
        session.journal.event("isolated", record.round, reason=reason)


def evaluate_gossip_state(
    session: Session, state: Tensors, counted: Tensor, pending_states: Sequence[PendingState]
) -> tuple[Metrics, Tensors]:
    """Return the metrics over the peers counted[k], and {metric: float64[N]} of every peer."""
    by_peer = evaluate_all_peers(session, state, counted, pending_states)
    by_peer |= run_method_evaluator_on_peers(session, state, pending_states)
    return summarise_peers(session, state, by_peer, counted, pending_states), by_peer


def summarise_peers(
    session: Session, state: Tensors, by_peer: Tensors, counted: Tensor, pending_states: Sequence[PendingState]
) -> Metrics:
    """Return the metrics over the peers counted[k], given {metric: float64[N]} of every peer."""
    metrics = average_over_peers(session, by_peer, counted)
    metrics |= evaluate_clients(session, state, pending_states, counted=counted)
    if session.federation.experiment.gossip.evaluate_mean_model:
        metrics |= evaluate_mean_model(session, state, counted)
    return metrics | {"consensus_distance": consensus_distance(session.peer_storage, state["model"], counted)}
