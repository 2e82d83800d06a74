"""Admits and aggregates rows that the server derives from the received ones, as often as the method asks.

A *row* is a flat vector from one client. Usually the rule combines the rows as they arrive. A method may instead
compute other rows from them, and pass these to `Inbox.derive`: the server of `servergen` receives discriminators, and
lets the rule combine the generator's gradients against them. Derived rows take the same steps as received ones:

1. The privacy mechanism acts on each row, for example by clipping it.
2. Invalid rows are rejected. The *quorum* says whether enough remain for the rule to tolerate f Byzantine ones.
3. The rule combines them, and the privacy mechanism adds its noise to the aggregate.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision, HonestMean, Limits, Quorum, decide
from fedgen.aggregation.filtering import with_all_rows
from fedgen.basics.run_once import Collect, run_once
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
class DerivationRecord:
    """What the calls of `Inbox.derive` have done so far, for the round's log and commit.

    Attributes:
        last_aggregation: The result of the rule's latest call, whose memory the next call continues.
        quorum: The quorum that has lowered f most, or else that of the latest call without groups, even if not met.
        aggregate_count: The number of aggregates, each of which is charged for privacy.
    """

    last_aggregation: Aggregation | None = None
    quorum: Quorum | None = None
    aggregate_count: int = 0

    def add_quorum(self, quorum: Quorum) -> None:
        """Keep this quorum, unless an earlier one has lowered f further."""
        earlier = self.quorum
        if earlier is None or not earlier.lowered or (quorum.lowered and quorum.f <= earlier.f):
            self.quorum = quorum


@dataclass
class RowDerivation:
    """The implementation of `Inbox.derive` for one round.

    Attributes:
        weights: [n], the weights of the clients whose received rows were admitted.
        context: What the rule is told about these clients and the round.
        limits: The bounds above which a row is rejected.
        mechanism_context: What the privacy mechanism is told about the clients and the round.
        rejected_count: The number of received rows that were rejected before any were derived.
        record: The calls so far.
        last_honest_mean: The mean of the honest rows in the latest call without groups. The log compares the aggregate
            with it. It refers to all rows, so it is not part of the record, which is sent between processes.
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

    def __post_init__(self) -> None:
        self.record = DerivationRecord()
        self.last_honest_mean: HonestMean | None = None
        self._logged_clients: set[int] = set()

    def __call__(self, derived: Derived) -> Aggregation:
        """Aggregate the derived rows. Raises TooFewRows if fewer are admitted than the rule needs."""
        mark_used(*RULE_KEYS, *CENTRAL_NOISE_KEYS)  # so that these settings are not reported as unused
        if derived.groups is None:
            aggregation = self._aggregate_all(derived)
        else:  # a method that clusters its clients gives the group of each row, and asks for the aggregate of one
            aggregation = self._aggregate_group(derived, is_member=on_host(derived.groups) == derived.group)
        self.record.aggregate_count += 1
        return aggregation

    def run_on_one_server[Result](self, work: Callable[[Collect], Result], collect: Collect) -> Result:
        """Implement `Inbox.once`: return work(collect), where collect() fetches all received rows.

        With the collective transport, every worker runs a copy of the server. Only one does the work, so the others
        receive its record together with the result.
        """

        def work_and_report(collect_rows: Collect) -> tuple[Result, DerivationRecord]:
            result = work(collect_rows)
            return result, self.record

        result, self.record = run_once(work_and_report, collect)
        return result

    @property
    def _rule_memory(self) -> Tensors:
        last_aggregation = self.record.last_aggregation
        return self.context.memory if last_aggregation is None else last_aggregation.memory

    @property
    def _adds_noise_without_clients(self) -> bool:
        """A mechanism that divides by a fixed number hides how many clients took part, even if none did."""
        return self.privacy_mechanism.fixed_divisor is not None

    def _aggregate_all(self, derived: Derived) -> Aggregation:
        clients = self.context.clients
        if self._adds_noise_without_clients and not len(clients):
            mechanism_context = self._build_mechanism_context(derived, clients, self.weights)
            return Aggregation(self.privacy_mechanism.combined(torch.zeros_like(derived.reference), mechanism_context))

        decision, rejections = self._admit(derived, clients, self.weights, self._rule_memory)
        self.record.add_quorum(decision.quorum)
        self.last_honest_mean = self.find_honest_mean(decision)
        if not decision.quorum.met:
            first_reason = next(iter(rejections.values()), "")
            raise TooFewRows(
                f"{decision.quorum.rows} of {len(clients)} derived updates were admitted, aggregation needs "
                f"{decision.quorum.needed}" + (f" ({first_reason})" if first_reason else "")
            )
        self.record.last_aggregation = self._combine(derived, decision)
        return self.record.last_aggregation

    def _aggregate_group(self, derived: Derived, is_member: Tensor) -> Aggregation:
        """Aggregate the rows of is_member bool[n] alone. A group with too few gets zeros, and the round continues."""
        if self.has_client_level_noise:
            raise FedgenError("aggregates of groups have no client-level privacy; set privacy.unit = 'sample'")

        # The rule has a separate memory for each group, whose names begin with this prefix.
        prefix = f"group{derived.group}."
        memory = self._rule_memory
        group_memory = {name.removeprefix(prefix): value for name, value in memory.items() if name.startswith(prefix)}

        group = replace(derived, rows=derived.rows[is_member], groups=None)
        aggregation = Aggregation(torch.zeros_like(derived.reference), memory=group_memory)
        if len(group.rows):
            decision, _ = self._admit(group, self.context.clients[is_member], self.weights[is_member], group_memory)
            if decision.quorum.lowered:
                self.record.add_quorum(decision.quorum)
            if decision.quorum.met:
                aggregation = self._combine(group, decision)

        new_memory = {prefix + name: value for name, value in aggregation.memory.items()}
        self.record.last_aggregation = Aggregation(aggregation.aggregate, memory={**memory, **new_memory})
        return aggregation

    def _admit(
        self, derived: Derived, clients: Tensor, weights: Tensor, rule_memory: Tensors
    ) -> tuple[Decision, dict[int, str]]:
        """Take steps 1 and 2. Return the admitted rows with their quorum, and the reason for each rejected client."""
        mechanism_context = self._build_mechanism_context(derived, clients, weights)
        rows = LocalRows(apply_to_sent(self.privacy_mechanism, derived.rows, mechanism_context), self.slice_width)
        rule_context = replace(
            self.context,
            clients=clients,
            reference=derived.reference,
            layout=derived.layout,
            memory=rule_memory,
            root=derived.root,
        )
        decision = decide(self.rule, rows, weights, rule_context, self.limits, self.rejected_count)
        assert decision.admission is not None
        rejections = decision.admission.reasons_by_client(clients)
        for client, reason in rejections.items():
            if client not in self._logged_clients:  # a client is logged only once per round
                self._logged_clients.add(client)
                self.log_rejection(client, reason)
        return decision, rejections

    def _combine(self, derived: Derived, decision: Decision) -> Aggregation:
        """Take step 3. The result also lists the rejected rows, with a coefficient of 0."""
        exact = decision.aggregation  # runs the rule
        mechanism_context = self._build_mechanism_context(derived, decision.context.clients, decision.weights)
        noisy = replace(exact, aggregate=self.privacy_mechanism.combined(exact.aggregate, mechanism_context))
        assert decision.admission is not None
        is_admitted = decision.admission.mask
        return noisy if is_admitted.all() else with_all_rows(noisy, is_admitted)

    def _build_mechanism_context(self, derived: Derived, clients: Tensor, weights: Tensor) -> MechanismContext:
        return replace(
            self.mechanism_context,
            clients=clients,
            weights=weights,
            layout=derived.layout,
            derived=True,
            aggregates=self.record.aggregate_count,
        )


def find_derivation(inbox: Inbox) -> RowDerivation | None:
    """Return the inbox's `RowDerivation`, or None if its method lets the rule combine the rows as they arrive."""
    return inbox.derive if isinstance(inbox.derive, RowDerivation) else None


def note_rejected(session: Session, client: int, reason: str) -> None:
    session.journal.event("rejected", session.run_state.round, client=client, reason=reason)
