"""Divides the blocks of an exchange among the workers, and decides which results stay on their nodes.

A *plan* is a list of blocks that one worker computes in one call, and a `PlanInputs` is a plan with its blocks' inputs.
Client state that stays on a node is cut into *pages* of consecutive clients. The plans affect time and traffic, but
never the result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.tree_sum import Subtree
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.groups import (
    PlanInputs,
    SharedPlanInputs,
    TrainedPlan,
    train_plan,
)
from fedgen.clients.sharded import OWN_PAGE_BYTES, Paging
from fedgen.parameters import Array
from fedgen.rows import columns_of
from fedgen.server.pools.placement import (
    PLAN_BYTES,
    assign_consecutive_to_nodes,
    most_common_node,
    round_robin,
    split_into_plans,
    split_into_subtrees,
)
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.plans import Plan, run_plans
from fedgen.server.store.client_store import IN_MEMORY_BYTES, PIECE_BYTES

TINY_ROW_BYTES = 256
"""Rows up to this size, such as those of SPSA, are smaller than a handle and return to the coordinator."""


class BlockPlanner:
    """Gives each worker a few plans of about equal cost, and sends them."""

    def __init__(self, session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> None:
        self._session = session
        self._inputs = inputs
        self._blocks = blocks
        self._layout = inputs.broadcast.reply_layout
        self._block_sizes = [block.numel() for block in blocks]  # len() of a tensor is slow for hundreds of blocks
        self._costs = self._estimate_costs()
        self._has_tiny_rows = self._layout.size * self._layout.dtype.itemsize <= TINY_ROW_BYTES
        self._has_small_results = inputs.summed or self._has_tiny_rows  # a plan then returns no more than a block
        self._subtree_by_block: dict[int, Subtree] = {}

    def train(self, skipped_blocks: Collection[int]) -> Iterator[tuple[Plan, TrainedPlan | BlockFailure]]:
        """Train all blocks but the skipped ones, and yield each plan with its result."""
        block_nodes = self._find_nodes_with_state()
        max_plan_size = self._limit_plan_size(is_state_on_nodes=all(block_nodes))
        if self._inputs.summed:
            plans = self._plan_sums(max_plan_size, skipped_blocks)
        else:
            block_nodes = self._balance_nodes(block_nodes)
            node_by_block = {number: node for number, node in enumerate(block_nodes) if number not in skipped_blocks}
            plans = split_into_plans(node_by_block, self._costs, self._session.pool.nodes, max_plan_size)
        return run_plans([plan for plan in plans if plan], partial(self._send_plans, block_nodes))

    def find_subtree(self, plan: Plan) -> Subtree | None:
        """Return the part of the summation tree that a plan computes; None for several blocks that are not summed."""
        if len(plan) == 1:
            return Subtree(level=0, position=plan[0])
        return self._subtree_by_block.get(plan[0])

    def _estimate_costs(self) -> Array:
        """Return the relative cost of each block: its clients, plus their samples if they train for whole epochs."""
        federation = self._session.federation
        costs = np.array(self._block_sizes)
        trains_by_epochs = federation.learner.trainer.steps is None and federation.method_traits.gradients
        if trains_by_epochs:
            costs = costs + np.array([float(federation.counts[block].sum()) for block in self._blocks])
        return costs

    def _find_nodes_with_state(self) -> list[str]:
        """Return for each block the node that holds its clients' state, or "" if any node will do."""
        if not self._session.pool.remote:
            return [""] * len(self._blocks)
        return [self._session.node_of(block) for block in self._blocks]

    def _balance_nodes(self, nodes_with_state: list[str]) -> list[str]:
        """Give each worker an equal share of consecutive blocks. Gossip peers on a cluster stay where they are."""
        session = self._session
        if session.federation.run_info.gossip and session.pool.remote:
            return nodes_with_state
        return assign_consecutive_to_nodes(self._costs, session.pool.nodes, nodes_with_state)

    def _plan_sums(self, max_plan_size: int, skipped_blocks: Collection[int]) -> list[Plan]:
        """Return plans that are subtrees of the summation, so that each worker can add its blocks."""
        plans = []
        for subtree in split_into_subtrees(self._costs, len(self._session.pool.nodes), max_plan_size):
            numbers = subtree.leaves(len(self._blocks))
            self._subtree_by_block |= dict.fromkeys(numbers, subtree)
            plans.append([number for number in numbers if number not in skipped_blocks])
        return plans

    def _limit_plan_size(self, is_state_on_nodes: bool) -> int:
        """Return the most blocks whose updates and client state fit into the memory that one plan may take."""
        if not (self._has_small_results or self._session.pool.remote):
            return 1
        block_size = max(self._block_sizes, default=1)
        state_bytes = block_size * self._session.run_state.clients.row_bytes
        update_bytes = 0
        if not self._has_small_results:
            update_bytes = block_size * self._layout.size * self._layout.dtype.itemsize
        max_blocks = PLAN_BYTES // max(1, state_bytes + update_bytes)
        if is_state_on_nodes:
            return max_blocks
        return min(max_blocks, PIECE_BYTES // max(1, state_bytes))  # the coordinator reads only so much state at once

    def _choose_paging(self) -> Paging | None:
        """Return how client state is cut into pages that stay on the nodes, or None if it returns to this process.

        1. Large state stays, if the next round can use its pages. Small models share a page, which is of use only if
           every round has the same blocks.
        2. With the collective transport, returned state is copied to every worker. If that would be too much, each
           client gets its own page.
        3. Any other state returns.
        """
        federation = self._session.federation
        model_bytes = federation.method.layout.size * federation.method.layout.dtype.itemsize
        # Clients may keep state of the size of their update, such as an optimiser's, or declare whole models.
        may_have_large_state = not self._has_tiny_rows or federation.method.kept_rows > 0
        has_same_blocks_every_round = sum(self._block_sizes) == federation.experiment.data.clients
        if may_have_large_state and (has_same_blocks_every_round or model_bytes >= OWN_PAGE_BYTES):
            return Paging.of(self._blocks, model_bytes)
        if self._session.transport.keeps_on_device and federation.run_info.clients * model_bytes > IN_MEMORY_BYTES:
            return Paging(rows_per_page=1, pages_per_block=max(self._block_sizes, default=1))
        return None

    def _send_plans(self, block_nodes: list[str], plans: list[Plan]) -> Iterator[TrainedPlan | BlockFailure]:
        """Send each plan to a node, and yield the results in the order of the plans."""
        session = self._session
        training = SharedPlanInputs(
            inputs=self._inputs,
            blocks=len(self._blocks),
            paging=self._choose_paging(),
            leaves_sum_on_node=self._inputs.summed and session.transport.leaves_sum_on_node(self._layout.size),
            leaves_rows_on_node=not self._has_small_results,
            keeps_on_device=session.transport.keeps_on_device,
        )

        def build_group(plan_index: int) -> PlanInputs:
            return PlanInputs(
                {number: session.build_block_inputs(self._blocks[number]) for number in plans[plan_index]}
            )

        client_counts = [sum(self._block_sizes[number] for number in plan) for plan in plans]
        groups = TaskItems(len(plans), build_group, self._choose_plan_nodes(plans, block_nodes), client_counts)
        if training.leaves_rows_on_node:
            self._prefetch_large_chunks(groups)
        return session.transport.broadcast(train_plan, groups, training, self._count_remote_values(training, plans))

    def _choose_plan_nodes(self, plans: list[Plan], block_nodes: list[str]) -> list[str]:
        plan_nodes = [most_common_node(block_nodes[number] for number in plan) for plan in plans]
        if not self._inputs.summed:  # these blocks are balanced already
            return plan_nodes
        block_costs = self._costs.tolist()
        plan_costs = np.array([sum(block_costs[number] for number in plan) for plan in plans])
        return assign_consecutive_to_nodes(plan_costs, self._session.pool.nodes, plan_nodes)

    def _count_stripes(self) -> int:
        """Return the number of ranges of columns into which kept updates are cut. A plan has one chunk in each."""
        return len(columns_of(self._layout.size, self._inputs.stripe_width))

    def _prefetch_large_chunks(self, groups: TaskItems[PlanInputs]) -> None:
        """Let each finished chunk travel to the node that will aggregate its columns, while other plans still train."""
        chunk_bytes = groups.sizes[0] * self._inputs.stripe_width * torch.float32.itemsize
        if chunk_bytes >= OWN_PAGE_BYTES:
            stripe_nodes = round_robin(self._count_stripes(), self._session.pool.nodes)
            groups.find_prefetches = lambda result: zip(result.chunks, stripe_nodes, strict=True)

    def _count_remote_values(self, training: SharedPlanInputs, plans: list[Plan]) -> int:
        """Return the most values that a plan leaves on its node: its sum, chunks and pages. The pool needs that."""
        count = 0
        if training.leaves_sum_on_node:
            count += 1
        if training.leaves_rows_on_node:
            count += self._count_stripes()
        if training.paging:
            count += training.paging.pages_per_block * max(map(len, plans))
        return count
