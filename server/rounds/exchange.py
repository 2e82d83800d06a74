"""One exchange between the server and its clients: the clients train, attackers act, and the server admits updates.

The result has an `Inbox` for the method. The rule runs only when the method asks that inbox for its aggregate.

A *row* is one client's update as a flat vector. The *quorum* says whether enough rows were admitted for the rule to
tolerate f Byzantine ones. An *omniscient* attack sees all honest rows. The *root* update is the one that the server
computes on trusted samples of its own, for rules such as FLTrust.

The bound f is normally the *configured* one, `aggregation.f`. If so many rows are rejected that too few remain for it,
some of these are taken to be Byzantine, and the quorum has a lower *effective* f. The rule and the attack get that one.

Most methods let the rule combine the rows as they arrive. Some first *derive* other rows from them: the server of
`servergen` receives discriminators, and lets the rule combine the generator's gradients against these. The inbox then
has a `RowDerivation` (`derived.py`), which admits and aggregates such rows, and keeps the last result for the log.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torch import Tensor

from fedgen.aggregation.admission import Decision, HonestMean, Quorum, decide
from fedgen.basics.once import run_once
from fedgen.clients.attacking import apply_attack, build_attack_context, find_honest_mean
from fedgen.clients.cohort import (
    BlockClients,
    ExchangeInputs,
    RootUpdate,
    train_root,
)
from fedgen.clients.reduction import reduction_of
from fedgen.contracts import Aggregation, Broadcast, Inbox
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.rows import LocalRows, Select, total
from fedgen.server.pools.pool import BlockFailure, Result, results_or_raise
from fedgen.server.rounds.attacked_rows import encode_attacked_rows
from fedgen.server.rounds.collect_results import ExchangeResults, collect_results
from fedgen.server.rounds.derived import (
    TooFewRows,
    build_derivation,
    empty_inbox,
    note_rejected,
    with_privacy_mechanism,
)
from fedgen.server.rounds.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.outcome import Outcome
from fedgen.server.words import round_name
from fedgen.training.learner import Learner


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
        inbox = replace(outcome.inbox, on_gpu=partial(_call_on_worker_gpu, session))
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
        honest=_find_honest_mean(session, inputs, results),
    )


def _find_honest_mean(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> HonestMean | None:
    """Return the mean of the honest updates from their weighted sum, if the blocks have returned one."""
    if results.sums is None or results.sums.honest is None:
        return None
    is_honest = ~session.federation.byzantine_among(results.clients, inputs.round)
    honest_weight = results.weights[is_honest].sum()
    if not honest_weight > 0:
        return None
    # The sum is passed as a single row, whose coefficient turns it into the mean.
    return HonestMean(LocalRows(results.sums.honest[None]), 1 / honest_weight[None], inputs.broadcast.reply_layout)


def _build_outcome_from_rows(session: Session, inputs: ExchangeInputs, results: ExchangeResults) -> Outcome:
    """Build the outcome of updates that stay with the workers, after an omniscient attack and network faults."""
    federation = session.federation
    run_state = session.run_state
    broadcast = inputs.broadcast
    # Memories are about training updates; setup exchanges neither see nor change them.
    has_memories = broadcast.phase == "train"
    attack_memory = run_state.attack_memory if has_memories else {}
    rule_memory = run_state.rule_memory if has_memories else {}
    root = _train_on_root_samples(session, inputs)
    root_row = None if root is None else root.row
    context = federation.context(
        broadcast.reference, broadcast.reply_layout, results.clients, run_state.round, memory=rule_memory, root=root_row
    )

    # 1. An omniscient attack replaces updates, which then have to be admitted again.
    rows = results.updates
    weights = results.weights
    crafted_sizes: dict[int, int] = {}
    # The attack is told the f that the rule will use, which rejections in the blocks may have lowered.
    effective_f = federation.quorum(len(weights), len(results.rejected)).f
    attack_context = build_attack_context(federation, replace(context, f=effective_f), weights, memory=attack_memory)
    is_attacked = federation.attack.omniscient and bool(attack_context.byzantine.any())
    if is_attacked:
        warn_if_disarmed(session, attack_context.byzantine)
        rows, weights, attack_memory = apply_attack(federation, rows, attack_context)
        rows, crafted_sizes = encode_attacked_rows(session, broadcast, results, rows, attack_context.byzantine)

    # 2. The network loses or delays messages. Only SPSA simulates that here, and its rows are never summed.
    is_lost = federation.participants.lost(results.clients, run_state.round)
    is_late = federation.participants.late(results.clients, run_state.round) & ~is_lost
    is_received = ~(is_lost | is_late)
    if not bool(is_received.all()):
        rows = rows.map(Select(is_received))
        weights = weights[is_received]
        context = replace(context, clients=results.clients[is_received])

    # 3. The server checks the quorum. The blocks have admitted the updates, so only attacked ones need limits again.
    limits = federation.limits(broadcast.changes) if is_attacked else None
    decision = decide(federation.rule, rows, weights, context, limits=limits, rejected=len(results.rejected))
    rejected = {} if decision.admission is None else decision.admission.reasons_by_client(context.clients)
    for client, reason in rejected.items():
        note_rejected(session, client, reason)
    return Outcome(
        inbox=_build_inbox(session, broadcast, decision),
        quorum=_relax_quorum_without_rule(inputs, decision.quorum),
        reports=results.reports,
        rejected=results.rejected | rejected,
        failed=results.failed,
        late=int(is_late.sum()),
        lost=int(is_lost.sum()),
        attack_memory=attack_memory if has_memories else None,
        root=root if _server_keeps_client_state(broadcast) else None,
        honest=find_honest_mean(federation, decision) if broadcast.uses_aggregator else None,
        crafted_sizes=crafted_sizes,
    )


def _relax_quorum_without_rule(inputs: ExchangeInputs, quorum: Quorum) -> Quorum:
    """Return the quorum of an exchange. One row is enough if no rule is applied."""
    if inputs.broadcast.uses_aggregator:
        return quorum
    return replace(quorum, f=quorum.configured_f, needed=1)


def _build_inbox(session: Session, broadcast: Broadcast, decision: Decision) -> Inbox:
    """Build the inbox of the admitted rows. It combines them as the broadcast asks, once the method needs that."""
    federation = session.federation
    rows = decision.updates
    weights = decision.weights
    context = decision.context
    derivation = None
    once = partial(run_once, collect=rows.collect)  # for `Inbox.once`, which only the collective transport needs
    if broadcast.reduce == "derive":
        # Derived rows are admitted again, which decides on their own f.
        context_with_configured_f = replace(context, f=decision.quorum.configured_f)
        derivation = build_derivation(session, broadcast, context_with_configured_f, weights, decision.quorum.rejected)
        once = partial(derivation.run_once, collect=rows.collect)

    def aggregate() -> Aggregation:
        if broadcast.reduce == "sum":
            return Aggregation(rows.map(total).collect()[0])
        return decision.aggregation

    return Inbox(
        clients=context.clients,
        weights=weights,
        updates=rows,
        combine=with_privacy_mechanism(session, broadcast, context.clients, weights, aggregate),
        f=context.f,
        derive=derivation,
        root=context.root,
        expected=federation.privacy_mechanism.fixed_divisor,
        once=once,
    )


def _call_on_worker_gpu(session: Session, function: Callable[[Learner, Tensors], Result], tensors: Tensors) -> Result:
    """Implement `Inbox.on_gpu` as a task of a worker, for which Ray has reserved the GPU."""
    results = session.pool.map(_call_with_learner, [function], tensors)
    (result,) = results_or_raise(results, f"{round_name(session.run_state.round)}: the server could not train")
    return result


def _call_with_learner(
    federation: Federation, tensors: Tensors, function: Callable[[Learner, Tensors], Result]
) -> Result:
    return function(federation.learner, tensors)


def _server_keeps_client_state(broadcast: Broadcast) -> bool:
    """Return whether the server's root training continues from round to round, as its own discriminator must."""
    return broadcast.reduce == "derive"


def _train_on_root_samples(session: Session, inputs: ExchangeInputs) -> RootUpdate | None:
    """Compute the server's own update, if the rule needs one. Raises FedgenError if that fails."""
    if session.federation.root_indices is None or not inputs.broadcast.uses_aggregator:
        return None
    server = session.federation.server_as_client
    client_state = session.run_state.clients.take(server) if _server_keeps_client_state(inputs.broadcast) else {}
    try:
        (root,) = session.pool.map(train_root, [BlockClients(server, client_state)], inputs)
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
