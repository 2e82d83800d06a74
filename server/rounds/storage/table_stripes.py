"""Converts between the two ways in which a table [n, d] of models is spread over the nodes of a cluster.

Training needs whole rows, which a node keeps in *pages* of a few rows. A rule or an attack needs all n values of a
column together, so for these a node has a *stripe* of columns:

    Sharded                                    SlicedRows
    +----------------+                         +--------+--------+
    | page on node A |  split_by_columns --->  | stripe | stripe |
    +----------------+                         | on     | on     |
    | page on node B |  <--- split_by_rows     | node A | node B |
    +----------------+                         +--------+--------+

What moves between the workers are *chunks*: the part of a block of rows that lies in one stripe. A stored chunk never
changes. `SlicedRows.map` only appends to the pending `functions`, which a worker applies when it reads a stripe.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.gossip.peer_tasks import MODEL
from fedgen.clients.remote_tensors import Page
from fedgen.clients.sharded_tables import Paging, Sharded, join_pages, select_rows
from fedgen.contracts import ChunkFunction, Columns
from fedgen.federation.components import Components
from fedgen.machine.device import on_host
from fedgen.machine.memory import MAX_BLOCK_BYTES
from fedgen.rows import apply, columns_of
from fedgen.server.pools.pool import Pool, TaskItems, results_or_raise
from fedgen.server.pools.sliced_rows import Reorder, SliceComputation, SlicedRows, Stripe, compute_slices
from fedgen.server.pools.transport import Transport
from fedgen.server.rounds.storage.peer_storage import concatenate_tables


def split_by_columns(
    transport: Transport, table: Tensor, *, chunk_width: int, slice_width: int, to_host: bool
) -> SlicedRows:
    """Convert a sharded table [n, d] to stripes.

    Args:
        transport: Moves the chunks between the workers.
        table: The `Sharded` table.
        chunk_width: The number of columns of a chunk.
        slice_width: The number of columns that a rule or an attack will process at a time.
        to_host: Whether the chunks leave the GPU.
    """
    assert isinstance(table, Sharded)
    column_count = table.shape[1]

    # 1. The rows of each node form blocks that fit into a worker's memory.
    positions_by_node = defaultdict(list)
    for position, node in enumerate(table.nodes):
        positions_by_node[node].append(position)
    max_block_size = max(1, MAX_BLOCK_BYTES // (column_count * table.itemsize))
    blocks = []
    nodes = []
    for node, positions in positions_by_node.items():
        for block in torch.tensor(positions).split(max_block_size):
            blocks.append(block)
            nodes.append(node)

    # 2. The nodes cut each block into one chunk per stripe.
    stripes = columns_of(column_count, chunk_width)
    rows_by_block = TaskItems(count=len(blocks), make=lambda index: select_rows(table, blocks[index]), nodes=nodes)
    chunks_by_block = run_on_nodes(
        transport.pool, cut_into_stripes, rows_by_block, shared=(stripes, to_host), max_references=len(stripes)
    )

    # 3. A stripe consists of one chunk of each block. `Reorder` restores the order of the rows whenever they are read.
    chunks_by_stripe = tuple(zip(*chunks_by_block, strict=True))
    rows = transport.transpose(chunks_by_stripe, column_count, slice_width, chunk_width)
    return rows.map(Reorder(torch.cat(blocks).argsort()))


def split_by_rows(pool: Pool, rows: SlicedRows, blocks: Sequence[Tensor], nodes: list[str]) -> Tensor:
    """Convert stripes to a sharded table [n, d]. Each block of consecutive rows goes to its entry of `nodes`."""
    # 1. The nodes cut each stripe into one chunk per block.
    block_size = len(blocks[0])
    chunks_by_stripe = run_on_nodes(
        pool, cut_into_blocks, rows.stripes, shared=(rows.pending_computation, block_size), max_references=len(blocks)
    )

    # 2. The node of each block joins its chunks, and keeps them as pages.
    chunks_by_block = TaskItems.of(list(zip(*chunks_by_stripe, strict=True)), nodes)
    column_count = rows.size
    paging = Paging.of(blocks, row_bytes=torch.float32.itemsize * column_count)
    pages_by_block = run_on_nodes(
        pool, join_stripes, chunks_by_block, shared=paging, max_references=paging.pages_per_block
    )
    return concatenate_tables([join_pages(pages, pool.fetch) for pages in pages_by_block])[MODEL]


def replace_in_stripes(rows: SlicedRows, positions: Tensor, replacements: SlicedRows) -> SlicedRows:
    """Replace the rows at positions[k]. As chunks never change, the new ones are appended, and swapped in if read."""
    pairs = zip(rows.chunks_by_stripe, replacements.chunks_by_stripe, strict=True)
    chunks_by_stripe = tuple((*old_chunks, *new_chunks) for old_chunks, new_chunks in pairs)
    swap = SwapInAppendedRows(positions, old_functions=rows.functions, new_functions=replacements.functions)
    return replace(rows, chunks_by_stripe=chunks_by_stripe, functions=(swap,))


def run_on_nodes[Shared, Item, Result](
    pool: Pool,
    task: Callable[[Any, Shared, Item], Result],
    items: Sequence[Item],
    shared: Shared,
    max_references: int = 0,
) -> list[Result]:
    """Run a task for each item. A result may refer to `max_references` values that stay on its node."""
    results = pool.map(task, items, shared, max_references)
    return results_or_raise(results, "the models of the peers could not be processed")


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
