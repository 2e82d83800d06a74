"""Builds the `Inbox` from which a method's `server_update` takes the aggregate of the clients' updates, or *rows*.

The aggregate is computed only when the method asks for it, and then gets the privacy mechanism's noise.
`Broadcast.reduce` says what the method needs:

- "aggregate": the rule's result;
- "sum": the plain sum;
- "gather": the single rows;
- "derive": the rule's result for other rows, which the method computes from these (`derived_rows.py`).
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision
from fedgen.basics.run_once import run_once
from fedgen.basics.used_settings import CENTRAL_NOISE_KEYS, RULE_KEYS, mark_used
from fedgen.clients.attacking import find_honest_mean
from fedgen.contracts import Aggregation, Broadcast, Context, Inbox
from fedgen.contracts.reply import from_private_form
from fedgen.privacy.release import MechanismContext, private_parts
from fedgen.rows import LocalRows, total
from fedgen.server.rounds.exchange.derived_rows import RowDerivation, note_rejected
from fedgen.server.rounds.session import Session


def build_inbox(session: Session, broadcast: Broadcast, decision: Decision) -> Inbox:
    """Build the inbox of the admitted rows, which `decision` has with their weights."""
    federation = session.federation
    rows = decision.updates
    weights = decision.weights
    context = decision.context
    derivation = None
    if broadcast.reduce == "derive":
        # Derived rows are admitted separately, so they start from `aggregation.f` even if rejections have lowered f.
        context_with_configured_f = replace(context, f=decision.quorum.configured_f)
        derivation = _build_derivation(session, broadcast, context_with_configured_f, weights, decision.quorum.rejected)

    # With the collective transport, every worker runs a copy of the server. `Inbox.once` gives work to only one of
    # them, which can fetch all rows with `collect`.
    run_on_one_server = run_once if derivation is None else derivation.run_on_one_server
    once = partial(run_on_one_server, collect=rows.collect)

    def compute_aggregate() -> Aggregation:
        if broadcast.reduce == "sum":
            return Aggregation(rows.map(total).collect()[0])
        return decision.aggregation  # runs the rule

    return Inbox(
        clients=context.clients,
        weights=weights,
        updates=rows,
        combine=with_privacy_mechanism(session, broadcast, context.clients, weights, compute_aggregate),
        f=context.f,
        derive=derivation,
        root=context.root,  # the server's own update, for a rule that compares with one
        expected=federation.privacy_mechanism.fixed_divisor,  # replaces the number of clients, if that is private
        once=once,
    )


def empty_inbox(session: Session, broadcast: Broadcast) -> Inbox:
    """Build the inbox of an exchange without clients. It still gets noise, as a skipped round would reveal this."""
    federation = session.federation
    clients = torch.empty(0, dtype=torch.int64)
    weights = torch.empty(0, dtype=torch.float64)
    zeros = torch.zeros_like(broadcast.reference)
    compute_noisy_aggregate = with_privacy_mechanism(session, broadcast, clients, weights, lambda: Aggregation(zeros))
    derivation = None
    if broadcast.reduce == "derive":
        context = federation.context(broadcast.reference, broadcast.reply_layout, clients, session.run_state.round)
        derivation = _build_derivation(session, broadcast, context, weights)
    rows = LocalRows(zeros.new_zeros(0, len(zeros)), federation.slice_width)
    return Inbox(
        clients=clients,
        weights=weights,
        updates=rows,
        combine=compute_noisy_aggregate,
        f=0,
        derive=derivation,
        expected=federation.privacy_mechanism.fixed_divisor,
    )


def with_privacy_mechanism(
    session: Session,
    broadcast: Broadcast,
    clients: Tensor,
    weights: Tensor,
    compute_aggregate: Callable[[], Aggregation],
) -> Callable[[], Aggregation]:
    """Wrap `compute_aggregate` so that the privacy mechanism is applied to its result."""

    def compute_noisy_aggregate() -> Aggregation:
        mark_used(*CENTRAL_NOISE_KEYS)  # the user is told of settings that never take effect
        if broadcast.uses_aggregator:
            mark_used(*RULE_KEYS)
        aggregation = compute_aggregate()
        mechanism_context = _build_mechanism_context(session, broadcast, clients, weights)
        noisy = session.federation.privacy_mechanism.combined(aggregation.aggregate, mechanism_context)
        # Clients convert some parts of a reply, such as running statistics, for clipping. That is undone here.
        parts = private_parts(broadcast, session.federation.run_info, session.federation.method.layout)
        return replace(aggregation, aggregate=from_private_form(noisy, parts))

    return compute_noisy_aggregate


def _build_derivation(
    session: Session, broadcast: Broadcast, context: Context, weights: Tensor, rejected: int = 0
) -> RowDerivation:
    """Build the `RowDerivation` for the rows of context.clients[n]."""
    federation = session.federation
    return RowDerivation(
        rule=federation.rule,
        weights=weights,
        context=context,
        limits=federation.limits(),
        slice_width=federation.slice_width,
        log_rejection=partial(note_rejected, session),
        privacy_mechanism=federation.privacy_mechanism,
        mechanism_context=_build_mechanism_context(session, broadcast, context.clients, weights),
        find_honest_mean=partial(find_honest_mean, federation),
        has_client_level_noise=federation.run_info.noisy_updates,
        rejected_count=rejected,
    )


def _build_mechanism_context(
    session: Session, broadcast: Broadcast, clients: Tensor, weights: Tensor
) -> MechanismContext:
    """Describe the rows that these clients sent for the privacy mechanism."""
    round = session.run_state.round
    return session.federation.mechanism_context(
        clients, weights, broadcast.reply_layout, round, broadcast.everyone, broadcast.reduce
    )
