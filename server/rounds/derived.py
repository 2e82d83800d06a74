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

import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision, HonestMean, Limits, Quorum, decide
from fedgen.aggregation.filtering import with_all_rows
from fedgen.basics.once import Collect, Result, run_once
from fedgen.basics.used_settings import CENTRAL_NOISE_KEYS, RULE_KEYS, mark_used
from fedgen.contracts import Aggregation, Context, Derived, Inbox, Rule
from fedgen.errors import FedgenError
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors
from fedgen.privacy.release import MechanismContext, PrivacyMechanism, apply_to_sent
from fedgen.rows import LocalRows
from fedgen.server.rounds.session import Session


class TooFewRows(Exception):
    """Fewer derived rows were admitted than the rule needs."""


@dataclass
class RowDerivation:
    """The implementation of `Inbox.derive` for one round.

    The fields up to `rejected_count` are inputs. The others record the calls so far, for the round's log and commit.

    Attributes:
        weights: [n], the weights of the clients whose received rows were admitted.
        context: What the rule is told about these clients and the round.
        limits: The bounds above which a row is rejected.
        mechanism_context: What the privacy mechanism is told about the clients and the round.
        rejected_count: The number of received rows that were rejected before any were derived.
        last_aggregation: The result of the rule's latest call, whose memory the next call continues.
        last_quorum: The quorum of the latest call, even if it was not met.
        last_honest_mean: The mean of the honest rows in that call, with which the log compares the aggregate.
        aggregate_count: The number of aggregates so far, each of which is charged for privacy.
        logged_clients: The clients whose rejection has been logged, which happens once per round.
    """

    rule: Rule
    weights: Tensor
    context: Context
    limits: Limits
    slice_width: int
    log_rejection: Callable[[int, str], None]
    privacy_mechanism: PrivacyMechanism
    mechanism_context: MechanismContext
    find_honest_mean: Callable[[Decision], HonestMean | None]
    has_client_level_noise: bool = False
    rejected_count: int = 0
    last_aggregation: Aggregation | None = None
    last_quorum: Quorum | None = None
    last_honest_mean: HonestMean | None = None
    aggregate_count: int = 0
    logged_clients: set[int] = field(default_factory=set)

    def __call__(self, derived: Derived) -> Aggregation:
        """Aggregate the derived rows. Raises TooFewRows if fewer are admitted than the rule needs."""
        mark_used(*RULE_KEYS, *CENTRAL_NOISE_KEYS)  # so that these settings are not reported as unused
        if derived.groups is None:
            return self._aggregate_all(derived)
        # A method that clusters its clients gives the group of each row, and asks for the aggregate of one group.
        return self._aggregate_group(derived, is_member=on_host(derived.groups) == derived.group)

    @property
    def _rule_memory(self) -> Tensors:
        return self.context.memory if self.last_aggregation is None else self.last_aggregation.memory

    def _aggregate_all(self, derived: Derived) -> Aggregation:
        rule_context = replace(
            self.context,
            reference=derived.reference,
            layout=derived.layout,
            memory=self._rule_memory,
            root=derived.root,
        )
        mechanism_context = replace(
            self.mechanism_context, layout=derived.layout, derived=True, aggregates=self.aggregate_count
        )
        always_adds_noise = self.privacy_mechanism.fixed_divisor is not None  # which hides that no client took part
        if always_adds_noise and not len(self.weights):
            return self._add_noise(Aggregation(torch.zeros_like(derived.reference)), mechanism_context)

        # 1. The privacy mechanism acts on each row.
        rows = LocalRows(apply_to_sent(self.privacy_mechanism, derived.rows, mechanism_context), self.slice_width)

        # 2. `decide` admits the valid rows, and checks the quorum.
        decision = decide(self.rule, rows, self.weights, rule_context, self.limits, self.rejected_count)
        assert decision.admission is not None
        rejections = decision.admission.reasons_by_client(self.context.clients)
        self._log_new_rejections(rejections)
        self.last_quorum = decision.quorum
        self.last_honest_mean = self.find_honest_mean(decision)
        if not decision.quorum.met:
            reason = next(iter(rejections.values()), "")
            raise TooFewRows(
                f"{decision.quorum.rows} of {len(self.weights)} derived updates were admitted, aggregation needs "
                f"{decision.quorum.needed}" + (f" ({reason})" if reason else "")
            )

        # 3. Reading `decision.aggregation` runs the rule on the admitted rows.
        admitted_context = replace(mechanism_context, clients=decision.context.clients, weights=decision.weights)
        aggregation = self._add_noise(decision.aggregation, admitted_context)
        if rejections:  # the result lists these rows too, with a coefficient of 0
            aggregation = with_all_rows(aggregation, decision.admission.mask)
        self.last_aggregation = aggregation
        return aggregation

    def run_once(self, work: Callable[[Collect], Result], collect: Collect) -> Result:
        """Implement `Inbox.once` for work that aggregates derived rows.

        With the collective transport, every worker runs a copy of the server. Only one does the work, so the others
        receive the fields that it has changed here, together with its result.
        """

        def work_and_report(collect_here: Collect) -> tuple[Result, Aggregation | None, Quorum | None, int]:
            result = work(collect_here)
            return result, self.last_aggregation, self.last_quorum, self.aggregate_count

        result, self.last_aggregation, self.last_quorum, self.aggregate_count = run_once(work_and_report, collect)
        return result

    def _aggregate_group(self, derived: Derived, is_member: Tensor) -> Aggregation:
        """Aggregate the rows of is_member bool[n] alone. The rule has a separate memory for each group."""
        if self.has_client_level_noise:
            raise FedgenError("aggregates of groups have no client-level privacy; set privacy.unit = 'sample'")

        # A copy of this object aggregates, which knows only the group's clients and the group's part of the memory.
        prefix = f"group{derived.group}."
        memory = self._rule_memory
        group_memory = {name.removeprefix(prefix): value for name, value in memory.items() if name.startswith(prefix)}
        context = replace(self.context, clients=self.context.clients[is_member], memory=group_memory)
        group_derivation = replace(self, weights=self.weights[is_member], context=context, last_aggregation=None)
        group_rows = replace(derived, rows=derived.rows[is_member], groups=None)
        aggregation = group_derivation._aggregate_or_zeros(group_rows)

        # The copy has recorded the call only in its own fields.
        self.aggregate_count += 1
        new_memory = {prefix + name: value for name, value in aggregation.memory.items()}
        self.last_aggregation = Aggregation(aggregation.aggregate, memory={**memory, **new_memory})
        return aggregation

    def _aggregate_or_zeros(self, derived: Derived) -> Aggregation:
        """Aggregate all rows. With too few, return zeros, so that a small group does not make the round fail."""
        if len(derived.rows):
            with suppress(TooFewRows):
                return self._aggregate_all(derived)
        return Aggregation(torch.zeros_like(derived.reference), memory=self.context.memory)

    def _add_noise(self, aggregation: Aggregation, mechanism_context: MechanismContext) -> Aggregation:
        self.aggregate_count += 1
        return replace(aggregation, aggregate=self.privacy_mechanism.combined(aggregation.aggregate, mechanism_context))

    def _log_new_rejections(self, reasons: dict[int, str]) -> None:
        for client, reason in reasons.items():
            if client not in self.logged_clients:
                self.logged_clients.add(client)
                self.log_rejection(client, reason)


def find_derivation(inbox: Inbox) -> RowDerivation | None:
    """Return the inbox's `RowDerivation`, or None if its method lets the rule combine the rows as they arrive."""
    return inbox.derive if isinstance(inbox.derive, RowDerivation) else None


def note_rejected(session: Session, client: int, reason: str) -> None:
    session.journal.event("rejected", session.run_state.round, client=client, reason=reason)
