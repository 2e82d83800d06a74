"""Where the models of all gossip peers are stored: the interface, and the storage in this machine's memory.

A *table* is a tensor [N, ...] with one row for each peer, such as all models. On a cluster, the rows stay on the nodes
(`node_storage.py`), so the loops create tables and compute on them only through a `PeerStorage`. Both storages give
results with the same bits. Server-based rounds borrow the storage to compress the updates of attackers.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from fedgen.clients.compressing import OverwriteRows
from fedgen.clients.remote_tensors import fetch_remote
from fedgen.clients.row_tasks import RowFunction
from fedgen.clients.sharded_tables import concat_rows, select_rows
from fedgen.contracts import Rows
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.rows import LocalRows
from fedgen.server.pools.local.shared_memory import ReusableBuffers
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.block_plans import Plan


class PeerStorage(ABC):
    """Creates tables, and computes on them where their rows are."""

    def __init__(self, components: Components) -> None:
        self.components = components

    @abstractmethod
    def convert(self, table: Tensor) -> Tensor:
        """Convert a table to the form that this storage uses."""

    @abstractmethod
    def create_table(self, like: Tensor, column_count: int | None = None) -> Tensor:
        """Create a table that is still to be filled, with the shape of `like` or with this number of columns."""

    @abstractmethod
    def node_of(self, peers: Tensor) -> str:
        """Return the node on which these peers should be computed, or "" if any will do."""

    @abstractmethod
    def make_plans(self, blocks: Mapping[int, Tensor], row_bytes: int) -> list[Plan]:
        """Group {number: peers of the block} into plans, each of which a worker computes in one call."""

    @abstractmethod
    def to_rows(self, table: Tensor, peers: Tensor) -> Rows:
        """Return table[peers] as `Rows`, the form on which rules and attacks work."""

    @abstractmethod
    def to_table(self, rows: Rows, peers: Tensor) -> Tensor:
        """Convert the `Rows` of peers[n] back to a table [n, d]."""

    def replace_rows(self, rows: Rows, positions: Tensor, replacements: Tensor) -> Rows:
        """Return the rows with the table replacements[k, d] at positions[k]."""
        return rows.map(OverwriteRows(positions, fetch_remote(replacements)))

    @abstractmethod
    def summarise(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Call function(components, peers, *tables) on blocks of the n rows, and join the results {name: [n, ...]}.

        The results come to this process, so they should be small, such as the variances of models.
        """

    @abstractmethod
    def transform(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        """Call a function as `summarise` does, but keep its results in the storage, as tables such as new models.

        Each row of a result must depend on that peer's rows alone.
        """

    def _split_into_blocks(self, row_count: int) -> Sequence[Tensor]:
        """Split the positions of so many rows into blocks of the size `training.block`."""
        if not row_count:
            return ()
        block_size = int(self.components.experiment.training.block)
        blocks: Sequence[Tensor] = torch.arange(row_count).split(block_size)
        return blocks

    def _build_task_items(
        self, peers: Tensor, tables: Sequence[Tensor], groups: Sequence[Tensor]
    ) -> TaskItems[tuple[Tensor, ...]]:
        """Return the arguments of a `RowFunction` for each group of row positions, with the node of its peers."""

        def select_arguments(index: int) -> tuple[Tensor, ...]:
            positions = groups[index]
            selected_tables = [select_rows(table, positions) for table in tables]
            return (peers[positions], *selected_tables)

        nodes = [self.node_of(peers[positions]) for positions in groups]
        return TaskItems(count=len(groups), make=select_arguments, nodes=nodes)


class LocalPeerStorage(PeerStorage):
    """Stores tables as ordinary tensors. `buffers` allocates them, in shared memory if there are worker processes."""

    def __init__(self, components: Components, buffers: ReusableBuffers | None = None) -> None:
        super().__init__(components)
        self._buffers = buffers or ReusableBuffers()

    def convert(self, table: Tensor) -> Tensor:
        return table

    def create_table(self, like: Tensor, column_count: int | None = None) -> Tensor:
        return self._buffers.empty_like(like, column_count)

    def node_of(self, peers: Tensor) -> str:
        return ""

    def make_plans(self, blocks: Mapping[int, Tensor], row_bytes: int) -> list[Plan]:
        return [[number] for number in blocks]

    def to_rows(self, table: Tensor, peers: Tensor) -> Rows:
        is_whole_table = torch.equal(peers, torch.arange(len(table)))
        if not is_whole_table:
            table = select_rows(table, peers)
        return LocalRows(table, self.components.slice_width)

    def to_table(self, rows: Rows, peers: Tensor) -> Tensor:
        return rows.collect()

    def summarise(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        arguments_by_block = self._build_task_items(peers, tables, self._split_into_blocks(len(peers)))
        return concatenate_tables([function(self.components, *arguments) for arguments in arguments_by_block])

    def transform(self, function: RowFunction, peers: Tensor, *tables: Tensor) -> Tensors:
        return self.summarise(function, peers, *tables)  # this process is the storage


def concatenate_tables(groups: Sequence[Tensors]) -> Tensors:
    """Concatenate the {name: [rows, ...]} of several groups of peers."""
    if not groups:
        return {}
    return {name: concat_rows([group[name] for group in groups]) for name in groups[0]}
