"""One exchange between the server and its clients: the clients train, attackers act, and the server admits updates.

The outcome has an `Inbox` for the method. The rule runs only when the method asks that inbox for its aggregate.

A *row* is one client's update as a flat vector. The *quorum* says whether enough rows were admitted for the rule to
tolerate f Byzantine ones. If rejections leave too few for the configured `aggregation.f`, some of the rejected rows are
taken to be the Byzantine ones, and the quorum has a lower f.
"""

from dataclasses import dataclass, field, replace
from functools import partial

from torch import Tensor

from fedgen.aggregation.admission import HonestMean, Quorum, decide
from fedgen.clients.attacking import apply_attack, build_attack_context, find_honest_mean
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.reduction import reduction_of
from fedgen.contracts import Aggregation, Broadcast, Context, Inbox, Rows
from fedgen.errors import FedgenError
from fedgen.machine.device import HOST
from fedgen.parameters import Tensors
from fedgen.rows import GPU_WIDE, SLICE, LocalRows, Select
from fedgen.server.rounds.exchange.attacked_rows import encode_attacked_rows
from fedgen.server.rounds.exchange.collect_results import ExchangeResults, collect_results
from fedgen.server.rounds.exchange.derived_rows import TooFewRows, note_rejected
from fedgen.server.rounds.exchange.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.exchange.outcome import Outcome
from fedgen.server.rounds.exchange.server_inbox import build_inbox, empty_inbox, with_privacy_mechanism
from fedgen.server.rounds.exchange.server_tasks import (
    call_on_worker_gpu,
    server_keeps_client_state,
    train_on_root_samples,
)
from fedgen.server.rounds.loss_gradients import attacker_gradients, root_gradient
from fedgen.server.rounds.session import Session


def exchange(session: Session, broadcast: Broadcast, blocks: list[Tensor]) -> Outcome:
    """Send `broadcast` to the clients of `blocks`, receive their updates, and admit them.

    Raises FedgenError if every client failed, or if the method asks for rows that bypass central noise or a robust
    rule.
    """
    federation = session.federation
    _check_protections(session, broadcast)
    inputs = ExchangeInputs(session.run_state.round, broadcast, reduction_of(federation, broadcast))
    results = collect_results(session, inputs, blocks)
    # Central noise with a fixed divisor hides how many clients took part, so it is added even if none did.
    always_adds_noise = federation.privacy_mechanism.fixed_divisor is not None
    if always_adds_noise and not len(results.clients):
        outcome = _build_empty_outcome(session, broadcast, results)
    elif inputs.summed:
        outcome = _add_extras(_build_outcome_from_sums(session, inputs, results))
    else:
        outcome = _add_extras(_build_outcome_from_rows(session, inputs, results))
    if federation.only_workers_have_gpus:
        inbox = replace(outcome.inbox, on_gpu=partial(call_on_worker_gpu, session))
        outcome = replace(outcome, inbox=inbox)
    return outcome


def _check_protections(session: Session, broadcast: Broadcast) -> None:
    """Raise FedgenError if the broadcast asks for updates that bypass central noise or a robust rule."""
    federation = session.federation
    is_training_round = session.run_state.round >= 0
    protects_only_aggregates = federation.privacy_mechanism.linear
    if broadcast.reduce == "gather" and protects_only_aggregates and is_training_round:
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


def _add_extras(outcome: Outcome) -> Outcome:
    """Add to the inbox what the admitted clients sent besides their updates."""
    extras = outcome.extras
    if not extras:
        return outcome
    admitted_extras = {client: extras[client] for client in outcome.inbox.clients.tolist()}
    return replace(outcome, inbox=replace(outcome.inbox, extras=admitted_extras))


def _build_empty_outcome(session: Session, broadcast: Broadcast, results: ExchangeResults) -> Outcome:
    """Build the outcome of an exchange without updates, which central noise treats like any other."""
    return Outcome(
        inbox=empty_inbox(session, broadcast),
        quorum=Quorum(rows=0, f=0, needed=0, rejected=len(results.rejected), configured_f=0),
        reports=results.reports,
        rejected=results.rejected,
        failed=results.failed,
    )


def _build_outcome_from_sums(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> Outcome:
    """Build the outcome of updates that the blocks have summed."""
    federation = session.federation

    def aggregate() -> Aggregation:
        if results.sums is None:
            # Secure aggregation cannot remove its masks from the sum if too many clients have dropped out.
            raise TooFewRows("the sum of the updates could not be unmasked")
        return Aggregation(results.sums.aggregate)

    combine = with_privacy_mechanism(session, inputs.broadcast, results.clients, results.weights, aggregate)
    quorum = _relax_quorum_without_rule(inputs, federation.quorum(len(results.clients), len(results.rejected)))
    inbox = Inbox(
        clients=results.clients,
        weights=results.weights,
        updates=None,
        combine=combine,
        f=quorum.f,
        expected=federation.privacy_mechanism.fixed_divisor,
    )
    return Outcome(
        inbox=inbox,
        quorum=quorum,
        reports=results.reports,
        rejected=results.rejected,
        failed=results.failed,
        honest_mean=_compute_honest_mean_from_sum(session, inputs, results),
    )


def _compute_honest_mean_from_sum(
    session: Session, inputs: ExchangeInputs, results: ExchangeResults
) -> HonestMean | None:
    """Return the mean of the honest updates from their weighted sum, if the blocks have returned one."""
    if results.sums is None or results.sums.honest is None:
        return None
    is_honest = ~session.federation.byzantine_among(results.clients, inputs.round)
    honest_weight = results.weights[is_honest].sum()
    if not honest_weight > 0:
        return None
    # The sum is passed as a single row, whose coefficient turns it into the mean.
    honest_sum = results.sums.honest
    rows = LocalRows(honest_sum[None], SLICE if honest_sum.device == HOST else GPU_WIDE)
    return HonestMean(rows, 1 / honest_weight[None], inputs.broadcast.reply_layout)


def _build_outcome_from_rows(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> Outcome:
    """Build the outcome of updates that stay with the workers, after an omniscient attack and network faults."""
    federation = session.federation
    run_state = session.run_state
    broadcast = inputs.broadcast
    # Memories are about training updates; setup exchanges neither see nor change them.
    has_memories = broadcast.phase == "train"
    old_attack_memory = run_state.attack_memory if has_memories else {}
    rule_memory = run_state.rule_memory if has_memories else {}
    root = train_on_root_samples(session, inputs)  # the server's own update, for rules such as FLTrust
    root_row = None if root is None else root.row
    rule_context = federation.context(
        broadcast.reference, broadcast.reply_layout, results.clients, run_state.round, memory=rule_memory, root=root_row
    )
    if federation.rule.uses_loss_gradient:
        rule_context = replace(rule_context, loss_gradient=partial(root_gradient, session, broadcast.start))

    # 1. An attack that needs to see all honest rows acts now. Any other has acted within the blocks.
    sent = _apply_omniscient_attack(session, broadcast, results, rule_context, old_attack_memory)

    # 2. The network loses or delays messages. Only SPSA simulates that here, and its rows are never summed.
    is_lost = federation.participants.lost(results.clients, run_state.round)
    is_late = federation.participants.late(results.clients, run_state.round) & ~is_lost
    is_received = ~(is_lost | is_late)
    rows = sent.rows
    weights = sent.weights
    if not bool(is_received.all()):
        rows = rows.map(Select(is_received))
        weights = weights[is_received]
        rule_context = replace(rule_context, clients=results.clients[is_received])

    # 3. `decide` checks the quorum. The blocks have rejected invalid rows, so limits apply again only after an attack.
    limits = federation.limits(broadcast.changes) if sent.is_attacked else None
    decision = decide(federation.rule, rows, weights, rule_context, limits=limits, rejected=len(results.rejected))
    rejected = {} if decision.admission is None else decision.admission.reasons_by_client(rule_context.clients)
    for client, reason in rejected.items():
        note_rejected(session, client, reason)
    return Outcome(
        inbox=build_inbox(session, broadcast, decision),
        quorum=_relax_quorum_without_rule(inputs, decision.quorum),
        reports=results.reports,
        rejected=results.rejected | rejected,
        failed=results.failed,
        late=int(is_late.sum()),
        lost=int(is_lost.sum()),
        attack_memory=sent.attack_memory if has_memories else None,
        root=root if server_keeps_client_state(broadcast) else None,
        honest_mean=find_honest_mean(federation, decision) if broadcast.uses_aggregator else None,
        crafted_sizes=sent.crafted_sizes,
    )


@dataclass(frozen=True)
class _SentRows:
    """The rows[n, d] and weights[n] after any attack. With compression, `crafted_sizes` has each attacker's bytes."""

    rows: Rows
    weights: Tensor
    attack_memory: Tensors
    is_attacked: bool = False
    crafted_sizes: dict[int, int] = field(default_factory=dict)


def _apply_omniscient_attack(
    session: Session, broadcast: Broadcast, results: ExchangeResults, rule_context: Context, memory: Tensors
) -> _SentRows:
    federation = session.federation
    # The attack is told the f that the rule will use, which rejections in the blocks may have lowered.
    quorum = federation.quorum(len(results.weights), len(results.rejected))
    attack_context = build_attack_context(
        federation,
        replace(rule_context, f=quorum.f),
        results.weights,
        memory=memory,
        gradients=attacker_gradients(session, broadcast, results.clients),
    )
    is_byzantine = attack_context.byzantine
    if not (federation.attack.omniscient and is_byzantine.any()):
        return _SentRows(results.updates, results.weights, memory)
    warn_if_disarmed(session, is_byzantine)
    crafted_rows, weights, new_memory = apply_attack(federation, results.updates, attack_context)
    rows, crafted_sizes = encode_attacked_rows(session, broadcast, results, crafted_rows, is_byzantine)
    return _SentRows(rows, weights, new_memory, is_attacked=True, crafted_sizes=crafted_sizes)


def _relax_quorum_without_rule(inputs: ExchangeInputs, quorum: Quorum) -> Quorum:
    """Return the quorum of an exchange. One row is enough if no rule is applied."""
    if inputs.broadcast.uses_aggregator:
        return quorum
    return replace(quorum, f=quorum.configured_f, needed=1)
