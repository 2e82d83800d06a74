"""Runs the merges of blocks of gossip peers on the pool, as `peer_workers.py` runs their training.

A *table* is a tensor with one row for each peer. The merged state takes one of three ways into its new tables:

- In this process, each block returns it.
- Worker processes on this machine write into the tables, which are then in shared memory.
- A worker on a cluster merges a *plan* of several blocks, and keeps the rows in *pages*, to which the tables refer.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from fedgen.clients.merge_records import (
    BlockInboxes,
    MergeInputs,
    MergeReport,
)
from fedgen.clients.merging import merge_peers
from fedgen.clients.peer_tasks import (
    MergeInPlace,
    MergePlan,
    PagedMerge,
    merge_in_place,
    merge_on_node,
    restrict_inputs,
)
from fedgen.clients.sharded import Paging
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.pools.shared_memory import is_in_shared_memory
from fedgen.server.rounds.peers import build_plan_items, run_plans_by_block
from fedgen.server.rounds.plans import Plan
from fedgen.server.rounds.session import Session
from fedgen.topology.graph import Matrix


def merge_blocks(
    session: Session, inputs: MergeInputs, blocks: list[Tensor], inbox_weights: Matrix, new_tables: Tensors
) -> Iterator[MergeReport | BlockFailure]:
    """Yield each block's report. It lacks the state that a worker has written into `new_tables` by itself."""
    run_state = session.run_state
    all_inboxes = BlockInboxes(
        receivers=torch.arange(len(inputs.own)),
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
    """Merge each block on the node of its peers, which gets only the messages that they have received."""
    federation = session.federation
    row_bytes = inputs.own.nbytes // len(inputs.own)
    paging = Paging.of(blocks, row_bytes)
    pages_per_block = paging.pages_per_block
    # A rule or attack that sees one inbox at a time has a memory for each receiver. Those of a block share a page.
    if not federation.merges_batched or federation.attacks_inboxes("train"):
        pages_per_block += 1

    def build_plan_inputs(peers: Tensor, block_sizes: list[int]) -> MergePlan:
        plan_inputs, plan_inboxes = restrict_inputs(inputs, all_inboxes, peers)
        return plan_inputs, plan_inboxes, block_sizes

    def send_plans(plans: list[Plan]) -> Iterator[list[PagedMerge] | BlockFailure]:
        max_pages = pages_per_block * max(len(plan) for plan in plans)
        items = build_plan_items(session, plans, blocks, build_plan_inputs)
        return session.pool.map(merge_on_node, items, shared=paging, keep=max_pages)

    plans = session.peer_storage.make_plans(dict(enumerate(blocks)), row_bytes)
    results = run_plans_by_block(plans, send_plans)
    for _, result in sorted(results.items()):
        yield result if isinstance(result, BlockFailure) else result.join(session.pool.fetch)
