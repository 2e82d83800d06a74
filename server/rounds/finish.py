"""The end of a round, which all loops share: evaluation, privacy accounting, the commit and the record."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from fedgen.basics.used_settings import mark_used
from fedgen.clients.cohort import BlockReport
from fedgen.contracts import Broadcast, Inbox
from fedgen.parameters import Tensors
from fedgen.server.rounds.loop import Session, Stopwatch
from fedgen.server.rounds.measures import Metrics, note_not_finite
from fedgen.server.rounds.spending import ledger_after
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import Outcomes, RoundRecord


@dataclass(frozen=True)
class RoundResult:
    """The uncommitted result of a round.

    Attributes:
        state: The next state of the server, or of all peers.
        broadcast: The message of the round.
        inbox: The admitted updates.
        asked: int64[n], the participants that were asked for an update, and are charged for privacy.
        reports: The report of each block of clients.
        counts: The number of clients by outcome: admitted, rejected, failed, late and lost.
        metrics: The training metrics.
        commit: Stores client state, memories and the loop's own state in the run state. It must not fail.
    """

    state: Tensors
    broadcast: Broadcast
    inbox: Inbox
    asked: Tensor
    reports: Sequence[BlockReport]
    counts: Mapping[str, int]
    metrics: Metrics
    commit: Callable[[RunState], None]


def finish_round(
    session: Session,
    result: RoundResult,
    evaluate: Callable[[], tuple[Metrics, Tensors]] | None,
    clock: Stopwatch,
    skipped: bool = False,
    **details: Any,
) -> RoundRecord:
    """Evaluate a round's state and charge its privacy cost. Then commit it, and return its record.

    Args:
        session: The running federation, whose run state advances by one round.
        result: The uncommitted result of the round.
        evaluate: Returns the held-out metrics, and {metric: float64[N]} of all peers. None skips the evaluation.
        clock: The stopwatch of the round's phases.
        skipped: Whether too few updates were admitted, so that the state is unchanged.
        **details: Further fields of the record, such as `bytes`.
    """
    run_state = session.run_state
    round = run_state.round
    _collect_worker_reports(session, result.reports)

    # 1. Evaluation and accounting, which can fail, come first, so that an interrupted round leaves no trace.
    held_out_metrics: Metrics = {}
    by_peer: Tensors = {}
    if evaluate is not None:
        held_out_metrics, by_peer = evaluate()
    note_not_finite(session, held_out_metrics)
    metrics = held_out_metrics | result.metrics
    ledger = ledger_after(session, result.broadcast, result.inbox, result.asked, result.reports)
    clock.lap("evaluate")

    # 2. The commit.
    result.commit(run_state)
    run_state.state = result.state
    run_state.ledger = ledger
    run_state.round = round + 1

    # 3. The record. Only that of the last round lists the metrics of every peer.
    generator_bytes = session.federation.download_bytes(round) * session.federation.run_info.clients
    if generator_bytes:
        details["bytes"] = replace(details["bytes"], down=details["bytes"].down + generator_bytes)
    peer_metrics = {}
    if by_peer and session.is_last(round, metrics):
        peer_metrics = {name: values.tolist() for name, values in by_peer.items()}
    return RoundRecord(
        round=round,
        evaluated=evaluate is not None,
        metrics=metrics,
        clients=Outcomes(**result.counts),
        skipped=skipped,
        seconds=clock.laps,
        peers=peer_metrics,
        **details,
    )


def _collect_worker_reports(session: Session, reports: Sequence[BlockReport]) -> None:
    """Record which settings took effect in the workers and how long these waited for samples, for the run's notes."""
    for report in reports:
        mark_used(*report.used)
        if report.sizes:
            mark_used("training.compression")
        session.reading += report.reading
