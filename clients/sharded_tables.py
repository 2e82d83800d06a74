"""Tables with one row per client or peer, whose rows lie in pages on the nodes.

The functions here also take ordinary tensors. On a `Sharded` table they move no values.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.remote_tensors import Fetch, Form, NodeTensor, Page, Remote, TensorRecipe, fetch_remote, portable
from fedgen.errors import FedgenError
from fedgen.federation.components import Components
from fedgen.machine.device import HOST, on_host, place_rows, rows_at
from fedgen.machine.memory import free_heap
from fedgen.parameters import Array, Tensors, canonical

ZEROS = -1
"""The page of a row that was never set."""

OWN_PAGE_BYTES = 1 << 18
"""Size from which a row has a page to itself, so that it moves without the other rows of its block."""

TRIM_BYTES = 1 << 20
"""Size from which a fetch first returns free memory to the system.

glibc before 2.38 seldom reuses the place of an aligned array, so reading a table row by row would grow the heap.
"""


class Sharded(Remote):
    """A table [N, ...] whose row i is row `row[i]` of `pages[page[i]]`, a (tensor, first column) pair."""

    pages: list[tuple[Tensor, int]]
    page: Array
    row: Array

    @classmethod
    def of(cls, form: Form, pages: Sequence[tuple[Tensor, int]], page: Array, row: Array) -> Sharded:
        """Build a table of len(page) rows, which are shaped like the rows of `form`."""
        table = cls.blank(((len(page), *form[0][1:]), form[1]))
        table.pages = list(pages)
        table.page, table.row = page, row
        return table

    @classmethod
    def of_single_rows(cls, rows: Sequence[Tensor], choices: Array) -> Sharded:
        """Build the table whose row i is rows[choices[i]], a tensor [1, ...]."""
        pages = [(row, 0) for row in rows]
        return cls.of(form_of(rows[0]), pages, page=choices.copy(), row=np.zeros(len(choices), np.int64))

    @classmethod
    def zeros(cls, form: Form) -> Sharded:
        rows = form[0][0]
        return cls.of(form, [], np.full(rows, ZEROS), np.zeros(rows, np.int64))

    @property
    def nodes(self) -> list[str]:
        """The node of each row; "" for a row that is on none."""
        of_pages = [tensor.ref.node if isinstance(tensor, NodeTensor) else "" for tensor, _ in self.pages]
        return ["" if page == ZEROS else of_pages[page] for page in self.page.tolist()]

    def copy_references(self) -> Tensor:
        """Return a table with the same pages, which never change, so that its rows can be replaced separately."""
        return drop_unused_pages(self)

    def fetch(self) -> Tensor:
        if self.nbytes >= TRIM_BYTES:
            free_heap()
        return _assemble_table(HOST, form_of(self), *fetch_remote(self._parts()))

    def defer(self) -> TensorRecipe:
        return TensorRecipe(_gather_table, (form_of(self), *portable(self._parts())))

    def fetch_rows(self, index: Any) -> Tensor:
        first, *rest = index if isinstance(index, tuple) and index else (index,)
        by_number = isinstance(first, Tensor | np.ndarray | list) and not rest
        if not (isinstance(first, int | slice) or by_number) or np.ndim(first) > 1:
            return self.fetch()[index]
        places = torch.arange(len(self))[first]
        rows = fetch_remote(select_rows(self, places.reshape(-1)))
        return rows[(slice(None) if places.dim() else 0, *rest)]

    def pieces(self, size_bytes: int) -> Iterator[Tensor]:
        """The values in consecutive pieces of about that size, each fetched when it is needed."""
        rows = max(1, size_bytes * len(self) // max(1, self.nbytes))
        return (self[first : first + rows] for first in range(0, len(self), rows))

    def _parts(self) -> tuple[dict[int, tuple[Tensor, int]], Array, Array]:
        """The pages in use by number, `page` and `row`; of a page, only the needed rows if that is possible."""
        pages = {number: self.pages[number] for number in set(self.page.tolist()) - {ZEROS}}
        row = self.row.copy()
        for number, (tensor, column) in pages.items():
            if not isinstance(tensor, Remote) or tensor.fetches_rows:
                places = np.flatnonzero(self.page == number)
                pages[number] = _take_rows(tensor, row[places]), column
                row[places] = np.arange(len(places))
        return pages, self.page, row


def _take_rows(page: Tensor, rows: Array) -> Tensor:
    """Return page[rows], as a view if they are consecutive."""
    if (np.diff(rows) == 1).all():
        return page[rows[0] : rows[-1] + 1]
    return rows_at(page, torch.from_numpy(rows.copy()))


def _gather_table(components: Components, form: Form, *parts: Any) -> Tensor:
    return _assemble_table(components.learner.device, form, *parts)


def _assemble_table(
    device: torch.device, form: Form, pages: dict[int, tuple[Tensor, int]], page: Array, row: Array
) -> Tensor:
    shape, dtype = form

    def rows_of(number: int, places: Array | slice) -> Tensor:
        tensor, column = pages[number]
        return _take_rows(tensor[:, column : column + shape[1]] if len(shape) > 1 else tensor, row[places]).to(device)

    covered = ZEROS not in page
    if covered and len(pages) == 1:
        return canonical(rows_of(int(page[0]), slice(None)))
    table = (torch.empty if covered else torch.zeros)(shape, dtype=dtype, device=device)
    order = np.argsort(page, kind="stable")
    numbers, starts = np.unique(page[order], return_index=True)
    for number, places in zip(numbers.tolist(), np.split(order, starts[1:]), strict=False):
        if number == ZEROS:
            continue
        if (np.diff(places) == 1).all():  # index_copy_ takes three times as long
            table[places[0] : places[-1] + 1] = rows_of(number, places)
        else:
            table.index_copy_(0, torch.from_numpy(places.copy()).to(device), rows_of(number, places))
    return table


def form_of(tensor: Tensor) -> Form:
    return tensor.form if isinstance(tensor, Remote) else (tuple(tensor.shape), tensor.dtype)


def as_sharded(table: Tensor) -> Sharded:
    """Wrap an ordinary table as the only page of a sharded one."""
    if isinstance(table, Sharded):
        return table
    page = table if isinstance(table, Remote) else on_host(table)
    return Sharded.of(form_of(table), [(page, 0)], np.zeros(len(table), np.int64), np.arange(len(table)))


def partly_known(count: int, places: Tensor, rows: Tensor) -> Tensor:
    """A table of `count` rows of which only rows[k, ...] at places[k] can be read."""
    table = Sharded.of(form_of(rows), [(Unknown.blank(form_of(rows)), 0)], np.zeros(count, np.int64), np.arange(count))
    table.pages.append((rows, 0))
    table.page[places.numpy()] = 1
    table.row[places.numpy()] = np.arange(len(places))
    return table


class Unknown(Remote):
    """Rows that a worker has not been sent."""

    def fetch(self) -> Tensor:
        raise FedgenError(
            "training.method reads the models of other peers from broadcast.start, and a worker on a cluster has only "
            "those of its own block; use block.start, or set runtime.backend = 'processes'"
        )


def select_rows(table: Tensor, places: Tensor) -> Tensor:
    """Return table[places[k]] as a new table. A sharded one keeps only the pages that it needs."""
    if not isinstance(table, Sharded):
        return rows_at(table, places)
    page = table.page[places.numpy()]
    used = np.unique(page[page != ZEROS])
    renumbered = np.where(page == ZEROS, ZEROS, np.searchsorted(used, page))
    return Sharded.of(form_of(table), [table.pages[number] for number in used], renumbered, table.row[places.numpy()])


def drop_unused_pages(table: Tensor) -> Tensor:
    """Drop the pages whose rows have all been replaced, so that the nodes can free them."""
    return select_rows(table, torch.arange(len(table))) if isinstance(table, Sharded) else table


def write_rows(table: Tensor, places: Tensor, rows: Tensor) -> None:
    """Set table[places[k]] = rows[k, ...] in place."""
    if not isinstance(table, Sharded):
        place_rows(table, places, rows)
        return
    rows = as_sharded(rows)
    table.page[places.numpy()] = np.where(rows.page == ZEROS, ZEROS, rows.page + len(table.pages))
    table.row[places.numpy()] = rows.row
    table.pages += rows.pages


def concat_rows(tables: Sequence[Tensor]) -> Tensor:
    if not any(isinstance(table, Remote) for table in tables):
        return torch.cat(list(tables))
    parts = [*map(as_sharded, tables)]
    firsts = np.cumsum([0, *(len(part.pages) for part in parts)])
    page = [np.where(part.page == ZEROS, ZEROS, part.page + first) for part, first in zip(parts, firsts, strict=False)]
    pages = [each for part in parts for each in part.pages]
    return Sharded.of(form_of(parts[0]), pages, np.concatenate(page), np.concatenate([part.row for part in parts]))


def replace_rows(table: Tensor, places: Tensor, rows: Tensor) -> Tensor:
    """Return a copy of the table with rows[k, ...] at places[k]."""
    remote = isinstance(table, Remote) or isinstance(rows, Remote)
    copy = drop_unused_pages(as_sharded(table)) if remote else table.clone()
    write_rows(copy, places, rows)
    return drop_unused_pages(copy)


def select_columns(table: Tensor, first: int, stop: int) -> Tensor:
    """Return table[:, first:stop] as a view of table[N, d]."""
    if not isinstance(table, Sharded):
        return table[:, first:stop]
    if first == stop:
        return table.new_empty(len(table), 0)
    pages = [(page, column + first) for page, column in table.pages]
    return Sharded.of(((len(table), stop - first), table.dtype), pages, table.page, table.row)


@dataclass(frozen=True)
class Paging:
    """The layout in which a task leaves its block on the node. The numbers are upper limits."""

    rows_per_page: int
    pages_per_block: int

    @classmethod
    def of(cls, blocks: Sequence[Tensor], row_bytes: int) -> Paging:
        longest = max((len(block) for block in blocks), default=1)
        return cls(1, longest) if row_bytes >= OWN_PAGE_BYTES else cls(longest, 1)

    def split(self, tables: Tensors) -> tuple[Page, ...]:
        """The pages of {name: [n, ...]}."""
        rows = max(map(len, tables.values()), default=0)
        return tuple(
            Page.of({name: table[first : first + self.rows_per_page] for name, table in tables.items()})
            for first in range(0, rows, self.rows_per_page)
        )


def join_pages(pages: Sequence[Page], fetch: Fetch) -> Tensors:
    """Undo `Paging.split` on the coordinator, as sharded tables {name: [n, ...]}."""
    tensors = [page.tensors(fetch) for page in pages]
    if len(tensors) == 1:
        return {name: as_sharded(table) for name, table in tensors[0].items()}
    return {name: concat_rows([page[name] for page in tensors]) for name in (tensors[0] if tensors else ())}
