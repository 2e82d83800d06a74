"""Stores the tables of gossip peers on the nodes of a cluster.

Each peer has a *home node*, where its rows lie in *pages* of a few rows. This process holds only `Sharded` tensors,
which refer to the pages. A rule or an attack needs the same values split by columns instead, as `SlicedRows`:

    Sharded, by rows                        SlicedRows, by columns
    +--------------------+                  +----------+----------+
    | page on node A     |   to_rows --->   | stripe   | stripe   |
    +--------------------+                  | on       | on       |
    | page on node B     |   <--- to_table  | node A   | node B   |
    +--------------------+                  +----------+----------+

Both conversions cut the values into *chunks*, which are some rows of one stripe. Chunks move directly between workers.
`SlicedRows.parts[stripe]` are the stored chunks of a stripe, and they never change. `Rows.map` only appends to a list
of pending `functions`, which a worker applies when it reads the stripe, to a few columns (a *slice*) at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.peer_tasks import MODEL
from fedgen.clients.remote import Page
from fedgen.clients.row_tasks import RowFunction, summarise_rows, transform_rows
from fedgen.clients.sharded import Paging, Sharded, as_sharded, join_pages, select_rows
from fedgen.contracts import ChunkFunction, Columns, Rows
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.machine.libraries import sparse
from fedgen.machine.memory import MAX_BLOCK_BYTES
from fedgen.parameters import Tensors
from fedgen.rows import apply, columns_of
from fedgen.server.pools.placement import PLAN_BYTES, most_common_node, partition_graph, split_into_plans
from fedgen.server.pools.pool import Item, Result, Shared, TaskItems, results_or_raise
from fedgen.server.pools.sliced_rows import Reorder, SliceComputation, SlicedRows, Stripe, compute_slices
from fedgen.server.pools.transport import Transport
from fedgen.server.rounds.peer_storage import PeerStorage, concatenate_tables
from fedgen.server.rounds.plans import Plan


class NodePeerStorage(PeerStorage):
    """Stores tables as `Sharded` tensors. `PeerStorage` documents the methods."""

    def __init__(self, components: Components, transport: Transport) -> None:
        super().__init__(components)
        self._transport = transport
        self._pool = transport.pool
        self._home_nodes_by_workers: dict[tuple[str, ...], list[str]] = {}

    @property
    def home_nodes(self) -> list[str]:
        """The home node of each peer. The peers are assigned again if workers have joined or left."""
        worker_nodes = tuple(self._pool.nodes)
        if worker_nodes not in self._home_nodes_by_workers:
            self._home_nodes_by_workers[worker_nodes] = assign_home_nodes(self.components, worker_nodes)
        return self._home_nodes_by_workers[worker_nodes]

    def node_of(self, peers: Tensor) -> str:
        home_nodes = self.home_nodes
        return most_common_node(home_nodes[peer] for peer in peers.tolist())

    def convert(self, table: Tensor) -> Tensor:
        return as_sharded(table)

    def create_table(self, like: Tensor, column_count: int | None = None) -> Tensor:
        shape = tuple(like.shape)
        if column_count is not None:
            shape = (len(like), column_count)
        return Sharded.zeros(form=(shape, like.dtype))

    def make_plans(self, blocks: Mapping[int, Tensor], row_bytes: int) -> list[Plan]:
        node_of_block = {number: self.node_of(peers) for number, peers in blocks.items()}
        equal_costs = np.ones(max(blocks, default=0) + 1)
        block_bytes = row_bytes * max(map(len, blocks.values()), default=1)
        max_blocks_per_plan = PLAN_BYTES // max(1, block_bytes)
        return split_into_plans(node_of_block, equal_costs, self._pool.nodes, max_blocks_per_plan)

    def summarise(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        arguments_by_block = self._place_arguments(peers, tables, self._split_into_blocks(len(peers)))
        return concatenate_tables(self._run(summarise_rows, arguments_by_block, function))

    def transform(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        row_bytes = tables[0].nbytes // max(1, len(peers))
        row_groups = self._group_rows_by_node(peers, bytes_per_peer=row_bytes * len(tables))
        paging = Paging.of(row_groups, row_bytes)
        arguments = self._place_arguments(peers, tables, row_groups)
        results = self._run(transform_rows, arguments, (function, paging), max_references=paging.pages_per_block)

        # A result with one number per peer is returned as it is, and the others as references to pages.
        results_by_group = [join_pages(pages, self._pool.fetch) | small_results for pages, small_results in results]
        grouped_results = concatenate_tables(results_by_group)
        original_order = torch.cat(row_groups).argsort()
        return {name: select_rows(table, original_order) for name, table in grouped_results.items()}

    def _group_rows_by_node(self, peers: Tensor, bytes_per_peer: int) -> list[Tensor]:
        """Split the positions of peers[n] into groups that each suit one task on one node."""
        one_block_per_peer = dict(enumerate(peers.split(1)))  # the number of a block is then the peer's position
        return [torch.tensor(plan) for plan in self.make_plans(one_block_per_peer, bytes_per_peer)]

    def to_rows(self, table: Tensor, peers: Tensor) -> Rows:
        stripe_width = self._transport.chunk_width(table.shape[1], self.components.slice_width)
        return self._split_by_columns(select_rows(as_sharded(table), peers), stripe_width, to_host=False)

    def _split_by_columns(self, table: Tensor, stripe_width: int, to_host: bool) -> SlicedRows:
        """Convert a sharded table [n, d] to stripes. With `to_host`, their chunks leave the GPU."""
        assert isinstance(table, Sharded)
        column_count = table.shape[1]

        # 1. The rows are grouped by their node, in groups that fit into a worker's memory.
        positions_by_node = defaultdict(list)
        for position, node in enumerate(table.nodes):
            positions_by_node[node].append(position)
        max_group_size = max(1, MAX_BLOCK_BYTES // (column_count * table.itemsize))
        groups = []
        nodes = []
        for node, positions in positions_by_node.items():
            for group in torch.tensor(positions).split(max_group_size):
                groups.append(group)
                nodes.append(node)

        # 2. The nodes cut each group into one chunk per stripe.
        stripes = columns_of(column_count, stripe_width)
        rows_by_group = TaskItems(count=len(groups), make=lambda index: select_rows(table, groups[index]), nodes=nodes)
        chunks_by_group = self._run(cut_into_stripes, rows_by_group, (stripes, to_host), max_references=len(stripes))

        # 3. A stripe consists of one chunk of each group. `Reorder` undoes the grouping whenever the rows are read.
        chunks_by_stripe = tuple(zip(*chunks_by_group, strict=True))
        rows = self._transport.transpose(chunks_by_stripe, column_count, self.components.slice_width, stripe_width)
        return rows.map(Reorder(torch.cat(groups).argsort()))

    def to_table(self, rows: Rows, peers: Tensor) -> Tensor:
        if not isinstance(rows, SlicedRows):  # they are in this process
            return as_sharded(rows.collect())

        # 1. The nodes compute each stripe, and cut it into one chunk per block of peers.
        blocks = self._split_into_blocks(len(peers))
        keep_values = Tensor.contiguous  # the last step for each slice, where a rule would reduce it
        computation = SliceComputation(last=keep_values, functions=rows.functions, width=rows.slice)
        block_size = len(blocks[0])
        chunks_by_stripe = self._run(
            cut_into_blocks, rows.stripes, (computation, block_size), max_references=len(blocks)
        )

        # 2. The home node of each block joins its chunks, and keeps them as pages.
        chunks_by_block = list(zip(*chunks_by_stripe, strict=True))
        nodes = [self.node_of(peers[block]) for block in blocks]
        paging = Paging.of(blocks, row_bytes=torch.float32.itemsize * rows.size)
        pages_by_block = self._run(
            join_stripes, TaskItems.of(chunks_by_block, nodes), paging, max_references=paging.pages_per_block
        )
        return concatenate_tables([join_pages(pages, self._pool.fetch) for pages in pages_by_block])[MODEL]

    def replace_rows(self, rows: Rows, positions: Tensor, replacements: Tensor) -> Rows:
        if not isinstance(rows, SlicedRows):  # they are in this process
            return super().replace_rows(rows, positions, replacements)
        # Stored chunks never change. The replacements are appended to each stripe, and swapped in when it is read.
        keeps_rows_on_gpu = self._transport.keeps_on_device
        stripe_width = rows.chunk_width
        appended = self._split_by_columns(as_sharded(replacements), stripe_width, to_host=not keeps_rows_on_gpu)
        chunks_by_stripe = tuple(
            (*old, *new) for old, new in zip(rows.chunks_by_stripe, appended.chunks_by_stripe, strict=True)
        )
        swap = SwapInAppendedRows(positions, old_functions=rows.functions, new_functions=appended.functions)
        return replace(rows, chunks_by_stripe=chunks_by_stripe, functions=(swap,))

    def _run(
        self,
        task: Callable[[Any, Shared, Item], Result],
        items: Sequence[Item],
        shared: Shared,
        max_references: int = 0,
    ) -> list[Result]:
        """Run a task for each item. A result may refer to `max_references` values that stay on its node."""
        results = self._pool.map(task, items, shared, max_references=max_references)
        return results_or_raise(results, "the models of the peers could not be processed")


def assign_home_nodes(components: Components, worker_nodes: Sequence[str]) -> list[str]:
    """Return the home node of each peer, given the node of each worker. Neighbours share a node where possible."""
    peer_count = components.experiment.data.clients
    if not worker_nodes:
        return [""] * peer_count
    if len(set(worker_nodes)) == 1 or not components.run_info.gossip:  # there are no edges to keep within a node
        return [worker_nodes[peer % len(worker_nodes)] for peer in range(peer_count)]

    # The peers of a block train together, so the graph is partitioned by whole blocks.
    blocks = components.cohort(round=0, everyone=True)
    block_of_peer = np.empty(peer_count, np.int64)
    for number, block in enumerate(blocks):
        block_of_peer[block.numpy()] = number
    edges = components.network.graph(0).in_weights.tocoo()
    block_pairs = (block_of_peer[edges.row], block_of_peer[edges.col])
    edges_between_blocks = sparse.csr_array((np.ones(edges.nnz), block_pairs), shape=(len(blocks), len(blocks)))
    node_of_block = partition_graph(edges_between_blocks, worker_nodes)
    return [node_of_block[number] for number in block_of_peer]


# The following run on the workers.


def cut_into_stripes(
    components: Components, shared: tuple[list[Columns], bool], rows: Tensor
) -> tuple[RemoteRef[Tensor], ...]:
    """Cut rows[n, d] into one chunk per stripe."""
    stripes, to_host = shared
    if to_host:
        rows = on_host(rows)
    return tuple(RemoteRef(rows[:, stripe]) for stripe in stripes)


def cut_into_blocks(
    components: Components, shared: tuple[SliceComputation, int], stripe: Stripe
) -> tuple[RemoteRef[Tensor], ...]:
    """Apply the pending functions of `Rows.map` to a stripe, and cut the result into one chunk per block."""
    computation, block_size = shared
    column_slices = compute_slices(components, computation, stripe)
    values = torch.cat(column_slices, dim=1)
    return tuple(RemoteRef(chunk) for chunk in values.split(block_size))


def join_stripes(components: Components, paging: Paging, chunks: Sequence[RemoteRef[Tensor]]) -> tuple[Page, ...]:
    """Join the chunks of one block to whole rows, and leave these on this node."""
    rows = torch.cat([chunk.value for chunk in chunks], dim=1)
    return paging.split({MODEL: rows})


@dataclass(frozen=True)
class SwapInAppendedRows:
    """Maps a chunk of n old and k appended rows to n rows, in which the appended ones replace those at positions[k].

    Each of the two sets of rows first gets its own pending functions of `Rows.map`.
    """

    positions: Tensor
    old_functions: tuple[ChunkFunction, ...]
    new_functions: tuple[ChunkFunction, ...]

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        appended_count = len(self.positions)
        old_rows = apply(self.old_functions, chunk[:-appended_count], columns)
        new_rows = apply(self.new_functions, chunk[-appended_count:], columns)
        return old_rows.index_copy(0, self.positions.to(old_rows.device), new_rows.to(old_rows))
