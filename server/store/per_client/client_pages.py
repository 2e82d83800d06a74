"""One tensor of the client state in this process: in pages on the host, or in one table on the GPU."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

import torch
from torch import Tensor

from fedgen.machine.device import on_host, place_rows, rows_at


@dataclass
class Pages:
    """Client state in memory. Clients first committed together share a page, so a block is taken without a copy.

    `place` maps a client to (page, row). `lent` pages have been returned by `take`, and must not change any more.
    `unwritten` rows are in no file. `addresses` are those of the pages.
    """

    pages: list[Tensor] = field(default_factory=list)
    lent: set[int] = field(default_factory=set)
    place: dict[int, tuple[int, int]] = field(default_factory=dict)
    unwritten: set[int] = field(default_factory=set)
    addresses: set[int] = field(default_factory=set)

    @property
    def clients(self) -> Collection[int]:
        return self.place.keys()

    @property
    def size_bytes(self) -> int:
        return len(self.place) * self.pages[0].shape[1:].numel() * self.pages[0].element_size() if self.pages else 0

    def take(self, clients: list[int]) -> Tensor:
        by_page = self._by_page(clients)
        if len(by_page) == 1:
            ((page, (positions, rows)),) = by_page.items()
            if len(positions) == len(clients):
                if not self._is_page(page, rows):
                    return self.pages[page].index_select(0, torch.tensor(rows))
                self.lent.add(page)
                return self.pages[page]
        taken = self.pages[0].new_zeros(len(clients), *self.pages[0].shape[1:])
        for page, (positions, rows) in by_page.items():
            taken[positions] = self.pages[page][rows]
        return taken

    def commit(self, clients: list[int], values: Tensor) -> None:
        values = on_host(values)
        for page, (positions, rows) in self._by_page(clients).items():
            part = values if len(positions) == len(clients) else values[positions]
            if self._is_page(page, rows) and (_owns_memory(part) or page in self.lent):
                self._replace_page(page, _as_page(part))
            else:
                if page in self.lent:
                    self._replace_page(page, self.pages[page].clone())
                place_rows(self.pages[page], torch.tensor(rows), part)
            self.lent.discard(page)
        new = [position for position, client in enumerate(clients) if client not in self.place]
        if new or not self.pages:
            self.place |= {clients[position]: (len(self.pages), row) for row, position in enumerate(new)}
            self.pages.append(_as_page(values) if len(new) == len(clients) else values[new])
            self.addresses.add(self.pages[-1].data_ptr())
        self.unwritten.update(clients)

    def _replace_page(self, page: int, values: Tensor) -> None:
        self.addresses.discard(self.pages[page].data_ptr())
        self.addresses.add(values.data_ptr())
        self.pages[page] = values

    def _is_page(self, page: int, rows: list[int]) -> bool:
        return len(rows) == len(self.pages[page]) and rows == list(range(len(rows)))

    def _by_page(self, clients: list[int]) -> dict[int, tuple[list[int], list[int]]]:
        """page -> (positions in `clients`, rows of the page), of clients with state."""
        by_page: dict[int, tuple[list[int], list[int]]] = defaultdict(lambda: ([], []))
        for position, client in enumerate(clients):
            if client in self.place:
                page, row = self.place[client]
                by_page[page][0].append(position)
                by_page[page][1].append(row)
        return by_page


def _as_page(values: Tensor) -> Tensor:
    return values if _owns_memory(values) else values.clone(memory_format=torch.contiguous_format)


def _owns_memory(values: Tensor) -> bool:
    """Whether the tensor owns its memory: not a view, and not in memory shared with a worker."""
    memory = values.untyped_storage()
    return values.is_contiguous() and memory.resizable() and memory.nbytes() == values.nbytes


@dataclass
class GpuTable:
    """Client state on the GPU: table[N, ...] has zeros except for `clients`. `unwritten` rows are in no file.

    Rows are copied in and out, which takes one kernel for a block and never makes the host wait.
    """

    table: Tensor
    clients: set[int] = field(default_factory=set)
    unwritten: set[int] = field(default_factory=set)

    def take(self, clients: list[int]) -> Tensor:
        return rows_at(self.table, torch.tensor(clients, dtype=torch.int64))

    def commit(self, clients: list[int], values: Tensor) -> None:
        place_rows(self.table, torch.tensor(clients, dtype=torch.int64), values.detach())
        self.clients.update(clients)
        self.unwritten.update(clients)
