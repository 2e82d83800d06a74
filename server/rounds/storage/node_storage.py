"""Stores the tables of gossip peers on the nodes of a cluster.

A *table* is a tensor with one row per peer, such as all models. Each peer has a *home node*, where its rows lie in
*pages* of a few rows. This process holds only `Sharded` tensors, which refer to the pages.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.row_tasks import RowFunction, summarise_rows, transform_rows
from fedgen.clients.sharded_tables import Paging, Sharded, as_sharded, join_pages, select_rows
from fedgen.contracts import Rows
from fedgen.federation.components import Components
from fedgen.machine.lazy_imports import sparse
from fedgen.parameters import Tensors
from fedgen.server.pools.placement import PLAN_BYTES, most_common_node, partition_graph, split_into_plans
from fedgen.server.pools.sliced_rows import SlicedRows
from fedgen.server.pools.transport import Transport
from fedgen.server.rounds.block_plans import Plan
from fedgen.server.rounds.storage.peer_storage import PeerStorage, concatenate_tables
from fedgen.server.rounds.storage.table_stripes import replace_in_stripes, run_on_nodes, split_by_columns, split_by_rows


class NodePeerStorage(PeerStorage):
    """Stores tables as `Sharded` tensors."""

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
        """Group {number: peers of the block} into plans: lists of blocks with one home node, each for one task."""
        node_of_block = {number: self.node_of(peers) for number, peers in blocks.items()}
        last_number = max(blocks.keys(), default=0)
        equal_costs = np.ones(last_number + 1)  # indexed by the number of a block
        block_bytes = row_bytes * max(map(len, blocks.values()), default=1)
        max_blocks_per_plan = PLAN_BYTES // max(1, block_bytes)
        return split_into_plans(node_of_block, equal_costs, self._pool.nodes, max_blocks_per_plan)

    def summarise(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Call the function on the nodes that have the peers' rows, and bring its small results to this process."""
        arguments_by_block = self._build_task_items(peers, tables, self._split_into_blocks(len(peers)))
        return concatenate_tables(run_on_nodes(self._pool, summarise_rows, arguments_by_block, shared=function))

    def transform(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Call the function on the nodes that have the peers' rows, and leave its results there as new tables."""
        row_bytes = tables[0].nbytes // max(1, len(peers))
        positions_by_task = self._group_by_home_node(peers, bytes_per_peer=row_bytes * len(tables))
        arguments = self._build_task_items(peers, tables, positions_by_task)
        paging = Paging.of(positions_by_task, row_bytes)  # how each task cuts its results into pages
        results = run_on_nodes(
            self._pool, transform_rows, arguments, shared=(function, paging), max_references=paging.pages_per_block
        )

        # A result with one number per peer is returned as it is, and the others as references to pages.
        tables_by_task = []
        for pages, small_tables in results:
            sharded_tables = join_pages(pages, self._pool.fetch)
            tables_by_task.append(sharded_tables | small_tables)
        new_tables = concatenate_tables(tables_by_task)
        original_order = torch.cat(positions_by_task).argsort()
        return {name: select_rows(table, original_order) for name, table in new_tables.items()}

    def _group_by_home_node(self, peers: Tensor, bytes_per_peer: int) -> list[Tensor]:
        """Divide the positions in `peers` into groups that have one home node, and are small enough for one task."""
        block_by_position = dict(enumerate(peers.split(1)))  # each peer is a block by itself
        return [torch.tensor(positions) for positions in self.make_plans(block_by_position, bytes_per_peer)]

    def to_rows(self, table: Tensor, peers: Tensor) -> Rows:
        """Return table[peers] as the input of a rule or an attack, for which each node has some columns of all rows."""
        slice_width = self.components.slice_width
        chunk_width = self._transport.chunk_width(table.shape[1], slice_width)
        selected = select_rows(as_sharded(table), peers)
        return split_by_columns(
            self._transport, selected, chunk_width=chunk_width, slice_width=slice_width, to_host=False
        )

    def to_table(self, rows: Rows, peers: Tensor) -> Tensor:
        """Undo `to_rows`: bring the whole row of each peer to its home node."""
        if not isinstance(rows, SlicedRows):  # they are in this process
            return as_sharded(rows.collect())
        blocks = self._split_into_blocks(len(peers))
        return split_by_rows(self._pool, rows, blocks, nodes=[self.node_of(peers[block]) for block in blocks])

    def replace_rows(self, rows: Rows, positions: Tensor, replacements: Tensor) -> Rows:
        """Return the rows with the table replacements[k, d] at positions[k]."""
        if not isinstance(rows, SlicedRows):  # they are in this process
            return super().replace_rows(rows, positions, replacements)
        new_rows = split_by_columns(  # in the same way as `rows`
            self._transport,
            as_sharded(replacements),
            chunk_width=rows.chunk_width,
            slice_width=self.components.slice_width,
            to_host=not self._transport.keeps_on_device,
        )
        return replace_in_stripes(rows, positions, new_rows)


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
    edges = components.network.graph(0).in_weights.tocoo()  # `row` has the receivers, and `col` the senders
    block_pairs = (block_of_peer[edges.row], block_of_peer[edges.col])
    edges_between_blocks = sparse.csr_array((np.ones(edges.nnz), block_pairs), shape=(len(blocks), len(blocks)))
    node_of_block = partition_graph(edges_between_blocks, worker_nodes)
    return [node_of_block[number] for number in block_of_peer]
