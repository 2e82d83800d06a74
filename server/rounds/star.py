"""Server-based (centralised) federated learning: one server, and a cohort of clients per round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.remote import fetch_remote
from fedgen.contracts import Broadcast, Inbox
from fedgen.custom.returns import check_return_type
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors, canonical
from fedgen.server.rounds.buffer import BufferedRound
from fedgen.server.rounds.client_tests import evaluate_clients
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.derived import TooFewRows
from fedgen.server.rounds.dispatch import Round, ScheduledRound
from fedgen.server.rounds.exchange import exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.loop import Loop, Session, Stopwatch
from fedgen.server.rounds.measures import evaluate_server, run_method_evaluator
from fedgen.server.rounds.message_bytes import broadcast_bytes, message_sizes, row_bytes, static_bytes
from fedgen.server.rounds.outcome import Outcome
from fedgen.server.rounds.pending_state import PendingState
from fedgen.server.rounds.rule_events import log_if_cohort_exceeds_f, log_rule_decision
from fedgen.server.rounds.training_metrics import average_training_metrics
from fedgen.server.rounds.unlearning import unlearn_if_wanted
from fedgen.server.rounds.update_log import admit_newcomers, append_to_log
from fedgen.server.store.checkpoint import RunState
from fedgen.settings.choice import within
from fedgen.tracking.record import Metrics, RoundRecord, Traffic


class StarLoop(Loop):
    """The loop of server-based training: clients train, and the server aggregates their updates."""

    def check(self, federation: Federation) -> None:
        super().check(federation)
        experiment = federation.experiment
        quorum = federation.quorum(experiment.cohort_size)
        if not quorum.met:
            key = "buffer" if experiment.federation.buffer else "cohort"
            rule = within(experiment.aggregation.rule, experiment.aggregation.wrappers)
            raise SettingError(
                f"aggregation.rule = {rule} needs at least {quorum.needed} updates to "
                f"tolerate aggregation.f = {quorum.f}, but federation.{key} gives {quorum.rows}; lower aggregation.f, "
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
        plan = _plan_round(session, broadcast)

        # 3. The clients train; attacks and admission act on their updates.
        outcome = exchange(plan.training_session(), broadcast, plan.blocks)
        schedule = plan.schedule(outcome)  # what the simulated clock carries over to the next round
        session.journal.event("admitted", round, clients=outcome.inbox.clients.tolist())
        stopwatch.lap("train")

        # 4. The server aggregates. With too few updates the round is skipped, and no state changes.
        state, is_skipped = self._aggregate(session, outcome)
        logged_bytes = 0 if is_skipped else self.log_update(session, state)
        traffic = _count_traffic(session, broadcast, plan.receivers, outcome, logged_bytes)
        rule_summary = log_rule_decision(session, outcome.inbox.clients, outcome.aggregation) | outcome.deviation
        stopwatch.lap("aggregate")

        # 5. The new state is evaluated and committed.
        client_metrics = self.training_metrics(session, outcome.reports) | outcome.inbox.metrics
        pending_states = [] if is_skipped else outcome.pending_states

        def measure(state: Tensors) -> tuple[Metrics, Tensors]:
            return self.evaluate_state(session, state, pending_states), {}

        def commit(run_state: RunState) -> None:
            if not is_skipped:
                outcome.commit(run_state)
            run_state.schedule = schedule

        result = RoundResult(
            state=state,
            broadcast=broadcast,
            inbox=outcome.inbox,
            asked=torch.cat([NO_CLIENTS, *plan.blocks]),
            reports=outcome.reports,
            counts=outcome.counts,
            metrics=client_metrics,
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
        return plan.extend_record(record)

    def _aggregate(self, session: Session, outcome: Outcome) -> tuple[Tensors, bool]:
        """Return the server's next state, and whether the round is skipped."""
        round = session.run_state.round
        state = session.run_state.state
        skip_reason = _explain_skip(session, outcome)
        if not skip_reason:
            try:
                state = self.update_state(session, outcome.inbox)
            except TooFewRows as error:  # of rows that the method derives from the updates
                skip_reason = str(error)
        if skip_reason:
            session.journal.event("skipped", round, reason=skip_reason)
        elif outcome.final_quorum.lowered:
            session.journal.event("bound_lowered", round, reason=outcome.final_quorum.lowered, f=outcome.final_quorum.f)
        return state, bool(skip_reason)

    # Hooks, in the order in which a round calls them.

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


def _plan_round(session: Session, broadcast: Broadcast) -> Round:
    """Sample the cohort of the round, and log its Byzantine clients."""
    experiment = session.federation.experiment
    plan: Round
    if experiment.federation.buffer:
        plan = BufferedRound(session, broadcast)
    elif experiment.timed or experiment.resampled_by:
        plan = ScheduledRound(session, broadcast)
    else:
        plan = Round(session, broadcast)
    log_resampled_attackers(session, plan.blocks)
    if broadcast.uses_aggregator and plan.blocks:
        log_if_cohort_exceeds_f(session, plan.blocks)
    return plan


def log_resampled_attackers(session: Session, blocks: list[Tensor]) -> None:
    """Log the Byzantine clients of this round if they are resampled. Fixed ones are in partition.json."""
    federation = session.federation
    round = session.run_state.round
    if federation.experiment.byzantine.redraw:
        cohort = torch.cat([NO_CLIENTS, *blocks])
        attackers = cohort[federation.byzantine_among(cohort, round)]
        session.journal.event("byzantine", round, clients=sorted(attackers.tolist()))


def _explain_skip(session: Session, outcome: Outcome) -> str:
    """Return the reason why the round is skipped, or "" if enough updates were admitted."""
    quorum = outcome.quorum
    if not quorum.met:
        return _explain_missed_quorum(session, outcome)
    experiment = session.federation.experiment
    is_setup = session.run_state.round < 0
    minimum = experiment.min_clients_of(experiment.data.clients if is_setup else experiment.cohort_size)
    if minimum == 1 or quorum.rows >= minimum:  # with noise, a round without any client counts like any other
        return ""
    if minimum > experiment.federation.min_clients:
        return f"{quorum.rows} updates were admitted, and secure aggregation needs {minimum}"
    return f"{quorum.rows} updates were admitted, and federation.min_clients = {minimum}"


def _explain_missed_quorum(session: Session, outcome: Outcome) -> str:
    quorum = outcome.quorum
    message = f"{quorum.rows} updates were admitted, aggregation needs {quorum.needed} to tolerate f = {quorum.f}"
    if quorum.rejected:
        message += f" (aggregation.f = {quorum.configured_f} less {quorum.rejected} rejected)"
    rejected = torch.tensor(list(outcome.rejected), dtype=torch.int64)
    honest_rejected = rejected[~session.federation.byzantine_among(rejected, session.run_state.round)].tolist()
    if not honest_rejected:
        return message
    reason = outcome.rejected[honest_rejected[0]]
    return f"{message}; honest updates were rejected ({reason}): {_advise_on_divergence(session)}"


def _advise_on_divergence(session: Session) -> str:
    training = session.federation.experiment.training
    if training.server is not None and not fetch_remote(session.run_state.state["model"]).isfinite().all():
        return "the global model is not finite, so check training.server"
    if training.fit is not None:  # which refuses training.clip_norm
        return "lower training.optimizer.lr or check training.fit"
    if session.federation.method_traits.gradients:
        return "lower training.optimizer.lr or set training.clip_norm"
    return "lower training.optimizer.lr"


def _count_traffic(
    session: Session, broadcast: Broadcast, receivers: int, outcome: Outcome, logged_bytes: int
) -> Traffic:
    """Count the bytes that all clients upload and download in a round."""
    federation = session.federation
    clients = federation.run_info.clients
    layout = federation.method.layout
    sizes = message_sizes(outcome, broadcast, layout)
    if sizes:  # messages differ in size, as with compression
        upload = sum(sizes.values())
    else:
        senders = outcome.counts["admitted"] + outcome.counts["rejected"] + outcome.late + outcome.lost
        upload = row_bytes(broadcast, layout) * senders
    replays_log = federation.method_traits.replicated  # every client rebuilds the model from the update log
    download = logged_bytes * clients if replays_log else broadcast_bytes(broadcast) * receivers
    download += static_bytes(broadcast, session.run_state.round) * clients
    return Traffic(up=upload, down=download)
