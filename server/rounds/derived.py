"""Admits and aggregates rows that the server derives from the received ones, as often as the method asks.

A *row* is a flat vector from one client. Usually the rule combines the rows as they arrive. A method may instead
compute other rows from them, and pass these to `Inbox.derive`: the server of `servergen` receives discriminators, and
lets the rule combine the generator's gradients against them. Derived rows take the same steps as received ones:

1. The privacy mechanism acts on each row, for example by clipping it.
2. Invalid rows are rejected. The *quorum* says whether enough remain for the rule to tolerate f Byzantine ones.
3. The rule combines them, and the privacy mechanism adds its noise to the aggregate.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision, HonestMean, Limits, Quorum, decide
from fedgen.aggregation.filtering import with_all_rows
from fedgen.basics.once import Collect, Result, run_once
from fedgen.basics.used_settings import CENTRAL_NOISE_KEYS, RULE_KEYS, mark_used
from fedgen.clients.attacking import find_honest_mean
from fedgen.contracts import Aggregation, Broadcast, Context, Derived, Inbox, Rule
from fedgen.contracts.reply import from_private_form
from fedgen.errors import FedgenError
from fedgen.machine.device import on_host
from fedgen.privacy.release import MechanismContext, PrivacyMechanism, apply_to_sent, private_parts
from fedgen.rows import LocalRows
from fedgen.server.rounds.loop import Session


class TooFewRows(Exception):
    """Fewer derived rows were admitted than the rule needs."""


@dataclass
class RowDerivation:
    """The implementation of `Inbox.derive` for one round.

    Attributes:
        context: Describes the received rows, with the experiment's f. The rule gets it with the reference, layout and
            root of the derived rows.
        refuse: Logs that a client's derived row is rejected, with the reason.
        noisy: Whether the run has client-level noise.
        rejected: The number of received rows that were rejected.
        last: The result of the rule's latest call, whose memory the next call continues.
        quorum: The quorum of that call.
        honest: The mean of the honest rows in that call, with which the log compares the aggregate.
        calls: The number of aggregates so far, each of which is charged for privacy.
        refused: Client -> the reason for which it was first rejected.
    """

    rule: Rule
    weights: Tensor
    context: Context
    limits: Limits
    slice_width: int
    refuse: Callable[[int, str], None]
    privacy_mechanism: PrivacyMechanism
    mechanism_context: MechanismContext
    find_honest_mean: Callable[[Decision], HonestMean | None]
    noisy: bool = False
    rejected: int = 0
    last: Aggregation | None = None
    quorum: Quorum | None = None
    honest: HonestMean | None = None
    calls: int = 0
    refused: dict[int, str] = field(default_factory=dict)

    def __call__(self, derived: Derived) -> Aggregation:
        """Aggregate the derived rows. Raises TooFewRows if fewer are admitted than the rule needs."""
        mark_used(*RULE_KEYS, *CENTRAL_NOISE_KEYS)  # so that these settings are not reported as unused
        if derived.groups is not None:
            return self._aggregate_group(derived, on_host(derived.groups) == derived.group)
        context = replace(
            self.context,
            reference=derived.reference,
            layout=derived.layout,
            memory=self.context.memory if self.last is None else self.last.memory,
            root=derived.root,
        )
        mechanism_context = replace(self.mechanism_context, layout=derived.layout, derived=True, aggregates=self.calls)
        always_adds_noise = self.privacy_mechanism.fixed_divisor is not None  # which hides that no client took part
        if always_adds_noise and not len(self.weights):
            return self._add_noise(Aggregation(torch.zeros_like(derived.reference)), mechanism_context)
        rows = LocalRows(apply_to_sent(self.privacy_mechanism, derived.rows, mechanism_context), self.slice_width)
        decision = decide(self.rule, rows, self.weights, context, self.limits, self.rejected)
        assert decision.admission is not None
        reasons = decision.admission.reasons_by_client(self.context.clients)
        self._log_new_rejections(reasons)
        self.quorum = decision.quorum
        self.honest = self.find_honest_mean(decision)
        if not decision.quorum.met:
            reason = next(iter(reasons.values()), "")
            raise TooFewRows(
                f"{decision.quorum.rows} of {len(self.weights)} derived updates were admitted, aggregation needs "
                f"{decision.quorum.needed}" + (f" ({reason})" if reason else "")
            )
        mechanism_context = replace(mechanism_context, clients=decision.context.clients, weights=decision.weights)
        aggregation = self._add_noise(decision.aggregation, mechanism_context)
        self.last = with_all_rows(aggregation, decision.admission.mask) if reasons else aggregation
        return self.last

    def run_once(self, work: Callable[[Collect], Result], collect: Collect) -> Result:
        """Implement `Inbox.once` for work that aggregates derived rows.

        With the collective transport, every worker runs a copy of the server. Only one does the work, so the others
        receive the fields that it has changed here, together with its result.
        """

        def work_and_report(collect_here: Collect) -> tuple[Result, Aggregation | None, Quorum | None, int]:
            result = work(collect_here)
            return result, self.last, self.quorum, self.calls

        result, self.last, self.quorum, self.calls = run_once(work_and_report, collect)
        return result

    def _aggregate_group(self, derived: Derived, members: Tensor) -> Aggregation:
        """Aggregate the rows of members bool[n] alone, with the memory of their group."""
        if self.noisy:
            raise FedgenError("aggregates of groups have no client-level privacy; set privacy.unit = 'sample'")
        prefix = f"group{derived.group}."
        memory = self.context.memory if self.last is None else self.last.memory
        group_memory = {name.removeprefix(prefix): value for name, value in memory.items() if name.startswith(prefix)}
        context = replace(self.context, clients=self.context.clients[members], memory=group_memory)
        aggregate_group = replace(self, weights=self.weights[members], context=context, last=None)
        aggregation = Aggregation(torch.zeros_like(derived.reference), memory=group_memory)  # if it has too few rows
        if members.any():
            with suppress(TooFewRows):
                aggregation = aggregate_group(replace(derived, rows=derived.rows[members], groups=None))
        self.calls += 1
        new_memory = {prefix + name: value for name, value in aggregation.memory.items()}
        self.last = Aggregation(aggregation.aggregate, memory={**memory, **new_memory})
        return aggregation

    def _add_noise(self, aggregation: Aggregation, mechanism_context: MechanismContext) -> Aggregation:
        self.calls += 1
        return replace(aggregation, aggregate=self.privacy_mechanism.combined(aggregation.aggregate, mechanism_context))

    def _log_new_rejections(self, reasons: dict[int, str]) -> None:
        for client, reason in reasons.items():
            if client not in self.refused:
                self.refused[client] = reason
                self.refuse(client, reason)


def _build_mechanism_context(
    session: Session, broadcast: Broadcast, clients: Tensor, weights: Tensor
) -> MechanismContext:
    """Describe the rows that these clients sent for the privacy mechanism."""
    round = session.run_state.round
    return session.federation.mechanism_context(
        clients, weights, broadcast.reply_layout, round, broadcast.everyone, broadcast.reduce
    )


def with_privacy_mechanism(
    session: Session, broadcast: Broadcast, clients: Tensor, weights: Tensor, combine: Callable[[], Aggregation]
) -> Callable[[], Aggregation]:
    """Wrap `combine` so that the privacy mechanism is applied to its aggregate."""

    def combine_with_noise() -> Aggregation:
        mark_used(*CENTRAL_NOISE_KEYS, *(RULE_KEYS if broadcast.uses_aggregator else ()))
        aggregation = combine()
        mechanism_context = _build_mechanism_context(session, broadcast, clients, weights)
        parts = private_parts(broadcast, session.federation.run_info, session.federation.method.layout)
        released = session.federation.privacy_mechanism.combined(aggregation.aggregate, mechanism_context)
        return replace(aggregation, aggregate=from_private_form(released, parts))

    return combine_with_noise


def build_derivation(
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
        refuse=partial(note_rejected, session),
        privacy_mechanism=federation.privacy_mechanism,
        mechanism_context=_build_mechanism_context(session, broadcast, context.clients, weights),
        find_honest_mean=partial(find_honest_mean, federation),
        noisy=federation.run_info.noisy_updates,
        rejected=rejected,
    )


def empty_inbox(session: Session, broadcast: Broadcast) -> Inbox:
    """Build the inbox of an exchange without clients. It still gets noise, as a skipped round would reveal this."""
    federation = session.federation
    clients = torch.empty(0, dtype=torch.int64)
    weights = torch.empty(0, dtype=torch.float64)
    zeros = torch.zeros_like(broadcast.reference)
    combine = with_privacy_mechanism(session, broadcast, clients, weights, lambda: Aggregation(zeros))
    derivation = None
    if broadcast.reduce == "derive":
        context = federation.context(broadcast.reference, broadcast.reply_layout, clients, session.run_state.round)
        derivation = build_derivation(session, broadcast, context, weights)
    rows = LocalRows(zeros.new_zeros(0, len(zeros)), federation.slice_width)
    return Inbox(
        clients=clients,
        weights=weights,
        updates=rows,
        combine=combine,
        f=0,
        derive=derivation,
        expected=federation.privacy_mechanism.fixed_divisor,
    )


def note_rejected(session: Session, client: int, reason: str) -> None:
    session.journal.event("rejected", session.run_state.round, client=client, reason=reason)
