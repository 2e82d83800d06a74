"""Stores the tables [N, ...] of all gossip peers, in this machine's memory or in pages on the nodes.

Both kinds compute the same functions on the same blocks of rows, so that their results have the same bits.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.compressing import Put
from fedgen.clients.peer_tasks import MODEL
from fedgen.clients.remote import Page, fetch_remote
from fedgen.clients.row_tasks import RowFunction, summarise_rows, transform_rows
from fedgen.clients.sharded import Paging, Sharded, as_sharded, concat_rows, join_pages, select_rows
from fedgen.contracts import ChunkFunction, Columns, Rows
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.machine.libraries import sparse
from fedgen.machine.memory import BLOCK_BYTES_MOST
from fedgen.parameters import Tensors
from fedgen.rows import LocalRows, apply, columns_of
from fedgen.server.pools.placement import PLAN_BYTES, most_common, partition_graph, plans_of
from fedgen.server.pools.pool import Placed, results_of
from fedgen.server.pools.shared_memory import Spare
from fedgen.server.pools.sliced_rows import Reorder, SliceComputation, SlicedRows, Stripe, reduce_stripe
from fedgen.server.pools.transport import Transport
from fedgen.server.rounds.plans import Plan

FAILED = "the models of the peers could not be processed"


class LocalTables:
    """Ordinary tensors, which local workers may share."""

    def __init__(self, components: Components, spare: Spare | None = None) -> None:
        self.components = components
        self._spare = spare or Spare()

    def adopt(self, table: Tensor) -> Tensor:
        """Convert a table to the form that this storage uses."""
        return table

    def blank(self, like: Tensor, columns: int | None = None) -> Tensor:
        """Create a table to fill with `place`, with the shape of `like` or with this number of columns."""
        return self._spare.empty_like(like, columns)

    def node_of(self, peers: Tensor) -> str:
        """The node on which these peers should be computed."""
        return ""

    def plans(self, blocks: Mapping[int, Tensor], row_bytes: int) -> list[Plan]:
        """Group numbered blocks of peers into plans, each of one node."""
        return [[number] for number in blocks]

    def rows(self, table: Tensor, peers: Tensor) -> Rows:
        """table[peers[n]] as rows that are computed slice by slice."""
        whole = torch.equal(peers, torch.arange(len(table)))
        return LocalRows(table if whole else select_rows(table, peers), self.components.slice_width)

    def table(self, updates: Rows, peers: Tensor) -> Tensor:
        """The inverse of `rows`: [n, d] of peers[n]."""
        return updates.collect()

    def put(self, updates: Rows, places: Tensor, table: Tensor) -> Rows:
        """The rows with table[k, d] in place of those at places[k]."""
        return updates.map(Put(places, fetch_remote(table)))

    def measured(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Apply a function to peers[n] and their rows[n, ...] of tables, block by block; gives {name: [n, ...]}."""
        return _in_order([function(self.components, *item) for item in self._items(peers, tables)])

    def compute(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Apply a function like `measured`, for results that are tables themselves."""
        return self.measured(function, peers, *tables)

    def blocks(self, count: int) -> Sequence[Tensor]:
        """The places 0 .. count in blocks of the experiment's size."""
        return torch.arange(count).split(int(self.components.experiment.training.block)) if count else ()

    def _items(self, peers: Tensor, tables: Sequence[Tensor]) -> Placed[tuple[Tensor, ...]]:
        blocks = self.blocks(len(peers))
        return Placed(
            len(blocks),
            lambda number: (peers[blocks[number]], *(select_rows(table, blocks[number]) for table in tables)),
            [self.node_of(peers[block]) for block in blocks],
        )


def _in_order(blocks: Sequence[Tensors]) -> Tensors:
    return {name: concat_rows([block[name] for block in blocks]) for name in (blocks[0] if blocks else ())}


class NodeTables(LocalTables):
    """Sharded tensors. Every peer has a home node, which it shares with as many of its neighbours as possible."""

    def __init__(self, components: Components, transport: Transport) -> None:
        super().__init__(components)
        self._transport, self._pool = transport, transport.pool
        self._homes: dict[tuple[str, ...], list[str]] = {}

    def adopt(self, table: Tensor) -> Tensor:
        return as_sharded(table)

    def blank(self, like: Tensor, columns: int | None = None) -> Tensor:
        return Sharded.zeros((tuple(like.shape) if columns is None else (len(like), columns), like.dtype))

    def node_of(self, peers: Tensor) -> str:
        nodes = self.nodes
        return most_common(nodes[peer] for peer in peers.tolist())

    @property
    def nodes(self) -> list[str]:
        workers = tuple(self._pool.nodes)
        if workers not in self._homes:
            self._homes[workers] = homes(self.components, workers)
        return self._homes[workers]

    def plans(self, blocks: Mapping[int, Tensor], row_bytes: int) -> list[Plan]:
        nodes = {number: self.node_of(peers) for number, peers in blocks.items()}
        block_bytes = row_bytes * max(map(len, blocks.values()), default=1)
        costs = np.ones(max(blocks, default=0) + 1)
        return plans_of(nodes, costs, self._pool.nodes, PLAN_BYTES // max(1, block_bytes))

    def rows(self, table: Tensor, peers: Tensor) -> Rows:
        width = self._transport.chunk_width(table.shape[1], self.components.slice_width)
        return self._cut_stripes(select_rows(as_sharded(table), peers), width, to_host=False)

    def put(self, updates: Rows, places: Tensor, table: Tensor) -> Rows:
        """The new rows are cut into the same stripes, and follow the old ones in every chunk."""
        if not isinstance(updates, SlicedRows):
            return super().put(updates, places, table)
        new = self._cut_stripes(as_sharded(table), updates.chunk_width, to_host=not self._transport.resident)
        parts = tuple(old + more for old, more in zip(updates.parts, new.parts, strict=True))
        return replace(updates, parts=parts, functions=(Overlay(updates.functions, places, new.functions),))

    def _cut_stripes(self, chosen: Tensor, width: int, to_host: bool) -> SlicedRows:
        assert isinstance(chosen, Sharded)
        by_node = defaultdict(list)
        for position, node in enumerate(chosen.nodes):
            by_node[node].append(position)
        size = chosen.shape[1]
        most = max(1, BLOCK_BYTES_MOST // (size * chosen.itemsize))
        chunks = [(node, chunk) for node, places in by_node.items() for chunk in torch.tensor(places).split(most)]
        stripes = columns_of(size, width)
        items = Placed(len(chunks), lambda number: select_rows(chosen, chunks[number][1]), [node for node, _ in chunks])
        column_chunks = results_of(self._pool.map(cut_into_stripes, items, (stripes, to_host), len(stripes)), FAILED)
        rows = self._transport.transpose(
            tuple(zip(*column_chunks, strict=True)), size, self.components.slice_width, width
        )
        return rows.map(Reorder(torch.cat([chunk for _, chunk in chunks]).argsort()))

    def table(self, updates: Rows, peers: Tensor) -> Tensor:
        """Each stripe is cut into blocks of rows, which their home nodes put together."""
        if not isinstance(updates, SlicedRows):
            return as_sharded(updates.collect())
        blocks = self.blocks(len(peers))
        shared = SliceComputation(Tensor.contiguous, updates.functions, updates.slice), len(blocks[0])
        chunks = results_of(self._pool.map(cut_into_blocks, updates.stripes, shared, len(blocks)), FAILED)
        items = Placed.of(list(zip(*chunks, strict=True)), [self.node_of(peers[block]) for block in blocks])
        paging = Paging.of(blocks, 4 * updates.size)
        pages = results_of(self._pool.map(join_stripes, items, paging, paging.pages), FAILED)
        return _in_order([join_pages(block, self._pool.fetch) for block in pages])[MODEL]

    def measured(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        return _in_order(results_of(self._pool.map(summarise_rows, self._items(peers, tables), function), FAILED))

    def compute(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Apply the function to a plan's rows at once, so each row of its result must depend on that row alone."""
        row_bytes = tables[0].nbytes // max(1, len(peers))
        plans = [*map(torch.tensor, self.plans(dict(enumerate(peers[:, None])), row_bytes * len(tables)))]
        items = Placed.of_blocks(
            plans,
            lambda plan: (peers[plan], *(select_rows(table, plan) for table in tables)),
            [self.node_of(peers[plan]) for plan in plans],
        )
        items.sizes = ()
        paging = Paging.of(plans, row_bytes)
        results = results_of(self._pool.map(transform_rows, items, (function, paging), paging.pages), FAILED)
        by_plan = _in_order([join_pages(pages, self._pool.fetch) | numbers for pages, numbers in results])
        return {name: select_rows(table, torch.cat(plans).argsort()) for name, table in by_plan.items()}


def homes(components: Components, workers: Sequence[str]) -> list[str]:
    """The node of each peer: the blocks of the first round's graph, partitioned over the nodes of the workers."""
    peers = components.experiment.data.clients
    if len(set(workers)) < 2:
        return [workers[0] if workers else ""] * peers
    if not components.run_info.gossip:
        return [workers[client % len(workers)] for client in range(peers)]
    blocks = components.cohort(0, everyone=True)
    block_of = np.empty(peers, np.int64)
    for number, block in enumerate(blocks):
        block_of[block.numpy()] = number
    edges = components.network.graph(0).in_weights.tocoo()
    between = sparse.csr_array((np.ones(edges.nnz), (block_of[edges.row], block_of[edges.col])), (len(blocks),) * 2)
    nodes = partition_graph(between, workers)
    return [nodes[number] for number in block_of]


@dataclass(frozen=True)
class Overlay:
    """Maps the last k rows of a chunk with `new` and the others with `old`, and puts the former at places[k]."""

    old: tuple[ChunkFunction, ...]
    places: Tensor
    new: tuple[ChunkFunction, ...]

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        count = len(self.places)
        rows = apply(self.old, chunk[:-count], columns)
        return rows.index_copy(0, self.places.to(rows.device), apply(self.new, chunk[-count:], columns).to(rows))


def cut_into_stripes(
    components: Components, shared: tuple[list[Columns], bool], rows: Tensor
) -> tuple[RemoteRef[Tensor], ...]:
    """rows[n, d] as one chunk for each stripe, on the host if that is asked for."""
    stripes, to_host = shared
    rows = on_host(rows) if to_host else rows
    return tuple(RemoteRef(rows[:, stripe]) for stripe in stripes)


def cut_into_blocks(
    components: Components, shared: tuple[SliceComputation, int], stripe: Stripe
) -> tuple[RemoteRef[Tensor], ...]:
    """The mapped rows of a stripe, in blocks of so many rows."""
    reduction, block = shared
    return tuple(map(RemoteRef, torch.cat(reduce_stripe(components, reduction, stripe), dim=1).split(block)))


def join_stripes(components: Components, paging: Paging, chunks: Sequence[RemoteRef[Tensor]]) -> tuple[Page, ...]:
    return paging.split({MODEL: torch.cat([chunk.value for chunk in chunks], dim=1)})
