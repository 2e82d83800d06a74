"""Divides the blocks of clients among the workers, and decides which results stay on the workers' nodes.

A *plan* is a list of blocks that one worker trains in one call. Plans affect time and traffic, but never the result.
For example, 8 blocks may become the plans [0, 1, 2, 3] and [4, 5, 6, 7]. What these produce depends on the rule:

- The mean needs only the sum of the updates. Blocks are added in a fixed binary tree, so that any number of workers
  gives the same bits. Each plan therefore has to be a subtree, and produces one sum.
- The median needs the updates themselves, the *rows*. Any blocks may form a plan. Its rows are cut by columns into
  *chunks*, one for each *stripe*, which is the range of columns that one worker will aggregate.

In both cases, a plan also produces its clients' new state. If that stays on the node, it is cut by clients into
*pages*, so that a later round can read the state of a few clients.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.tree_sum import Subtree
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.groups import PlanInputs, SharedPlanInputs, TrainedPlan, train_plan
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
from fedgen.server.pools.pool import BlockFailure, FindPrefetches, TaskItems
from fedgen.server.rounds.plans import Plan, run_plans
from fedgen.server.rounds.session import Session
from fedgen.server.store.client_store import IN_MEMORY_BYTES, PIECE_BYTES

TINY_ROW_BYTES = 256
"""Rows up to this size, such as those of SPSA, are smaller than a handle and return to the coordinator."""

MIN_PREFETCH_BYTES = 1 << 18
"""Smaller chunks are not worth sending before they are needed."""

ANY_NODE = ""
"""Stands for the node of a block whose clients have no state on a particular node."""

ChooseNodes = Callable[[list[Plan]], list[str]]
"""Returns a node for each plan. It is a function, because the blocks of a failed plan run again as new plans."""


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
        self._leaves_rows_on_node = not inputs.summed and not self._has_tiny_rows
        self._subtree_by_block: dict[int, Subtree] = {}

    def train(self, skipped_blocks: Collection[int]) -> Iterator[tuple[Plan, TrainedPlan | BlockFailure]]:
        """Train all blocks but the skipped ones, and yield each plan with its result."""
        nodes_with_state = self._find_nodes_with_state()
        max_blocks = self._limit_plan_size(is_state_on_nodes=ANY_NODE not in nodes_with_state)
        if self._inputs.summed:
            plans, choose_nodes = self._plan_sums(nodes_with_state, max_blocks, skipped_blocks)
        else:
            plans, choose_nodes = self._plan_rows(nodes_with_state, max_blocks, skipped_blocks)
        return run_plans(plans, partial(self._send_plans, choose_nodes))

    def _plan_sums(
        self, nodes_with_state: list[str], max_blocks: int, skipped_blocks: Collection[int]
    ) -> tuple[list[Plan], ChooseNodes]:
        """Make plans that are subtrees of the fixed tree in which blocks are added. Then spread them over the nodes."""
        worker_nodes = self._session.pool.nodes
        plans = []
        for subtree in split_into_subtrees(self._costs, len(worker_nodes), max_blocks):
            numbers = subtree.leaves(len(self._blocks))
            self._subtree_by_block |= dict.fromkeys(numbers, subtree)
            plan = [number for number in numbers if number not in skipped_blocks]
            if plan:
                plans.append(plan)

        def choose_nodes(plans_to_send: list[Plan]) -> list[str]:
            block_costs = self._costs.tolist()
            plan_costs = np.array([sum(block_costs[number] for number in plan) for plan in plans_to_send])
            preferred_nodes = _find_nodes_of_plans(nodes_with_state, plans_to_send)
            return assign_consecutive_to_nodes(plan_costs, self._session.pool.nodes, preferred_nodes)

        return plans, choose_nodes

    def _plan_rows(
        self, nodes_with_state: list[str], max_blocks: int, skipped_blocks: Collection[int]
    ) -> tuple[list[Plan], ChooseNodes]:
        """Spread the blocks over the nodes. Then make plans of each node's blocks."""
        pool = self._session.pool
        if self._session.federation.run_info.gossip and pool.remote:
            block_nodes = nodes_with_state  # gossip peers stay with their models
        else:
            block_nodes = assign_consecutive_to_nodes(self._costs, pool.nodes, nodes_with_state)
        node_by_block = {number: node for number, node in enumerate(block_nodes) if number not in skipped_blocks}
        plans = split_into_plans(node_by_block, self._costs, pool.nodes, max_blocks)
        choose_nodes = partial(_find_nodes_of_plans, block_nodes)
        return plans, choose_nodes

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
        """Return for each block the node that holds its clients' state, or ANY_NODE if any node will do."""
        if not self._session.pool.remote:
            return [ANY_NODE] * len(self._blocks)
        return [self._session.node_of(block) for block in self._blocks]

    def _limit_plan_size(self, is_state_on_nodes: bool) -> int:
        """Return the most blocks whose updates and client state fit into the memory that one plan may take."""
        if self._leaves_rows_on_node and not self._session.pool.remote:
            return 1  # local calls are cheap, whereas joining the updates of several blocks would copy them
        block_size = max(self._block_sizes, default=1)
        state_bytes = block_size * self._session.run_state.clients.row_bytes
        update_bytes = 0
        if self._leaves_rows_on_node:
            update_bytes = block_size * self._layout.size * self._layout.dtype.itemsize
        max_blocks = PLAN_BYTES // max(1, state_bytes + update_bytes)
        if is_state_on_nodes:
            return max_blocks
        return min(max_blocks, PIECE_BYTES // max(1, state_bytes))  # the coordinator reads only so much state at once

    def _choose_paging(self) -> Paging | None:
        """Return how client state is cut into pages that stay on the nodes, or None if it returns to this process.

        The state of a client is taken to be about as large as the model. There are three outcomes:

        - State that may be large stays in pages, if the next round can use them.
        - Otherwise, each client gets a page if the collective transport would have to copy too much state.
        - In all other cases, the state returns.
        """
        federation = self._session.federation
        model_bytes = federation.method.layout.size * federation.method.layout.dtype.itemsize
        keeps_whole_models = federation.method.kept_rows > 0  # as SCAFFOLD and Ditto do
        may_have_large_optimizer_state = not self._has_tiny_rows  # that state is as large as an update
        may_be_large = keeps_whole_models or may_have_large_optimizer_state
        # A page that several clients share is of use to the next round only if they train together again.
        has_page_per_client = model_bytes >= OWN_PAGE_BYTES
        has_same_blocks_every_round = sum(self._block_sizes) == federation.experiment.data.clients
        if may_be_large and (has_page_per_client or has_same_blocks_every_round):
            return Paging.of(self._blocks, model_bytes)

        # The collective transport copies returned state to every worker. If that is too much, each client gets a page.
        is_collective_transport = self._session.transport.keeps_on_device
        if is_collective_transport and federation.run_info.clients * model_bytes > IN_MEMORY_BYTES:
            return Paging(rows_per_page=1, pages_per_block=max(self._block_sizes, default=1))
        return None

    def _send_plans(self, choose_nodes: ChooseNodes, plans: list[Plan]) -> Iterator[TrainedPlan | BlockFailure]:
        """Send each plan to a node, and yield the results in the order of the plans."""
        session = self._session
        shared = SharedPlanInputs(
            inputs=self._inputs,
            blocks=len(self._blocks),
            paging=self._choose_paging(),
            leaves_sum_on_node=self._inputs.summed and session.transport.leaves_sum_on_node(self._layout.size),
            leaves_rows_on_node=self._leaves_rows_on_node,
            keeps_on_device=session.transport.keeps_on_device,
        )

        def build_plan_inputs(plan_index: int) -> PlanInputs:
            return PlanInputs(
                {number: session.build_block_inputs(self._blocks[number]) for number in plans[plan_index]}
            )

        client_counts = [sum(self._block_sizes[number] for number in plan) for plan in plans]
        items = TaskItems(
            count=len(plans),
            make=build_plan_inputs,
            nodes=choose_nodes(plans),
            sizes=client_counts,
            find_prefetches=self._choose_prefetches(clients_per_plan=client_counts[0]),
        )
        max_references = self._count_remote_values(shared, plans)
        # The transport sends `shared` to the workers, and runs `train_plan` there for each item.
        return session.transport.broadcast(train_plan, items, shared, max_references)

    def _count_stripes(self) -> int:
        return len(columns_of(self._layout.size, self._inputs.stripe_width))

    def _choose_prefetches(self, clients_per_plan: int) -> FindPrefetches | None:
        """Return a function that pairs a plan's chunks with the nodes that will aggregate them, if they are large.

        The pool then sends each chunk there while other plans still train.
        """
        chunk_bytes = clients_per_plan * self._inputs.stripe_width * torch.float32.itemsize
        if not self._leaves_rows_on_node or chunk_bytes < MIN_PREFETCH_BYTES:
            return None
        stripe_nodes = round_robin(self._count_stripes(), self._session.pool.nodes)
        return lambda result: zip(result.chunks, stripe_nodes, strict=True)

    def _count_remote_values(self, shared: SharedPlanInputs, plans: list[Plan]) -> int:
        """Return the most values that a plan leaves on its node: its sum, chunks and pages. The pool needs that."""
        count = 0
        if shared.leaves_sum_on_node:
            count += 1
        if shared.leaves_rows_on_node:
            count += self._count_stripes()
        if shared.paging:
            count += shared.paging.pages_per_block * max(map(len, plans))
        return count


def _find_nodes_of_plans(block_nodes: list[str], plans: list[Plan]) -> list[str]:
    """Return for each plan the node of most of its blocks."""
    return [most_common_node(block_nodes[number] for number in plan) for plan in plans]
