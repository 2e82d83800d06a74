"""Server-based (centralised) federated learning: one server, and a cohort of clients per round."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.remote_tensors import fetch_remote
from fedgen.contracts import Broadcast, Inbox
from fedgen.custom.return_checks import check_return_type
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors, canonical
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.exchange.derived_rows import TooFewRows
from fedgen.server.rounds.exchange.exchange import exchange
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.exchange.rule_events import (
    log_if_cohort_exceeds_f,
    log_resampled_attackers,
    log_rule_decision,
)
from fedgen.server.rounds.loop import Loop, Stopwatch
from fedgen.server.rounds.metrics.client_tests import evaluate_clients
from fedgen.server.rounds.metrics.held_out_evaluation import evaluate_server
from fedgen.server.rounds.metrics.method_evaluation import run_method_evaluator
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.pending_state import PendingState
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.dispatch import Dispatch, TimedDispatch
from fedgen.server.rounds.star.message_bytes import count_traffic
from fedgen.server.rounds.star.skipped_rounds import explain_skip
from fedgen.server.rounds.star.unlearning import unlearn_if_wanted
from fedgen.server.rounds.star.update_log import admit_newcomers, append_to_log
from fedgen.server.store.checkpoint import RunState
from fedgen.settings.choice import name_with_wrappers
from fedgen.tracking.record import Metrics, RoundRecord


class StarLoop(Loop):
    """The loop of server-based training: clients train, and the server aggregates their updates."""

    def check(self, federation: Federation) -> None:
        """Also refuse a cohort with fewer updates than the rule needs."""
        super().check(federation)
        experiment = federation.experiment
        quorum = federation.quorum(experiment.cohort_size)
        if not quorum.met:
            key = "buffer" if experiment.federation.buffer else "cohort"
            rule_and_wrappers = name_with_wrappers(experiment.aggregation.rule, experiment.aggregation.wrappers)
            advice_on_f = "lower aggregation.f, " if quorum.f else ""
            raise SettingError(
                f"aggregation.rule = {rule_and_wrappers} needs at least {quorum.needed} updates to "
                f"tolerate aggregation.f = {quorum.f}, but federation.{key} gives {quorum.rows}; {advice_on_f}"
                f"change the parameters of the rule or raise the {key}"
            )

    def initial_state(self, federation: Federation) -> Tensors:
        return federation.method.initial_state(0)

    def evaluate_committed(self, session: Session) -> Metrics:
        return self.evaluate_state(session, session.run_state.state, ())

    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        return fetch_remote(federation.for_evaluation(run_state.state)["model"])

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        method = session.federation.method
        round = session.run_state.round
        stopwatch = Stopwatch()
        self.before_round(session)

        # 1. The method makes its broadcast.
        broadcast = check_return_type(method.broadcast(session.run_state.state, round), Broadcast, method, "broadcast")

        # 2. The cohort is sampled and cut into blocks.
        dispatch = _dispatch_cohort(session, broadcast)

        # 3. The clients train; attacks and admission act on their updates.
        outcome = exchange(dispatch.training_session(), broadcast, dispatch.blocks)
        schedule = dispatch.finish(outcome)  # what the simulated clock carries over to the next round
        session.journal.event("admitted", round, clients=outcome.inbox.clients.tolist())
        stopwatch.lap("train")

        # 4. The server aggregates. With too few updates the round is skipped, and no state changes.
        state, is_skipped = self._aggregate(session, outcome)
        logged_bytes = 0 if is_skipped else self.log_update(session, state)
        traffic = count_traffic(session, broadcast, dispatch.download_count, outcome, logged_bytes)
        rule_summary = log_rule_decision(session, outcome.inbox.clients, outcome.aggregation) | outcome.deviation
        stopwatch.lap("aggregate")

        # 5. The new state is evaluated and committed.
        training_metrics = self.training_metrics(session, outcome.reports) | outcome.inbox.metrics
        pending_states = [] if is_skipped else outcome.pending_states

        def measure(state: Tensors) -> tuple[Metrics, Tensors]:
            return self.evaluate_state(session, state, pending_states), {}  # only gossip has metrics by peer

        def commit(run_state: RunState) -> None:
            if not is_skipped:
                outcome.commit(run_state)
            run_state.schedule = schedule

        result = RoundResult(
            state=state,
            broadcast=broadcast,
            inbox=outcome.inbox,
            asked=torch.cat([NO_CLIENTS, *dispatch.blocks]),
            reports=outcome.reports,
            counts=outcome.counts,
            metrics=training_metrics,
            commit=commit,
        )
        record = finish_round(
            session,
            result,
            measure,
            stopwatch,
            is_due=evaluate,
            conclude=partial(self.conclude, session, pending_states),
            skipped=is_skipped,
            bytes=traffic,
            aggregation=rule_summary,
        )
        return dispatch.extend_record(record)

    def _aggregate(self, session: Session, outcome: Outcome) -> tuple[Tensors, bool]:
        """Return the server's next state, and whether the round is skipped."""
        round = session.run_state.round
        state = session.run_state.state
        skip_reason = explain_skip(session, outcome)
        if not skip_reason:
            try:
                state = self.update_state(session, outcome.inbox)
            except TooFewRows as error:  # of rows that the method derives from the updates
                skip_reason = str(error)
        if skip_reason:
            session.journal.event("skipped", round, reason=skip_reason)
        elif outcome.final_quorum.lowered:  # a message if rejections have left too few updates for the configured f
            session.journal.event("bound_lowered", round, reason=outcome.final_quorum.lowered, f=outcome.final_quorum.f)
        return state, bool(skip_reason)

    # The steps that subclasses override, in the order in which a round calls them.

    def before_round(self, session: Session) -> None:
        """Prepare a round: clients that join now rebuild the model from the method's update log."""
        admit_newcomers(session)

    def update_state(self, session: Session, inbox: Inbox) -> Tensors:
        """Return the server's state after its update. Raises TooFewRows if the round has to be skipped."""
        method = session.federation.method
        run_state = session.run_state
        updated = method.server_update(run_state.state, inbox, run_state.round)
        checked = check_return_type(updated, dict, method, "server_update")
        return {name: canonical(value) for name, value in checked.items()}

    def log_update(self, session: Session, state: Tensors) -> int:
        """Append the round to the method's update log, as SPSA has one. Return the number of bytes."""
        return append_to_log(session, state)

    def training_metrics(self, session: Session, reports: Sequence[BlockReport]) -> Metrics:
        return average_training_metrics(session, reports, weighted=True)

    def evaluate_state(self, session: Session, state: Tensors, pending_states: Sequence[PendingState]) -> Metrics:
        """Evaluate a state that is not committed yet, with the client state of its round."""
        return (
            evaluate_server(session, state)
            | run_method_evaluator(session, state, pending_states)
            | evaluate_clients(session, state, pending_states)
        )

    def conclude(self, session: Session, pending_states: Sequence[PendingState], result: RoundResult) -> RoundResult:
        """Complete the last round of a run, in which the server may unlearn backdoors."""
        return replace(result, state=unlearn_if_wanted(session, result.state))


def _dispatch_cohort(session: Session, broadcast: Broadcast) -> Dispatch:
    """Sample the cohort of the round, and log its Byzantine clients."""
    experiment = session.federation.experiment
    dispatch: Dispatch
    if experiment.federation.buffer:
        from fedgen.server.rounds.star.fedbuff import BufferedDispatch

        dispatch = BufferedDispatch(session, broadcast)
    elif experiment.timed or experiment.resampled_by:  # simulated time, or a setting that replaces uniform sampling
        dispatch = TimedDispatch(session, broadcast)
    else:
        dispatch = Dispatch(session, broadcast)
    log_resampled_attackers(session, dispatch.blocks)
    if broadcast.uses_aggregator and dispatch.blocks:
        log_if_cohort_exceeds_f(session, dispatch.blocks)
    return dispatch
