"""Runs the merges of blocks of gossip peers on the pool, as `peer_workers.py` runs their training.

A *table* is a tensor with one row for each peer. The merged state takes one of three ways into its new tables:

- In this process, each block returns it.
- Worker processes on this machine write into the tables, which are then in shared memory.
- A worker on a cluster merges a *plan* of several blocks, and keeps the rows in *pages*, to which the tables refer.

For example, a node has 4 blocks of 8 peers, and its two workers get the plans [0, 1] and [2, 3]. Small models share a
page per block, so each plan leaves 2 pages on the node. Large models have a page each, which makes 16.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.clients.gossip.merge_records import (
    BlockInboxes,
    MergeInputs,
    MergeReport,
)
from fedgen.clients.gossip.merging import merge_peers
from fedgen.clients.gossip.peer_tasks import (
    MergeInPlace,
    MergePlan,
    PagedMerge,
    merge_in_place,
    merge_on_node,
    restrict_inputs,
)
from fedgen.clients.sharded_tables import Paging
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Tensors
from fedgen.server.pools.local.shared_memory import is_in_shared_memory
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.rounds.block_plans import Plan
from fedgen.server.rounds.gossip.peers import build_plan_items, run_plans_by_block
from fedgen.server.rounds.session import Session


def merge_blocks(
    session: Session, inputs: MergeInputs, blocks: list[Tensor], inbox_weights: Matrix, new_tables: Tensors
) -> Iterator[MergeReport | BlockFailure]:
    """Yield each block's report. It lacks the state that a worker has written into `new_tables` by itself.

    `inbox_weights` is CSR [N, m], the mixing weights with which the N peers have received the m messages.
    """
    run_state = session.run_state
    own_models = inputs.own  # [N, d]
    all_inboxes = BlockInboxes(
        receivers=torch.arange(len(own_models)),
        received=inbox_weights,
        batched_memory=run_state.rule_memory,
        memories=run_state.memories,
    )
    if session.pool.remote:
        return _merge_on_nodes(session, inputs, blocks, all_inboxes)
    inboxes_by_block = TaskItems.of_blocks(blocks, all_inboxes.select)
    in_shared_memory = {name: table for name, table in new_tables.items() if is_in_shared_memory(table)}
    if in_shared_memory:
        return session.pool.map(merge_in_place, inboxes_by_block, MergeInPlace(inputs, into=in_shared_memory))
    return session.pool.map(merge_peers, inboxes_by_block, inputs)


def _merge_on_nodes(
    session: Session, inputs: MergeInputs, blocks: list[Tensor], all_inboxes: BlockInboxes
) -> Iterator[MergeReport | BlockFailure]:
    """Merge each block on the node of its peers, and yield the reports in the order of the blocks."""
    own_models = inputs.own
    row_bytes = own_models.nbytes // len(own_models)
    plans = session.peer_storage.make_plans(dict(enumerate(blocks)), row_bytes)
    sender = _MergeSender(session, inputs, blocks, all_inboxes, Paging.of(blocks, row_bytes))
    results_by_block = run_plans_by_block(plans, sender.send)  # sends the blocks of a failed plan again, one by one
    for _, result in sorted(results_by_block.items()):
        if isinstance(result, BlockFailure):
            yield result
        else:
            report = result.join(session.pool.fetch)  # its state refers to the pages, which stay on the node
            yield report


@dataclass(frozen=True)
class _MergeSender:
    """Sends plans to the nodes of their peers. `paging` says how the workers cut the merged rows into pages."""

    session: Session
    inputs: MergeInputs
    blocks: list[Tensor]
    all_inboxes: BlockInboxes
    paging: Paging

    def send(self, plans: list[Plan]) -> Iterator[list[PagedMerge] | BlockFailure]:
        """Yield for each plan the results of its blocks, or its failure."""
        inputs_by_plan = build_plan_items(self.session, plans, self.blocks, self._build_plan_inputs)
        # The pool has to know in advance how many values a task may keep on its node.
        max_pages = self._count_pages_per_block() * max(len(plan) for plan in plans)
        return self.session.pool.map(merge_on_node, inputs_by_plan, shared=self.paging, keep=max_pages)

    def _build_plan_inputs(self, peers: Tensor, block_sizes: list[int]) -> MergePlan:
        """Select the models of a plan's peers, and only the messages that they have received."""
        plan_inputs, plan_inboxes = restrict_inputs(self.inputs, self.all_inboxes, peers)
        return plan_inputs, plan_inboxes, block_sizes

    def _count_pages_per_block(self) -> int:
        federation = self.session.federation
        # A rule or attack that sees one inbox at a time has a memory for each receiver. Those of a block share a page.
        if not federation.merges_batched or federation.attacks_inboxes("train"):
            return self.paging.pages_per_block + 1
        return self.paging.pages_per_block
