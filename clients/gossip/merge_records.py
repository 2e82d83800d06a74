"""The inputs and the result of the task that merges the inboxes of a block of gossip peers.

There are N peers, k of which are the receivers of the block, and m messages. An inbox is a row of the sparse matrix
`received`, which holds the mixing weight of each message that has arrived.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from fedgen.basics.used_settings import used_settings
from fedgen.clients.gossip.training import Mail, Messages
from fedgen.clients.sharded_tables import select_rows
from fedgen.contracts import Diagnostics
from fedgen.network.topology.graph import Matrix, Mixing
from fedgen.parameters import Layout, Tensors

RejectedSenders = dict[int, tuple[str, int]]
"""Sender -> (reason of the first rejection, number of receivers that rejected it)."""


def count_rejection(rejected: RejectedSenders, sender: int, reason: str, receivers: int = 1) -> None:
    first_reason, count = rejected.get(sender, (reason, 0))
    rejected[sender] = (first_reason, count + receivers)


@dataclass(frozen=True)
class MergeInputs:
    """The inputs of a merge that all its blocks share.

    Attributes:
        round: The round number.
        layout: The layout of a message.
        own: [N, d], the models of all peers in that layout. For a rule with `sends_change`, each is followed by its
            last local update.
        other_state: {name: [N, ...]}, the rest of the peers' state.
        messages: The m messages.
        own_observations: {name: [N, ...]}, the results of `observe` for `own`; None if each block computes them.
        public: [N, d], with compression the copies of the models that the neighbours hold.
        mixing: The mixing of this round, as a matrix may replace it; None for that of `gossip.mixing`.
        start: [N, d], the models with which the peers began the round, if a server optimiser steps from these.
        attacker_gradients: Sender -> the gradient of its loss, if an attack on single inboxes uses gradients.
    """

    round: int
    layout: Layout
    own: Tensor
    other_state: Tensors
    messages: Messages
    own_observations: Tensors | None = None
    public: Tensor | None = None
    mixing: Mixing | None = None
    start: Tensor | None = None
    attacker_gradients: dict[int, Tensor] = field(default_factory=dict)

    def select(self, receivers: Tensor) -> MergeInputs:
        """Restrict the tables of all peers to the rows of receivers[k]."""
        other_state = {name: select_rows(table, receivers) for name, table in self.other_state.items()}
        own_observations = None
        if self.own_observations is not None:
            own_observations = {name: values[receivers] for name, values in self.own_observations.items()}
        public = None if self.public is None else select_rows(self.public, receivers)
        own = select_rows(self.own, receivers)
        start = None if self.start is None else select_rows(self.start, receivers)
        return replace(
            self, own=own, other_state=other_state, own_observations=own_observations, public=public, start=start
        )


@dataclass(frozen=True)
class Memories:
    """Receiver -> the memory that the rule, or an attack on that inbox, last returned."""

    rule: dict[int, Tensors] = field(default_factory=dict)
    attack: dict[int, Tensors] = field(default_factory=dict)

    def select(self, receivers: Sequence[int]) -> Memories:
        return Memories(
            rule={receiver: self.rule[receiver] for receiver in receivers if receiver in self.rule},
            attack={receiver: self.attack[receiver] for receiver in receivers if receiver in self.attack},
        )

    def with_updates(self, newer: Sequence[Memories]) -> Memories:
        """Return these memories, each replaced by the last of `newer` for its receiver."""
        rule = dict(self.rule)
        attack = dict(self.attack)
        for memories in newer:
            rule |= memories.rule
            attack |= memories.attack
        return Memories(rule, attack)


@dataclass(frozen=True)
class BlockInboxes:
    """The inputs of one block.

    Attributes:
        receivers: [k], the numbers of its peers.
        received: CSR [k, m], their inboxes.
        batched_memory: {name: [k, ...]}, the memory of a rule that merges all inboxes at once.
        memories: The memories of single inboxes.
    """

    receivers: Tensor
    received: Matrix
    batched_memory: Tensors
    memories: Memories

    def select(self, indices: Tensor) -> BlockInboxes:
        receivers = self.receivers[indices]
        return BlockInboxes(
            receivers=receivers,
            received=self.received[indices.numpy()],
            batched_memory={name: select_rows(value, indices) for name, value in self.batched_memory.items()},
            memories=self.memories.select(receivers.tolist()),
        )


@dataclass(frozen=True)
class Receivers:
    """The peers of a block just before they merge.

    Attributes:
        clients: [k], their numbers.
        base_models: [k, d], the models into which they merge.
        observations: {name: [k, ...]}, the results of `observe` for these.
        mail: The messages and the inboxes.
        batched_memory, memories: As in `BlockInboxes`.
    """

    clients: Tensor
    base_models: Tensor
    observations: Tensors
    mail: Mail
    batched_memory: Tensors
    memories: Memories


@dataclass(frozen=True)
class MergeReport:
    """The result of one block.

    Attributes:
        receivers: [k], the numbers of its peers.
        state: {name: [k, ...]}, their next state.
        rejected: The senders whose messages they have rejected.
        alone: The receivers with fewer messages than the rule needs.
        batched_memory, memories: As in `BlockInboxes`, for the next round.
        diagnostics: For all k inboxes, with NaN where an inbox has no value.
        lowered: Receiver -> the f that its rule tolerates, if rejections made it smaller than configured.
        used: The settings that have taken effect in the worker.
    """

    receivers: Tensor
    state: Tensors
    rejected: RejectedSenders
    alone: list[int]
    batched_memory: Tensors
    memories: Memories
    diagnostics: Diagnostics
    lowered: dict[int, int]
    used: frozenset[str] = field(default_factory=used_settings, compare=False)
