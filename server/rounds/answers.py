"""Train the blocks of an exchange on the pool, and reduce their sums before they reach the coordinator."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport, Trained, Training, train_block
from fedgen.clients.groups import (
    Group,
    GroupTraining,
    Summation,
    Sums,
    TrainedGroup,
    add_on_node,
    add_stripe,
    summand,
    train_group,
)
from fedgen.clients.sharded import OWN_PAGE_BYTES, Paging, joined
from fedgen.contracts import Rows
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.leaves import Held
from fedgen.parameters import Array
from fedgen.rows import SLICE, LocalRows, columns_of
from fedgen.server.pools.placement import groups_of, in_ranges, most_common, round_robin, stripe_width
from fedgen.server.pools.pool import BlockFailure, Item, Placed, Result, Shared, results_of
from fedgen.server.pools.sliced_rows import SlicedRows, width_for
from fedgen.server.rounds.loop import Session
from fedgen.server.store.client_store import PIECE_BYTES
from fedgen.server.words import round_name
from fedgen.tree_sum import Subtree, TreeSum

NOBODY = torch.empty(0, dtype=torch.int64)
"""The clients of a round in which all are away."""

TINY_ROW_BYTES = 256
"""Rows up to this size, such as those of SPSA, are smaller than a handle and return to the coordinator."""


@dataclass(frozen=True)
class Answers:
    """What the blocks of an exchange sent.

    Attributes:
        clients, weights: The admitted clients[n] with their weights[n].
        rejected: The reason for each rejected client.
        failed: Number of clients that sent no update.
        rows: The admitted rows[n, d], unless the exchange is summed.
        sums: The result of a summed exchange; None if no block gave a sum.
    """

    reports: list[BlockReport]
    clients: Tensor
    weights: Tensor
    rejected: dict[int, str]
    failed: int
    rows: Rows
    sums: Sums | None


def answers_to(session: Session, training: Training, blocks: list[Tensor]) -> Answers:
    """Train the clients of `blocks`.

    Raises:
        FedgenError: Every client failed.
    """
    federation, pool = session.federation, session.pool
    size = training.broadcast.expects.size
    width = width_for(pool, size, federation.slice_width)
    training = replace(training, stripe=width if pool.nodes else 0)
    collected = Collected(session, training, blocks)
    if pool.nodes:
        collected.train_in_groups()
    else:
        collected.train_block_by_block()
    results = [collected.results[number] for number in range(len(blocks))]
    answered = [result if isinstance(result, BlockFailure) else result.report for result in results]
    failed = note_failures(session, blocks, answered)
    trained = [result for result in results if not isinstance(result, BlockFailure)]
    reports = [block.report for block in trained]
    weights = torch.cat([NOBODY.double(), *(report.weights for report in reports)])
    parts = tuple(zip(*(block.slabs for block in trained), strict=True))
    rows: Rows = SlicedRows(pool, parts, size, federation.slice_width, width)
    if not blocks:
        rows = LocalRows(torch.empty(0, size, dtype=training.broadcast.expects.dtype), federation.slice_width)
    elif collected.rows:
        rows = LocalRows(torch.cat([tiny for _, tiny in sorted(collected.rows.items())]), federation.slice_width)
    return Answers(
        reports=reports,
        clients=torch.cat([NOBODY, *(report.clients for report in reports)]),
        weights=weights,
        rejected={client: reason for report in reports for client, reason in report.rejected.items()},
        failed=failed,
        rows=rows,
        sums=collected.sums(None if training.plain else float(weights.sum())),
    )


class Collected:
    """The results of the blocks of one exchange by their number, as they arrive."""

    def __init__(self, session: Session, training: Training, blocks: list[Tensor]) -> None:
        self._session, self._training, self._blocks = session, training, blocks
        self._tree = TreeSum(len(blocks))
        self._held: dict[str, dict[Subtree, Held[Tensor] | None]] = defaultdict(dict)
        self.results: dict[int, Trained | BlockFailure] = {}
        self.rows: dict[int, Tensor] = {}

    def train_block_by_block(self) -> None:
        """For a pool without workers: this process adds each sum as it arrives."""
        session = self._session
        results = train(session, train_block, self._training, self._blocks, session.members_of)
        for number in range(len(self._blocks)):
            result = next(results)
            if not isinstance(result, BlockFailure):
                self._tree.add(Subtree(0, number), summand(session.federation, self._training, result))
                result = replace(result, total=None, honest=None)
            self.results[number] = result

    def train_in_groups(self) -> None:
        """Give each worker a few groups. If one fails, its blocks run singly, so that only the culprit fails."""
        session = self._session
        for number in range(len(self._blocks)):
            if reason := session.given_up.get((session.run_state.round, number)):
                self.results[number] = BlockFailure(reason)
        costs = np.array([self._cost(block) for block in self._blocks])
        # Client state that is sent with a group must not take much of the coordinator's memory.
        state_bytes = session.run_state.clients.row_bytes * max(map(len, self._blocks), default=1)
        most_blocks = PIECE_BYTES // state_bytes if state_bytes else len(self._blocks)
        groups = groups_of(costs, len(session.pool.nodes), most_blocks if self._is_small else 1)
        while groups:
            groups = self._train(groups, costs)

    @property
    def _is_tiny(self) -> bool:
        expects = self._training.broadcast.expects
        return expects.size * expects.dtype.itemsize <= TINY_ROW_BYTES

    @property
    def _is_small(self) -> bool:
        """Whether the result of a group is no larger than that of a block."""
        return self._training.summed or self._is_tiny

    def _cost(self, block: Tensor) -> float:
        federation = self._session.federation
        by_epochs = federation.learner.trainer.steps is None and federation.declared.traits.gradients
        return float(federation.counts[block].sum()) + len(block) if by_epochs else len(block)

    def _shared(self) -> GroupTraining:
        federation = self._session.federation
        row_bytes = federation.method.layout.size * federation.method.layout.dtype.itemsize
        same_blocks = sum(map(len, self._blocks)) == federation.experiment.data.clients
        # Small rows share a page, which is of no use if the next round draws other blocks.
        stays = not self._is_tiny and (same_blocks or row_bytes >= OWN_PAGE_BYTES)
        training = self._training
        return GroupTraining(
            training,
            len(self._blocks),
            paging=Paging.of(self._blocks, row_bytes) if stays else None,
            holds_sum=training.summed and self._session.pool.remote and training.broadcast.expects.size > SLICE,
            holds_rows=not self._is_small,
        )

    def _train(self, groups: list[Subtree], costs: Array) -> list[Subtree]:
        """Train these groups; returns the blocks that must run again singly."""
        session, blocks = self._session, self._blocks
        waiting = {group: [at for at in group.leaves(len(blocks)) if at not in self.results] for group in groups}
        waiting = {group: numbers for group, numbers in waiting.items() if numbers}
        numbers = list(waiting.values())
        clients = [torch.cat([blocks[number] for number in group]) for group in numbers]
        holders = [most_common(session.run_state.clients.nodes(group)) for group in clients]
        items = Placed(
            len(numbers),
            lambda item: Group({number: session.members_of(blocks[number]) for number in numbers[item]}),
            in_ranges(np.array([costs[group].sum() for group in numbers]), session.pool.nodes, holders),
            [len(group) for group in clients],
        )
        shared = self._shared()
        stripes = len(columns_of(self._training.broadcast.expects.size, self._training.stripe))
        kept = (shared.paging.pages if shared.paging else 0) + shared.holds_rows * stripes
        if shared.holds_rows and self._training.stripe * 4 * len(self._blocks[0]) >= OWN_PAGE_BYTES:
            items.readers = partial(_stripe_readers, round_robin(stripes, session.pool.nodes))
        keep = shared.holds_sum + kept * max(map(len, numbers), default=0)
        again: list[Subtree] = []
        for group, result in zip(waiting, session.pool.map(train_group, items, shared, keep), strict=True):
            if not isinstance(result, BlockFailure):
                self._receive(group, result)
            elif len(waiting[group]) > 1:
                again += [Subtree(0, number) for number in waiting[group]]
            else:
                self.results[waiting[group][0]] = result
        return again

    def _receive(self, group: Subtree, result: TrainedGroup) -> None:
        for number, trained in result.blocks.items():
            if state := joined(result.client_state.get(number, ()), self._session.pool.fetch):
                trained = replace(trained, report=replace(trained.report, client_state=state))
            self.results[number] = trained
        self.rows |= result.rows
        if isinstance(result.total, Held):
            self._held[result.total.node][group] = result.total
        else:
            self._tree.add(group, result.total)

    def sums(self, weight: float | None) -> Sums | None:
        """The sum of all blocks, divided by the weight if there is one."""
        if not self._held:
            total = self._tree.total()
            return None if total is None else Sums.of(total, weight)
        pool = self._session.pool
        size = self._training.broadcast.expects.size
        width = stripe_width(size, SLICE, len(set(pool.nodes)))
        summation = Summation(len(self._blocks), size, width, weight)
        stripes = len(summation.stripes)
        what = f"{round_name(self._training.round)}: the updates could not be added"
        on_nodes = Placed.of(list(self._held.values()), list(self._held))
        by_node = results_of(pool.map(add_on_node, on_nodes, summation, stripes), what)
        self._held.clear()
        by_stripe = Placed.of(list(zip(*by_node, strict=True)), round_robin(stripes, pool.nodes))
        by_stripe.aggregate = itemgetter(0)
        results = results_of(pool.map(add_stripe, by_stripe, summation, keep=1), what)
        return Sums.joined([Sums(pool.fetch(aggregate), honest) for aggregate, honest in results])


def _stripe_readers(nodes: Sequence[str], result: TrainedGroup) -> list[tuple[Held[Tensor], str]]:
    return [pair for block in result.blocks.values() for pair in zip(block.slabs, nodes, strict=True)]


def train(
    session: Session,
    task: Callable[[Federation, Shared, Item], Result],
    shared: Shared,
    blocks: list[Tensor],
    item_of: Callable[[Tensor], Item],
    keep: int = 0,
    readers: Callable[[Result], Iterable[tuple[Held[Any], str]]] | None = None,
) -> Iterator[Result | BlockFailure]:
    """One result per block; a block that failed before this run was resumed counts as failed again."""
    reasons = [session.given_up.get((session.run_state.round, number)) for number in range(len(blocks))]
    wanted = [clients for clients, reason in zip(blocks, reasons, strict=True) if reason is None]
    items = Placed.of_blocks(wanted, item_of, [*map(session.node_of, wanted)] if session.pool.remote else ())
    items.readers = readers
    computed = session.pool.map(task, items, shared, keep)
    return (next(computed) if reason is None else BlockFailure(reason) for reason in reasons)


def note_failures(
    session: Session, blocks: list[Tensor], answers: Sequence[BlockReport | BlockFailure], fatal: bool = True
) -> int:
    """Log failed and rejected clients; returns the number of failed ones.

    fatal: raise FedgenError if every client failed.
    """
    journal = session.journal
    round = session.run_state.round
    failed: dict[int, str] = {}
    for number, (clients, answer) in enumerate(zip(blocks, answers, strict=True)):
        if isinstance(answer, BlockFailure):
            journal.event("block_failed", round, block=number, clients=clients.tolist(), reason=answer.reason)
            failed.update(dict.fromkeys(clients.tolist(), answer.reason))
            continue
        failed.update(answer.failed)
        for client, reason in answer.failed.items():
            journal.event("failed", round, client=client, reason=reason)
        for client, reason in answer.rejected.items():
            journal.event("rejected", round, client=client, reason=reason)
    if fatal and failed and len(failed) == sum(map(len, blocks)):
        client, reason = next(iter(failed.items()))
        raise FedgenError(
            f"{round_name(round)}: all {len(failed)} {session.members} failed; {session.members[:-1]} "
            f"{client}: {reason}{session.suspects}"
        )
    return len(failed)
