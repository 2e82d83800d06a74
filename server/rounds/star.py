"""Server-based (centralised) federated learning: one server, and a cohort of clients per round."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from fedgen.basics.own_code import check_return_type
from fedgen.clients.cohort import BlockReport
from fedgen.clients.remote import fetch_remote
from fedgen.contracts import Broadcast, Inbox
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import results_of
from fedgen.server.rounds.buffer import BufferedRound
from fedgen.server.rounds.client_tests import evaluate_clients
from fedgen.server.rounds.derived import TooFewRows
from fedgen.server.rounds.dispatch import Round, ScheduledRound, broadcast_bytes, row_bytes, static_bytes
from fedgen.server.rounds.exchange import NOBODY, Outcome, exchange
from fedgen.server.rounds.finish import RoundResult, finish_round
from fedgen.server.rounds.loop import Loop, PendingState, Session, Stopwatch
from fedgen.server.rounds.measures import Metrics, assess, evaluate_server, note_cohort, note_trust, own_metrics
from fedgen.server.store.checkpoint import RunState, digest
from fedgen.server.words import round_name
from fedgen.settings.choice import within
from fedgen.tracking.record import RoundRecord, Traffic
from fedgen.training.unlearning import unlearn_backdoors


class StarLoop(Loop):
    """The loop of server-based training: clients train, and the server aggregates their updates."""

    def check(self, federation: Federation) -> None:
        super().check(federation)
        experiment = federation.experiment
        quorum = federation.quorum(experiment.cohort_size)
        if not quorum.met:
            key = "buffer" if experiment.federation.buffer else "cohort"
            named = within(experiment.aggregation.rule, experiment.aggregation.wrappers)
            raise SettingError(
                f"aggregation.rule = {named} needs at least {quorum.needed} updates to "
                f"tolerate aggregation.f = {quorum.f}, but federation.{key} gives {quorum.rows}; lower aggregation.f, "
                f"change the parameters of the rule or raise the {key}"
            )

    def initial_state(self, federation: Federation) -> Tensors:
        return federation.method.initial_state(0)

    def final_model(self, federation: Components, state: Tensors, round: int) -> Tensor:
        return fetch_remote(state["model"])

    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        federation, run_state = session.federation, session.run_state
        clock = Stopwatch()
        method = federation.method
        round = run_state.round
        _admit_newcomers(session)
        # 1. The method's broadcast.
        broadcast = check_return_type(method.broadcast(run_state.state, round), Broadcast, method, "broadcast")
        # 2. The cohort, in blocks.
        plan = _plan_round(session, broadcast)
        blocks = plan.blocks
        note_redrawn(session, blocks)
        if broadcast.uses_aggregator and blocks:
            note_cohort(session, blocks)
        # 3. Clients train; attacks and admission act on their updates.
        outcome = exchange(plan.exchanging(), broadcast, blocks)
        schedule = plan.schedule(outcome)
        session.journal.event("admitted", round, clients=outcome.inbox.clients.tolist())
        clock.lap("train")
        # 4. The server aggregates; with too few updates the round is skipped and no state changes.
        state, skipped = run_state.state, _too_few(session, outcome)
        try:
            state = state if skipped else self.update_state(session, outcome.inbox)
        except TooFewRows as few:
            skipped = str(few)
        if skipped:
            session.journal.event("skipped", round, reason=skipped)
        elif outcome.decided.lowered:
            session.journal.event("bound_lowered", round, reason=outcome.decided.lowered, f=outcome.decided.f)
        log = method.log()
        logged = (b"", b"") if skipped or log is None else log.added(state)
        if logged[1]:
            session.journal.update(*logged)
        traffic = _traffic(session, broadcast, plan.receivers, outcome, len(logged[1]))
        trust = note_trust(session, outcome.inbox.clients, outcome.aggregation) | outcome.deviation
        state = _unlearn_if_due(session, state)
        clock.lap("aggregate")
        # 5. Evaluation on test and validation samples, and the commit.
        client_metrics = self.training_metrics(session, outcome.reports)

        def measure() -> tuple[Metrics, Tensors]:
            return self.evaluate_state(session, state, [] if skipped else outcome.kept, client_metrics), {}

        def commit(run_state: RunState) -> None:
            if not skipped:
                outcome.commit(run_state)
            run_state.schedule = schedule

        asked = torch.cat([NOBODY, *blocks])
        result = RoundResult(
            state, broadcast, outcome.inbox, asked, outcome.reports, outcome.counts, client_metrics, commit
        )
        evaluation = measure if evaluate else None
        return plan.extend_record(
            finish_round(session, result, evaluation, clock, bool(skipped), bytes=traffic, aggregation=trust)
        )

    def update_state(self, session: Session, inbox: Inbox) -> Tensors:
        """Return the server's state after its update. Raises TooFewRows if the round has to be skipped."""
        method, run_state = session.federation.method, session.run_state
        updated = method.server_update(run_state.state, inbox, run_state.round)
        checked = check_return_type(updated, dict, method, "server_update")
        return {name: canonical(value) for name, value in checked.items()}

    def training_metrics(self, session: Session, reports: Sequence[BlockReport]) -> Metrics:
        return own_metrics(session, reports, weighted=True)

    def evaluate_state(
        self, session: Session, state: Tensors, kept: Sequence[PendingState], reported: Metrics
    ) -> Metrics:
        """Evaluate a state that is not committed yet, with the client state and the metrics of its round."""
        return evaluate_server(session, state) | assess(session, state, kept) | evaluate_clients(session, state, kept)


def _plan_round(session: Session, broadcast: Broadcast) -> Round:
    experiment = session.federation.experiment
    if experiment.federation.buffer:
        return BufferedRound(session, broadcast)
    return (ScheduledRound if experiment.timed or experiment.resampled_by else Round)(session, broadcast)


def _admit_newcomers(session: Session) -> None:
    """Let newcomers rebuild the model from the update log. Raises FedgenError unless it is equal bit for bit."""
    federation, run_state = session.federation, session.run_state
    log = federation.method.log()
    if log is None or federation.method.setup_rounds:  # the log holds no exchange before round 0
        return
    if not (newcomers := federation.participants.newcomers(run_state.round).tolist()):
        return
    sent = session.journal.updates()
    digests = session.pool.map(_digests, [sent], run_state.state)
    ((sha256, of_others),) = results_of(digests, f"clients {newcomers} could not replay the log")
    if sha256 != of_others:
        raise FedgenError(f"clients {newcomers} reach a different model than the others by replaying the log")
    session.journal.event("newcomers", run_state.round, clients=newcomers, log_bytes=len(sent), sha256=sha256)


def _digests(federation: Federation, current: Tensors, sent: bytes) -> tuple[str, str]:
    log = federation.method.log()
    state = federation.method.initial_state(0)
    for _, after in log.replayed(state, sent, None) if log is not None and sent else ():
        state = after
    return digest(state), digest(current)


def note_redrawn(session: Session, blocks: list[Tensor]) -> None:
    """Log the Byzantine clients of this round if they are resampled. Fixed ones are in partition.json."""
    federation = session.federation
    round = session.run_state.round
    if federation.experiment.byzantine.redraw:
        cohort = torch.cat([NOBODY, *blocks])
        session.journal.event(
            "byzantine", round, clients=cohort[federation.byzantine_among(cohort, round)].sort().values.tolist()
        )


def _unlearn_if_due(session: Session, state: Tensors) -> Tensors:
    """Return the state after backdoor unlearning, if that is due. It comes last, so that no attacker can undo it."""
    experiment, round = session.federation.experiment, session.run_state.round
    if not experiment.aggregation.unlearning_samples or round + 1 != experiment.federation.rounds:
        return state
    results = session.pool.map(_unlearn, [round], {"model": state["model"]})
    (model,) = results_of(results, f"{round_name(round)}: the server could not unlearn backdoors")
    return {**state, "model": canonical(model.to(state["model"].device))}


def _unlearn(federation: Federation, state: Tensors, round: int) -> Tensor:
    """Unlearn as a task of a worker, which has the GPU if the run uses one."""
    learner, classes = federation.learner, federation.dataset.targets.outputs
    x, y = federation.samples_at(federation.trusted)
    lr, seed = federation.experiment.aggregation.unlearning_lr, federation.streams.seed_for("unlearning", 0, round)
    return unlearn_backdoors(learner.model, state["model"].to(learner.device), x, y, classes, lr, seed)


def _too_few(session: Session, outcome: Outcome) -> str:
    """Return the reason why the round is skipped, or "" if enough updates were admitted."""
    quorum = outcome.quorum
    experiment = session.federation.experiment
    everyone = session.run_state.round < 0
    fewest = experiment.min_clients_of(experiment.data.clients if everyone else experiment.cohort_size)
    if quorum.met and (fewest == 1 or quorum.rows >= fewest):  # with noise, a round of nobody counts like any other
        return ""
    if quorum.met:
        why = "secure aggregation needs" if experiment.federation.min_clients < fewest else "federation.min_clients ="
        return f"{quorum.rows} updates were admitted, and {why} {fewest}"
    less = f" (aggregation.f = {quorum.asked} less {quorum.rejected} rejected)" if quorum.rejected else ""
    short = f"{quorum.rows} updates were admitted, aggregation needs {quorum.needed} to tolerate f = {quorum.f}{less}"
    rejected = torch.tensor(list(outcome.rejected), dtype=torch.int64)
    byzantine = session.federation.byzantine_among(rejected, session.run_state.round).tolist()
    honest = next(
        (reason for reason, attacks in zip(outcome.rejected.values(), byzantine, strict=True) if not attacks), ""
    )
    if not honest:
        return short
    clip = " or set training.clip_norm" if session.federation.declared.traits.gradients else ""
    return f"{short}; honest updates were rejected ({honest}): lower training.optimizer.lr{clip}"


def _traffic(session: Session, broadcast: Broadcast, receivers: int, outcome: Outcome, logged: int) -> Traffic:
    """Count a row up per client, the broadcast (for replicas, the `logged` bytes) down, and lasting tensors once."""
    federation, clients = session.federation, session.federation.facts.clients
    senders = outcome.counts["admitted"] + outcome.counts["rejected"] + outcome.late + outcome.lost
    up = sum(outcome.sizes.values()) if outcome.sizes else row_bytes(broadcast, federation.method.layout) * senders
    down = logged * clients if federation.declared.traits.replicated else broadcast_bytes(broadcast) * receivers
    return Traffic(up, down + static_bytes(broadcast, session.run_state.round) * clients)
