"""The end of a round, which all loops share: evaluation, privacy accounting, the commit and the record.

This is also the one place that decides whether a round is the last. There are three cases:

- An ordinary round is evaluated if that is due.
- In the last planned round, the loop first *concludes* its work, for example by unlearning a backdoor. The resulting
  state, which the run will save, is always evaluated.
- An ordinary round may turn out to be the last, for example because its metrics trigger early stopping. The loop then
  concludes too. The state is evaluated again only if that has changed it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from fedgen.basics.used_settings import mark_used
from fedgen.clients.cohort import BlockReport
from fedgen.contracts import Broadcast, Inbox
from fedgen.parameters import Tensors
from fedgen.privacy.ledger import Ledger
from fedgen.server.rounds.exchange.rule_events import check_reported_names
from fedgen.server.rounds.loop import Stopwatch
from fedgen.server.rounds.metrics.undefined_metrics import screen_metrics
from fedgen.server.rounds.privacy_budget import charge_exchange, explain_overspending
from fedgen.server.rounds.rejections import with_rejections
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import Ending, Metrics, Outcomes, RoundRecord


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
    evaluate: Callable[[Tensors], tuple[Metrics, Tensors]] | None,
    stopwatch: Stopwatch,
    *,
    is_due: bool = True,
    conclude: Callable[[RoundResult], RoundResult] | None = None,
    skipped: bool = False,
    **details: Any,
) -> RoundRecord:
    """Evaluate a round's state and charge its privacy cost. Then commit it, and return its record.

    Args:
        session: The running federation, whose run state advances by one round.
        result: The uncommitted result of the round.
        evaluate: Given a state, returns its held-out metrics, and {metric: float64[N]} of all peers. None if the loop
            cannot evaluate.
        stopwatch: The stopwatch of the round's phases.
        is_due: Whether an evaluation is scheduled. The last round is evaluated in any case.
        conclude: The work of the last round alone, such as unlearning or delivering all messages.
        skipped: Whether too few updates were admitted, so that the state is unchanged.
        **details: Further fields of the record, such as `bytes`.
    """
    run_state = session.run_state
    round = run_state.round
    _collect_worker_reports(session, result.reports)
    record = RoundRecord(
        round, evaluated=False, metrics={}, clients=Outcomes(**result.counts), skipped=skipped, seconds={}, **details
    )
    record = _add_generator_download(session, record)
    record = with_rejections(session.federation, record, session.journal.pending)
    if session.federation.experiment.byzantine.has_attack:
        record = replace(record, attacked=bool(session.federation.byzantine_among(result.asked, round).any()) or None)

    # 1. Does the run end early? All that can fail comes before the commit, so an interrupted round leaves no trace.
    ledger = charge_exchange(session, result.broadcast, result.inbox, result.asked, result.reports)
    held_out_metrics: Metrics = {}
    by_peer: Tensors = {}
    is_evaluated = False
    is_last_as_planned = session.is_last(record)
    if not is_last_as_planned:
        if evaluate is not None and is_due:
            held_out_metrics, by_peer = evaluate(result.state)
            is_evaluated = True
        record = replace(record, metrics=held_out_metrics | result.metrics)
        record = replace(record, ending=_find_early_ending(session, record, ledger))

    # 2. The end of the run, as planned or by step 1. Only its last record lists the metrics of every peer.
    if is_last_as_planned or record.ending is not None:
        if conclude is not None:
            previous_state = result.state
            result = conclude(result)
            if result.state is not previous_state:
                is_evaluated = False
        if evaluate is not None and not is_evaluated:
            held_out_metrics, by_peer = evaluate(result.state)
            is_evaluated = True
        record = replace(record, peers={name: values.tolist() for name, values in by_peer.items()})
    held_out_metrics = screen_metrics(session, held_out_metrics)  # drops undefined ones, and logs a divergence
    check_reported_names(session.federation, record.aggregation, {*held_out_metrics, *result.metrics})
    stopwatch.lap("evaluate")

    # 3. The commit.
    result.commit(run_state)
    run_state.state = result.state
    run_state.ledger = ledger
    run_state.round = round + 1
    metrics = held_out_metrics | result.metrics
    return replace(record, evaluated=is_evaluated, metrics=metrics, seconds=stopwatch.laps)


def _add_generator_download(session: Session, record: RoundRecord) -> RoundRecord:
    """Count the generator that every participant downloads before round 0, if `data.synthetic` is set."""
    federation = session.federation
    generator_bytes = federation.download_bytes(record.round) * federation.run_info.clients
    if not generator_bytes:
        return record
    traffic = replace(record.bytes, down=record.bytes.down + generator_bytes)
    return replace(record, bytes=traffic)


def _find_early_ending(session: Session, record: RoundRecord, ledger: Ledger) -> Ending | None:
    """Return why no round follows this one, although more are planned; None if the run continues."""
    stopping = session.stopping.after_record(record)
    if stopping.gives_up:
        return "rejections"
    if stopping.reason:
        return "early_stopping"
    if explain_overspending(session.federation, ledger, record.round + 1):
        return "privacy_budget"
    session.affordable_round = record.round + 1  # spares the runner from checking the budget again
    return None


def _collect_worker_reports(session: Session, reports: Sequence[BlockReport]) -> None:
    """Record which settings took effect in the workers and how long these waited for samples, for the run's notes."""
    for report in reports:
        mark_used(*report.used)
        if report.sizes:  # only compressed messages report their sizes
            mark_used("training.compression")
        session.reading += report.reading
