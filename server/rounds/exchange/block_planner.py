"""Divides the blocks of clients among the workers.

A *plan* is a list of blocks that one worker trains in one call. Plans affect time and traffic, but never the result.
For example, 8 blocks may become the plans [0, 1, 2, 3] and [4, 5, 6, 7]. There are two ways to make them:

- A rule such as the mean needs only the sum of the updates. Blocks are added in a fixed binary tree, so that any number
  of workers gives the same bits. Each plan has to be a subtree, so the plans are made first, and then given to nodes.
- A rule such as the median needs the updates themselves, the *rows*. Any blocks may form a plan, so the blocks are
  given to nodes first, and the blocks of each node then form plans.

In both ways, a block goes to the node that has its clients' state, unless that node has its share of the work already.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator

import numpy as np
from torch import Tensor

from fedgen.basics.tree_sum import Subtree
from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.groups import PlanInputs, TrainedPlan, train_plan
from fedgen.parameters import Array
from fedgen.server.pools.placement import (
    PLAN_BYTES,
    assign_consecutive_to_nodes,
    most_common_node,
    split_into_plans,
    split_into_subtrees,
)
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.rounds.block_plans import Plan, run_plans
from fedgen.server.rounds.exchange.plan_results import (
    build_shared_inputs,
    choose_prefetches,
    count_references,
    count_row_bytes,
    leaves_rows_on_node,
)
from fedgen.server.rounds.session import Session
from fedgen.server.store.per_client.client_store import PIECE_BYTES

ANY_NODE = ""
"""Stands for the node of a block whose clients have no state on a particular node."""


class BlockPlanner(ABC):
    """Gives each worker a few plans of about equal cost, and sends them."""

    def __init__(self, session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> None:
        self._session = session
        self._inputs = inputs
        self._blocks = blocks
        self._block_sizes = [block.numel() for block in blocks]  # len() of a tensor is slow for hundreds of blocks
        self._costs = self._estimate_costs()
        self._nodes_with_state = [session.node_of(block) if session.pool.remote else ANY_NODE for block in blocks]

    def train(self, skipped_blocks: Collection[int]) -> Iterator[tuple[Plan, TrainedPlan | BlockFailure]]:
        """Train all blocks but the skipped ones, and yield each plan with its result."""
        plans = self._make_plans(skipped_blocks)
        return run_plans(plans, self._send_plans)  # it sends the blocks of a failed plan again, as plans of one block

    def find_subtree(self, plan: Plan) -> Subtree | None:
        """Return the part of the summation tree that a plan computes; None for several blocks that are not summed."""
        return Subtree(level=0, position=plan[0]) if len(plan) == 1 else None

    @abstractmethod
    def _make_plans(self, skipped_blocks: Collection[int]) -> list[Plan]:
        """Divide all blocks but the skipped ones into plans."""

    @abstractmethod
    def _choose_nodes(self, plans: list[Plan]) -> list[str]:
        """Return the node of each plan."""

    def _estimate_costs(self) -> Array:
        """Return the relative cost of each block: its clients, plus their samples if they train for whole epochs."""
        federation = self._session.federation
        costs = np.array(self._block_sizes)
        trains_by_epochs = federation.learner.trainer.steps is None and federation.method_traits.gradients
        if trains_by_epochs:
            costs = costs + np.array([float(federation.counts[block].sum()) for block in self._blocks])
        return costs

    def _limit_plan_size(self) -> int:
        """Return the most blocks whose updates and client state fit into the memory that one plan may take."""
        keeps_rows = leaves_rows_on_node(self._inputs)  # unless they are summed, or so tiny that they are returned
        if keeps_rows and not self._session.pool.remote:
            return 1  # local calls are cheap, whereas joining the updates of several blocks would copy them
        block_size = max(self._block_sizes, default=1)
        state_bytes_per_client = self._session.run_state.clients.row_bytes
        update_bytes_per_client = count_row_bytes(self._inputs) if keeps_rows else 0
        max_blocks = PLAN_BYTES // max(1, block_size * (state_bytes_per_client + update_bytes_per_client))
        if ANY_NODE in self._nodes_with_state:  # the coordinator sends the state, and reads only so much of it at once
            return min(max_blocks, PIECE_BYTES // max(1, block_size * state_bytes_per_client))
        return max_blocks

    def _send_plans(self, plans: list[Plan]) -> Iterator[TrainedPlan | BlockFailure]:
        """Send each plan to a node, and yield the results in the order of the plans."""
        session = self._session
        shared = build_shared_inputs(session, self._inputs, self._blocks)

        def build_plan_inputs(index: int) -> PlanInputs:
            return PlanInputs({number: session.build_block_inputs(self._blocks[number]) for number in plans[index]})

        client_counts = [sum(self._block_sizes[number] for number in plan) for plan in plans]
        # Large updates are prefetched by the nodes that will aggregate them. This only saves time, so the first plan
        # may stand for the size of all.
        items = TaskItems(
            count=len(plans),
            make=build_plan_inputs,
            nodes=self._choose_nodes(plans),
            sizes=client_counts,
            find_prefetches=choose_prefetches(session, self._inputs, clients_per_plan=client_counts[0]),
        )
        # Each result that stays on a node comes back as a reference, and the pool needs their number in advance.
        max_references = count_references(shared, block_count=max(map(len, plans)))
        # The transport sends `shared` to the workers, and runs `train_plan` there for each item.
        return session.transport.broadcast(train_plan, items, shared, max_references)


class SumPlanner(BlockPlanner):
    """Makes plans that are subtrees of the summation, and then gives them to nodes."""

    def __init__(self, session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> None:
        super().__init__(session, inputs, blocks)
        worker_count = len(session.pool.nodes)
        self._subtrees = list(split_into_subtrees(self._costs, worker_count, self._limit_plan_size()))
        self._subtree_by_block = {number: tree for tree in self._subtrees for number in tree.leaves(len(blocks))}

    def find_subtree(self, plan: Plan) -> Subtree | None:
        return self._subtree_by_block[plan[0]] if len(plan) > 1 else super().find_subtree(plan)

    def _make_plans(self, skipped_blocks: Collection[int]) -> list[Plan]:
        plans = []
        for subtree in self._subtrees:
            plan = [number for number in subtree.leaves(len(self._blocks)) if number not in skipped_blocks]
            if plan:
                plans.append(plan)
        return plans

    def _choose_nodes(self, plans: list[Plan]) -> list[str]:
        block_costs = self._costs.tolist()
        plan_costs = np.array([sum(block_costs[number] for number in plan) for plan in plans])
        preferred_nodes = [most_common_node(self._nodes_with_state[number] for number in plan) for plan in plans]
        return assign_consecutive_to_nodes(plan_costs, self._session.pool.nodes, preferred_nodes)


class RowPlanner(BlockPlanner):
    """Gives the blocks to nodes, and then makes plans of each node's blocks."""

    def __init__(self, session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> None:
        super().__init__(session, inputs, blocks)
        if session.federation.run_info.gossip and session.pool.remote:
            self._block_nodes = self._nodes_with_state  # gossip peers always stay with their models
        else:
            self._block_nodes = assign_consecutive_to_nodes(self._costs, session.pool.nodes, self._nodes_with_state)

    def _make_plans(self, skipped_blocks: Collection[int]) -> list[Plan]:
        node_by_block = {number: node for number, node in enumerate(self._block_nodes) if number not in skipped_blocks}
        return split_into_plans(node_by_block, self._costs, self._session.pool.nodes, self._limit_plan_size())

    def _choose_nodes(self, plans: list[Plan]) -> list[str]:
        return [most_common_node(self._block_nodes[number] for number in plan) for plan in plans]
