"""Trains the blocks of an exchange on the pool, and collects their reports and their updates or sums.

Without workers, the blocks train one after the other in this process. A worker, whether a local process or on a
cluster, gets a *plan* of several blocks in one call; `block_planner.py` makes the plans. There are two kinds of result:

- If only the sum of the updates is needed, the blocks are the leaves of a fixed binary tree, and each plan adds up a
  subtree. The sum therefore has the same bits for any number of workers.
- Otherwise the updates are kept. Their columns are cut into *stripes*, and a *chunk* is the part of a plan's updates
  that lies in one stripe.

On a cluster, sums, chunks and client state can stay on the nodes, and this process gets a `RemoteRef` to each.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.basics.tree_sum import Subtree, TreeSum
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, start_block, train_block
from fedgen.clients.groups import StripeSums, Summation, TrainedPlan, leaf_of_sum
from fedgen.clients.reduction import Sum
from fedgen.clients.sharded_tables import join_pages
from fedgen.contracts import Rows
from fedgen.federation import Federation
from fedgen.rows import LocalRows
from fedgen.server.formatting import round_name
from fedgen.server.pools.pool import BlockFailure, TaskItems
from fedgen.server.pools.sliced_rows import Reorder
from fedgen.server.rounds.block_plans import Plan
from fedgen.server.rounds.exchange.block_planner import RowPlanner, SumPlanner
from fedgen.server.rounds.exchange.client_failures import find_earlier_failures, note_failures
from fedgen.server.rounds.exchange.shared_wait import finish_together, shares_waits
from fedgen.server.rounds.session import Session

NO_CLIENTS = torch.empty(0, dtype=torch.int64)
NO_WEIGHTS = torch.empty(0, dtype=torch.float64)
"""These begin a concatenation, which then also works in a round without any blocks."""


@dataclass(frozen=True)
class ExchangeResults:
    """The results of all blocks of an exchange.

    Attributes:
        reports: The report of each block that did not fail as a whole.
        clients, weights: [n], the admitted clients and their weights.
        rejected: Client -> the reason why its update was rejected.
        failed: The number of clients that sent no update.
        updates: [n, d], the admitted updates; empty if they were summed.
        sums: If they were summed, their aggregate, and the sum of the honest ones.
    """

    reports: list[BlockReport]
    clients: Tensor
    weights: Tensor
    rejected: dict[int, str]
    failed: int
    updates: Rows
    sums: StripeSums | None


def collect_results(session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> ExchangeResults:
    """Train the clients of `blocks`. Raises FedgenError if they all fail, and not by chance."""
    row_size = inputs.broadcast.reply_layout.size
    stripe_width = session.transport.chunk_width(row_size, session.federation.slice_width)
    has_workers = bool(session.pool.nodes)
    if has_workers:
        collector = ResultCollector(session, replace(inputs, stripe_width=stripe_width), blocks)
        collector.train_in_plans()
    else:
        collector = ResultCollector(session, replace(inputs, stripe_width=0), blocks)  # one stripe with all columns
        collector.train_block_by_block()
    results = [collector.results[number] for number in range(len(blocks))]
    failed_count = note_failures(session, blocks, results)
    reports = [result for result in results if isinstance(result, BlockReport)]
    weights = torch.cat([NO_WEIGHTS, *(report.weights for report in reports)])
    return ExchangeResults(
        reports=reports,
        clients=torch.cat([NO_CLIENTS, *(report.clients for report in reports)]),
        weights=weights,
        rejected={client: reason for report in reports for client, reason in report.rejected.items()},
        failed=failed_count,
        updates=collector.join_rows(stripe_width),
        sums=collector.complete_sum(weights),
    )


class ResultCollector:
    """Trains the blocks of one exchange, and keeps their results as they arrive.

    Sums that reach this process are added at once. Those that stay on the nodes are added there in `complete_sum`.

    Attributes:
        results: The number of a block -> its report, or its failure.
    """

    def __init__(self, session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> None:
        self.results: dict[int, BlockReport | BlockFailure] = {}
        self._session = session
        self._inputs = inputs
        self._blocks = blocks
        self._layout = inputs.broadcast.reply_layout
        self._local_sum = TreeSum(len(blocks))
        self._remote_sums_by_node: dict[str, dict[Subtree, RemoteRef[Tensor] | None]] = defaultdict(dict)
        self._chunks_by_plan: list[tuple[Plan, Sequence[Any]]] = []

    def train_block_by_block(self) -> None:
        """Train on a pool without workers, adding each sum as it arrives."""
        session = self._session
        if shares_waits(session.federation):
            started = map_blocks(session, start_block, self._inputs, self._blocks, session.build_block_inputs)
            results = finish_together(session.federation, self._inputs, started)
        else:
            results = map_blocks(session, train_block, self._inputs, self._blocks, session.build_block_inputs)
        for number in range(len(self._blocks)):
            result = next(results)  # `enumerate` would keep the previous result in memory
            if isinstance(result, BlockFailure):
                self.results[number] = result
            else:
                self.results[number] = result.report
                leaf = Subtree(level=0, position=number)
                self._local_sum.add(leaf, leaf_of_sum(self._inputs, result))  # the block's sum, if it has one
                self._chunks_by_plan.append(([number], result.chunks))
            del result  # frees its sum before the next block is computed

    def train_in_plans(self) -> None:
        """Train on a pool with workers."""
        self.results |= find_earlier_failures(self._session, self._blocks)
        planner_class = SumPlanner if self._inputs.summed else RowPlanner
        planner = planner_class(self._session, self._inputs, self._blocks)
        for plan, result in planner.train(skipped_blocks=set(self.results)):
            if isinstance(result, BlockFailure):  # of a single block, as those of a failed plan are retried singly
                self.results[plan[0]] = result
            else:
                self._store_result(plan, planner.find_subtree(plan), result)

    def _store_result(self, plan: Plan, subtree: Subtree | None, result: TrainedPlan) -> None:
        """Keep a plan's reports and chunks, and its sum if the plan is a subtree of the summation."""
        for number, report in result.reports.items():
            if result.client_state.get(number):  # it has stayed on the node, in pages of a few clients
                client_state = join_pages(result.client_state[number], self._session.pool.fetch)
                self.results[number] = replace(report, client_state=client_state)
            else:
                self.results[number] = report
        self._chunks_by_plan.append((plan, result.chunks))
        if subtree is None:
            return
        if isinstance(result.total, RemoteRef):
            self._remote_sums_by_node[result.total.node][subtree] = result.total
        else:
            self._local_sum.add(subtree, result.total)

    def join_rows(self, stripe_width: int) -> Rows:
        """Return the admitted updates in the order of their blocks. They stay on the nodes if they are there."""
        slice_width = self._session.federation.slice_width  # the columns that a rule processes at a time
        chunks_by_plan = sorted((plan, chunks) for plan, chunks in self._chunks_by_plan if chunks)
        if not chunks_by_plan:
            return LocalRows(torch.empty(0, self._layout.size, dtype=self._layout.dtype), slice_width)
        # The rows come plan by plan, but the blocks of a plan need not be consecutive. They are sorted below.
        block_of_each_row = self._list_block_of_each_row([plan for plan, _ in chunks_by_plan])
        block_order = torch.tensor(block_of_each_row, dtype=torch.int64).argsort(stable=True)
        chunks_by_stripe = tuple(zip(*(chunks for _, chunks in chunks_by_plan), strict=True))  # [stripe][plan]

        are_on_nodes = isinstance(chunks_by_stripe[0][0], RemoteRef)
        if not are_on_nodes:
            stripes = [torch.cat(chunks) for chunks in chunks_by_stripe]
            return LocalRows(torch.cat(stripes, dim=1)[block_order], slice_width)
        # Each node has all stripes of some plans. `transpose` gives it some stripes of all plans, as a rule needs.
        rows = self._session.transport.transpose(chunks_by_stripe, self._layout.size, slice_width, stripe_width)
        is_in_order = block_of_each_row == sorted(block_of_each_row)
        return rows if is_in_order else rows.map(Reorder(block_order))

    def _list_block_of_each_row(self, plans: list[Plan]) -> list[int]:
        """Return the number of the block of each admitted update, in the order of these plans."""
        block_numbers = []
        for plan in plans:
            for number in plan:
                report = self.results[number]
                if isinstance(report, BlockReport):
                    block_numbers += [number] * len(report.clients)
        return block_numbers

    def complete_sum(self, weights: Tensor) -> StripeSums | None:
        """Add the sums of all plans, given the admitted weights[n]. Return None if there is no sum."""
        reduction = self._inputs.reduction
        if not isinstance(reduction, Sum):
            return None
        total_weight = float(weights.sum()) if reduction.weighted else None
        if self._remote_sums_by_node:
            summation = Summation(blocks=len(self._blocks), size=self._layout.size, weight=total_weight)
            error_message = f"{round_name(self._inputs.round)}: the updates could not be added"
            return self._session.transport.sum(self._remote_sums_by_node, summation, error_message)
        total = self._local_sum.total()
        return None if total is None else StripeSums.of(total, total_weight)


def map_blocks[Shared, Result](
    session: Session,
    task: Callable[[Federation, Shared, BlockClients], Result],
    shared: Shared,
    blocks: list[Tensor],
    build_inputs: Callable[[Tensor], BlockClients],
    max_references: int = 0,
) -> Iterator[Result | BlockFailure]:
    """Run a task for each block without making plans, and yield the results in the order of the blocks.

    Args:
        session: The running federation.
        task: The task, such as `train_block`.
        shared: The inputs that are the same for all blocks.
        blocks: The clients of each block.
        build_inputs: Builds the inputs of one block from its clients.
        max_references: The number of `RemoteRef` objects that a result may have.
    """
    earlier_failures = find_earlier_failures(session, blocks)
    pending_blocks = [clients for number, clients in enumerate(blocks) if number not in earlier_failures]

    def build_item(index: int) -> BlockClients:
        is_last = index + 1 == len(pending_blocks)
        next_clients = () if is_last else tuple(pending_blocks[index + 1].tolist())
        return replace(build_inputs(pending_blocks[index]), following=next_clients)  # their samples are read ahead

    items = TaskItems(len(pending_blocks), build_item, sizes=[len(clients) for clients in pending_blocks])
    results = session.pool.map(task, items, shared, keep=max_references)
    for number in range(len(blocks)):
        if number in earlier_failures:
            yield earlier_failures[number]
        else:
            yield next(results)
