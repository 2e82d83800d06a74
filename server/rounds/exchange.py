"""One exchange between the server and its clients: train, attack and admit. The rule runs when the method asks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from torch import Tensor

from fedgen.aggregation.admission import AsSent, Decision, HonestMean, Quorum, decide
from fedgen.basics.once import run_once
from fedgen.clients.cohort import (
    BlockClients,
    BlockReport,
    ExchangeInputs,
    RootUpdate,
    apply_attack,
    attack_context_of,
    honest_among,
    train_root,
)
from fedgen.clients.compressing import ROWS, Resend, resent_sizes
from fedgen.clients.reduction import reduction_of
from fedgen.contracts import Aggregation, Broadcast, Inbox, Rows
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.rows import LocalRows, Select, total
from fedgen.server.pools.pool import BlockFailure, Result, results_of
from fedgen.server.rounds.answers import NOBODY as NOBODY
from fedgen.server.rounds.answers import ExchangeResults, collect_results
from fedgen.server.rounds.answers import note_failures as note_failures
from fedgen.server.rounds.derived import (
    RowDerivation,
    TooFewRows,
    derivation_of,
    empty_inbox,
    note_rejected,
    with_release,
)
from fedgen.server.rounds.loop import PendingState, Session, commit_clients
from fedgen.server.store.checkpoint import RunState
from fedgen.server.words import round_name
from fedgen.training.learner import Learner


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """An exchange after admission: the inbox for the method, and the state to keep if the round is committed.

    Attributes:
        inbox: The admitted updates.
        quorum: Whether they are enough for the rule.
        reports: The report of each block that did not fail as a whole.
        rejected: Client -> the reason why its update was rejected.
        failed: The number of clients that sent no update.
        late, lost: The numbers of messages that arrived too late, and that never arrived.
        attack_memory: The attack's new memory, or None if it keeps the one that it has.
        root: The server's own update, if its client state is to be kept.
        honest: The mean of the admitted honest updates, if there are Byzantine clients and a rule.
        crafted: Client -> the bytes of the compressed message that an omniscient attack has sent for it.
    """

    inbox: Inbox
    quorum: Quorum
    reports: list[BlockReport]
    rejected: dict[int, str]
    failed: int
    late: int = 0
    lost: int = 0
    attack_memory: Tensors | None = None
    root: RootUpdate | None = None
    honest: HonestMean | None = None
    crafted: dict[int, int] = field(default_factory=dict)

    @property
    def sizes(self) -> dict[int, int]:
        """Client -> the bytes of its message; empty without compression."""
        return {client: size for report in self.reports for client, size in report.sizes.items()} | self.crafted

    @property
    def extras(self) -> dict[int, bytes]:
        """Client -> what it sent besides its row, admitted or not."""
        return {client: data for report in self.reports for client, data in report.extras.items()}

    @property
    def counts(self) -> dict[str, int]:
        return {
            "admitted": len(self.inbox.clients),
            "rejected": len(self.rejected),
            "failed": self.failed,
            "late": self.late,
            "lost": self.lost,
        }

    @property
    def aggregation(self) -> Aggregation | None:
        """The last result of the rule in this round, or None if it has not run."""
        derive = self.inbox.derive
        return derive.last if isinstance(derive, RowDerivation) else self.inbox.outcome

    @property
    def deviation(self) -> dict[str, float]:
        """The distance and cosine between the aggregate and the honest mean; empty if they are unknown."""
        derive = self.inbox.derive
        honest = derive.honest if isinstance(derive, RowDerivation) else self.honest
        return {} if self.aggregation is None or honest is None else honest.deviation(self.aggregation.aggregate)

    @property
    def final_quorum(self) -> Quorum:
        """The decision on the rows that the rule received last."""
        derive = self.inbox.derive
        return derive.quorum if isinstance(derive, RowDerivation) and derive.quorum else self.quorum

    @property
    def kept(self) -> list[PendingState]:
        """The state of the admitted clients."""
        return [PendingState.of(report, self.inbox.clients) for report in self.reports if report.client_state]

    def commit(self, run_state: RunState) -> None:
        """Keep the state of the admitted clients, of the rule (if it ran) and of the attack."""
        commit_clients(run_state, self.reports, self.inbox.clients)
        if self.root is not None:
            run_state.clients.commit(self.root.client, self.root.client_state)
        if self.aggregation is not None:
            run_state.rule_memory = self.aggregation.memory
        if self.attack_memory is not None:
            run_state.attack_memory = self.attack_memory


def exchange(session: Session, broadcast: Broadcast, blocks: list[Tensor]) -> Outcome:
    """Send `broadcast` to the clients of `blocks`, receive their updates, and admit them.

    Raises FedgenError if every client failed, or if the method asks for rows that bypass central noise or a robust
    rule.
    """
    federation = session.federation
    _check_protections(session, broadcast)
    inputs = ExchangeInputs(session.run_state.round, broadcast, reduction_of(federation, broadcast))
    results = collect_results(session, inputs, blocks)
    if federation.privacy_mechanism.fixed_divisor is not None and not len(results.clients):
        outcome = _empty_outcome(session, broadcast, results)
    else:
        outcome = _with_extras((_summed_outcome if inputs.summed else _rows_outcome)(session, inputs, results))
    return _with_gpu(session, outcome) if federation.only_workers_have_gpus else outcome


def _check_protections(session: Session, broadcast: Broadcast) -> None:
    """Raise FedgenError if the broadcast asks for updates that bypass central noise or a robust rule."""
    federation = session.federation
    if broadcast.reduce == "gather" and federation.privacy_mechanism.linear and session.run_state.round >= 0:
        raise FedgenError(
            "[privacy] adds noise to aggregates, and training.method asks for the updates of individual clients; set "
            "privacy.epsilon with unit = 'sample', or privacy.release = 'local'"
        )
    if federation.run_info.robust and not (broadcast.uses_aggregator or broadcast.screened):
        raise FedgenError(
            f"training.method or one of its wrappers uses reduce = {broadcast.reduce!r} in phase {broadcast.phase!r}, "
            'which bypasses aggregation.rule; use reduce = "aggregate", declare screened = True if the method bounds '
            'each row itself, or accept the risk with aggregation.scope = "update"'
        )


def _with_extras(outcome: Outcome) -> Outcome:
    """Add to the inbox what the admitted clients sent besides their updates."""
    if not (extras := outcome.extras):
        return outcome
    admitted = {client: extras[client] for client in outcome.inbox.clients.tolist()}
    return replace(outcome, inbox=replace(outcome.inbox, extras=admitted))


def _with_gpu(session: Session, outcome: Outcome) -> Outcome:
    return replace(outcome, inbox=replace(outcome.inbox, on_gpu=partial(_on_gpu, session)))


def _empty_outcome(session: Session, broadcast: Broadcast, results: ExchangeResults) -> Outcome:
    """Build the outcome of an exchange without updates, which central noise treats like any other."""
    return Outcome(
        inbox=empty_inbox(session, broadcast),
        quorum=Quorum(rows=0, f=0, needed=0, rejected=len(results.rejected), asked=0),
        reports=results.reports,
        rejected=results.rejected,
        failed=results.failed,
    )


def _summed_outcome(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> Outcome:
    """Build the outcome of updates that the blocks have summed."""
    federation = session.federation

    def aggregation() -> Aggregation:
        if results.sums is None:
            raise TooFewRows("the sum of the updates could not be unmasked")
        return Aggregation(results.sums.aggregate)

    combine = with_release(session, inputs.broadcast, results.clients, results.weights, aggregation)
    quorum = _effective_quorum(inputs, federation.quorum(len(results.clients), len(results.rejected)))
    expected = federation.privacy_mechanism.fixed_divisor
    return Outcome(
        inbox=Inbox(results.clients, results.weights, updates=None, combine=combine, f=quorum.f, expected=expected),
        quorum=quorum,
        reports=results.reports,
        rejected=results.rejected,
        failed=results.failed,
        honest=_honest_of_sums(session, inputs, results),
    )


def _honest_of_sums(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> HonestMean | None:
    if results.sums is None or results.sums.honest is None:
        return None
    weight = results.weights[~session.federation.byzantine_among(results.clients, inputs.round)].sum()
    if not weight > 0:
        return None
    return HonestMean(LocalRows(results.sums.honest[None]), 1 / weight[None], inputs.broadcast.reply_layout)


def _rows_outcome(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> Outcome:
    """Build the outcome of updates that stay with the workers, after an omniscient attack and network faults."""
    federation, run_state = session.federation, session.run_state
    broadcast = inputs.broadcast
    # Memories are about training updates; setup exchanges neither see nor change them.
    has_memories = broadcast.phase == "train"
    attack_memory, rule_memory = (run_state.attack_memory, run_state.rule_memory) if has_memories else ({}, {})
    root = _root(session, inputs)
    root_row = None if root is None else root.row
    context = federation.context(
        broadcast.reference, broadcast.reply_layout, results.clients, run_state.round, memory=rule_memory, root=root_row
    )
    # 1. An omniscient attack replaces updates, which then have to be admitted again.
    rows, weights = results.updates, results.weights
    limits = None
    crafted: dict[int, int] = {}
    expected = federation.quorum(len(weights), len(results.rejected))
    attack_context = attack_context_of(federation, replace(context, f=expected.f), weights, memory=attack_memory)
    if federation.attack.omniscient and bool(attack_context.byzantine.any()):
        rows, weights, attack_memory = apply_attack(federation, rows, attack_context)
        rows, crafted = _resend(session, broadcast, results, rows, attack_context.byzantine)
        limits = federation.limits(broadcast.changes)
    # 2. The network loses or delays messages.
    lost = federation.participants.lost(results.clients, run_state.round)
    late = federation.participants.late(results.clients, run_state.round) & ~lost
    received = ~(lost | late)
    if not bool(received.all()):
        rows = rows.map(Select(received))
        weights = weights[received]
        context = replace(context, clients=results.clients[received])
    # 3. The server admits what has arrived.
    decision = decide(federation.rule, rows, weights, context, limits, len(results.rejected))
    rejected = {} if decision.admission is None else decision.admission.of(context.clients)
    for client, reason in rejected.items():
        note_rejected(session, client, reason)
    return Outcome(
        inbox=_inbox(session, broadcast, decision),
        quorum=_effective_quorum(inputs, decision.quorum),
        reports=results.reports,
        rejected=results.rejected | rejected,
        failed=results.failed,
        late=int(late.sum()),
        lost=int(lost.sum()),
        attack_memory=attack_memory if has_memories else None,
        root=root if broadcast.reduce == "derive" else None,
        honest=honest_among(federation, decision) if broadcast.uses_aggregator else None,
        crafted=crafted,
    )


def _resend(
    session: Session, broadcast: Broadcast, results: ExchangeResults, updates: Rows, byzantine: Tensor
) -> tuple[Rows, dict[int, int]]:
    """Encode the rows that an omniscient attack has changed. Return all rows, and the sizes of compressed messages."""
    updates = updates.map(AsSent(broadcast.reply_layout.dtype))
    if not session.federation.channel(broadcast.reply_layout, broadcast.local, broadcast.phase):
        return updates, {}
    tables, attackers = session.tables, results.clients[byzantine]
    honest, crafted = (tables.table(each.map(Select(byzantine)), attackers) for each in (results.updates, updates))
    resent = tables.compute(
        Resend(broadcast.reply_layout, broadcast.local, session.run_state.round), attackers, honest, crafted
    )
    return tables.put(updates, byzantine.nonzero().flatten(), resent[ROWS]), resent_sizes(attackers, resent)


def _effective_quorum(inputs: ExchangeInputs, quorum: Quorum) -> Quorum:
    """Return the quorum of an exchange. One row is enough if no rule is applied."""
    return quorum if inputs.broadcast.uses_aggregator else replace(quorum, f=quorum.asked, needed=1)


def _inbox(session: Session, broadcast: Broadcast, decision: Decision) -> Inbox:
    federation = session.federation
    rows, weights, context = decision.updates, decision.weights, decision.context
    derivation = None
    if broadcast.reduce == "derive":
        asked = replace(context, f=decision.quorum.asked)
        derivation = derivation_of(session, broadcast, asked, weights, decision.quorum.rejected)

    def aggregation() -> Aggregation:
        return Aggregation(rows.map(total).collect()[0]) if broadcast.reduce == "sum" else decision.aggregation

    return Inbox(
        clients=context.clients,
        weights=weights,
        updates=rows,
        combine=with_release(session, broadcast, context.clients, weights, aggregation),
        f=context.f,
        derive=derivation,
        root=context.root,
        expected=federation.privacy_mechanism.fixed_divisor,
        once=partial(run_once if derivation is None else derivation.run_once, collect=rows.collect),
    )


def _on_gpu(session: Session, function: Callable[[Learner, Tensors], Result], tensors: Tensors) -> Result:
    """Implement `Inbox.on_gpu` as a task of a worker, for which Ray has reserved the GPU."""
    results = session.pool.map(_with_learner, [function], tensors)
    (result,) = results_of(results, f"{round_name(session.run_state.round)}: the server could not train")
    return result


def _with_learner(federation: Federation, tensors: Tensors, function: Callable[[Learner, Tensors], Result]) -> Result:
    return function(federation.learner, tensors)


def _root(session: Session, inputs: ExchangeInputs) -> RootUpdate | None:
    """Compute the server's own update, if the rule needs one. Raises FedgenError if that fails."""
    if session.federation.root is None or not inputs.broadcast.uses_aggregator:
        return None
    server = session.federation.server
    state = session.run_state.clients.take(server) if inputs.broadcast.reduce == "derive" else {}
    try:
        (root,) = session.pool.map(train_root, [BlockClients(server, state)], inputs)
        if not isinstance(root, BlockFailure):
            return root
        reason = root.reason
    except FedgenError:
        raise
    except Exception as error:
        raise_if_bug()
        reason = format_exception(error)
    raise FedgenError(
        f"{round_name(inputs.round)}: the server could not train on its root samples: {reason}"
        f"{session.custom_code_hint(reason)}"
    )
