"""The second half of a gossip round, synchronous or asynchronous: peers merge the models that they have received.

A *table* is a tensor with one row for each of the N peers. On a cluster it refers to *pages* of rows on the nodes.

What a rule remembers between rounds has one of two forms. A *batched* rule merges all inboxes of a block in one call,
and its `batched_memory` is tables, which the run state keeps as `rule_memory`. Any other rule is called once per inbox,
as some attacks are, and `memories` has a separate dictionary for each receiver.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.basics.used_settings import mark_used
from fedgen.clients.gossip.merge_records import (
    Memories,
    MergeInputs,
    MergeReport,
    RejectedSenders,
    count_rejection,
)
from fedgen.clients.gossip.merging import choose_start_models
from fedgen.clients.gossip.training import Messages
from fedgen.clients.remote_tensors import Remote
from fedgen.clients.sharded_tables import drop_unused_pages, select_columns, write_rows
from fedgen.contracts import Broadcast, Diagnostics
from fedgen.errors import FedgenError
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Tensors
from fedgen.server.formatting import round_name
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.rounds.gossip.merge_workers import merge_blocks
from fedgen.server.rounds.gossip.peers import TableBuilder, copy_table
from fedgen.server.rounds.loss_gradients import attacker_gradients
from fedgen.server.rounds.session import Session


@dataclass(frozen=True)
class PeersAfterMerge:
    """All peers after the merge, before anything is committed.

    Attributes:
        state: {name: [N, ...]}, their next state.
        rejected: The senders whose messages a receiver has rejected.
        alone: The receivers that had too few messages to merge.
        batched_memory: {name: [N, ...]}, the memory of a rule that merges all inboxes at once.
        memories: For each receiver, the memory of a rule or an attack that is called once per inbox.
        diagnostics: The rule's diagnostics, with NaN for peers that did not merge.
    """

    state: Tensors
    rejected: RejectedSenders
    alone: list[int]
    batched_memory: Tensors
    memories: Memories
    diagnostics: Diagnostics


def merge_inboxes(
    session: Session,
    broadcast: Broadcast,
    blocks: list[Tensor],
    own_models: Tensor,
    messages: Messages,
    inbox_weights: Matrix,
    own_observations: Tensors | None = None,
    public_copies: Tensor | None = None,
) -> PeersAfterMerge:
    """Let peers merge the messages that they have received.

    Args:
        session: The running federation.
        broadcast: The broadcast of the round's training.
        blocks: The peers that merge.
        own_models: [N, d], the peers' own models after training. For a rule such as Delta-Sum, further columns hold
            each peer's last update.
        messages: The m messages.
        inbox_weights: [N, m] as CSR, the mixing weight that each peer gives to each message.
        own_observations: The norms and variances of `own_models`. With None, the workers compute them.
        public_copies: [N, d], with compression the copies of the models that the neighbours hold. Peers then merge
            into these, so `own_observations` is ignored.
    """
    federation = session.federation
    run_state = session.run_state
    peer_count = len(own_models)
    # `other_state` has the further tables, such as a server optimiser's momentum, but not what all peers share.
    excluded_names = federation.common_state | {"model"}
    other_state = {name: table for name, table in run_state.state.items() if name not in excluded_names}
    inputs = MergeInputs(
        round=run_state.round,
        layout=federation.sent_layout(broadcast.reply_layout),
        own=own_models,
        other_state=other_state,
        messages=messages,
        own_observations=own_observations if public_copies is None else None,
        public=public_copies,
        mixing=federation.network.mixing_in(run_state.round),
        start=choose_start_models(federation, broadcast.start),
    )
    if federation.attacks_inboxes(broadcast.phase):
        senders = torch.from_numpy(messages.senders[inbox_weights.indices])
        inputs = replace(inputs, attacker_gradients=attacker_gradients(session, broadcast, senders))

    # The new tables start as copies, unless every row will be overwritten.
    model_size = broadcast.start.shape[1]
    old_tables = {"model": select_columns(own_models, 0, model_size), **other_state}
    do_all_peers_merge = sum(len(block) for block in blocks) == peer_count
    if do_all_peers_merge:
        new_tables = {name: session.peer_storage.create_table(table) for name, table in old_tables.items()}
    else:
        new_tables = {name: copy_table(session.peer_storage, table) for name, table in old_tables.items()}
    collector = _MergeCollector(session, peer_count, new_tables)
    for report in merge_blocks(session, inputs, blocks, inbox_weights, new_tables):
        if isinstance(report, BlockFailure):
            raise FedgenError(f"{round_name(run_state.round)}: models could not be merged: {report.reason}")
        collector.add(report)
    return collector.finish()


class _MergeCollector:
    """Joins the reports of all blocks into tables with one row per peer."""

    def __init__(self, session: Session, peer_count: int, new_tables: Tensors) -> None:
        self._session = session
        self._new_tables = new_tables
        # Peers that do not merge keep their rows of a batched rule's memory. Other rules have no such tables.
        earlier_memory = session.run_state.rule_memory if session.federation.merges_batched else None
        self._batched_memory = TableBuilder(peer_count, earlier_memory)
        self._memories: list[Memories] = []
        self._scalar_diagnostics = TableBuilder(peer_count, fill_value=torch.nan)
        self._diagnostics_by_weight = TableBuilder(peer_count, fill_value=torch.nan)
        self._rejected: RejectedSenders = {}
        self._alone: list[int] = []
        self._lowered_f: dict[int, int] = {}  # receiver -> the f that its inbox still tolerates

    def add(self, report: MergeReport) -> None:
        for name, rows in report.state.items():
            write_rows(self._new_tables[name], report.receivers, rows)
        self._batched_memory.write(report.receivers, report.batched_memory)
        copied_memories = with_leaves(report.memories, Tensor, _detach_from_report)
        self._memories.append(copied_memories)
        self._scalar_diagnostics.write(report.receivers, _to_float64(report.diagnostics.scalars))
        self._diagnostics_by_weight.write(report.receivers, _to_float64(report.diagnostics.by_weight))
        mark_used(*report.used)  # the settings that have taken effect in the worker
        self._alone += report.alone
        self._lowered_f |= report.lowered
        for sender, (reason, receiver_count) in report.rejected.items():
            count_rejection(self._rejected, sender, reason, receiver_count)

    def finish(self) -> PeersAfterMerge:
        """Log the events of the merge, and return the peers."""
        run_state = self._session.run_state
        alone = sorted(self._alone)
        _log_events(self._session, self._rejected, alone, self._lowered_f)
        new_state = run_state.state | self._new_tables
        return PeersAfterMerge(
            state={name: drop_unused_pages(table) for name, table in new_state.items()},
            rejected=self._rejected,
            alone=alone,
            batched_memory=self._batched_memory.tensors,
            memories=run_state.memories.with_updates(self._memories),
            diagnostics=Diagnostics(
                scalars=self._scalar_diagnostics.tensors, by_weight=self._diagnostics_by_weight.tensors
            ),
        )


def _detach_from_report(tensor: Tensor) -> Tensor:
    """Copy a local tensor, which would otherwise keep the memory of a block's whole report alive."""
    return tensor if isinstance(tensor, Remote) else tensor.clone()


def _to_float64(tensors: Tensors) -> Tensors:
    return {name: value.double() for name, value in tensors.items()}


def _log_events(session: Session, rejected: RejectedSenders, alone: list[int], lowered_f: Mapping[int, int]) -> None:
    """Log rejected senders, receivers with too few messages to merge, and those whose rule withstands less than f."""
    journal = session.journal
    round = session.run_state.round
    for sender, (reason, receiver_count) in sorted(rejected.items()):
        journal.event("rejected", round, client=sender, reason=reason, receivers=receiver_count)
    if alone:
        journal.event("alone", round, clients=alone, reason="too few messages to merge")
    if lowered_f:
        f = session.federation.experiment.aggregation.f
        lowest = min(lowered_f.values())
        inboxes = f"{len(lowered_f)} inboxes withstand less, down to {lowest}"
        reason = f"aggregation.f = {f}, and with messages rejected {inboxes}"
        journal.event("bound_lowered", round, reason=reason, f=lowest, clients=sorted(lowered_f))
