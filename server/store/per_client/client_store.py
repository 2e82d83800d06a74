"""The state that clients keep between rounds: on the workers, in the coordinator's memory, on its GPU, or in files.

Beyond 4 MiB, it goes to checksummed files that all checkpoints share. A changed state goes to a free place in the file,
and the old one stays while a checkpoint refers to it.
"""

import os
import weakref
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from io import FileIO
from itertools import islice
from pathlib import Path
from urllib.parse import quote

import torch
from torch import Tensor

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.clients.sharded_tables import Sharded, as_sharded, write_rows
from fedgen.errors import FedgenError
from fedgen.files.atomic import Unwritable, make_folder, writing
from fedgen.files.shared.outages import reading, with_retries
from fedgen.files.shared.ownership import check_owner
from fedgen.machine.device import on_host, place_rows
from fedgen.parameters import Array, Tensors
from fedgen.server.store.per_client.client_pages import GpuTable, Pages
from fedgen.server.store.tensor_file import Pieces


@dataclass
class StoredRows:
    """The rows of one name that stay with the workers. A page is freed when none of its rows is current any more.

    empty[0, ...] has their shape and dtype, `rows` maps a client to (page, row), and `unwritten` rows are in no file.
    """

    empty: Tensor
    rows: dict[int, tuple[tuple[Tensor, int], int]] = field(default_factory=dict)
    unwritten: set[int] = field(default_factory=set)

    def commit(self, clients: list[int], values: Sharded) -> None:
        for client, page, row in zip(clients, values.page.tolist(), values.row.tolist(), strict=True):
            self.rows[client] = values.pages[page], row
        self.unwritten.update(clients)

    def drop(self, clients: list[int]) -> None:
        for client in clients:
            self.rows.pop(client, None)
        self.unwritten.difference_update(clients)

    def table(self, clients: list[int]) -> Sharded:
        """[n, ...] of these clients, zeros for clients without a row here."""
        table = Sharded.zeros(((len(clients), *self.empty.shape[1:]), self.empty.dtype))
        numbers: dict[int, int] = {}
        for position, client in enumerate(clients):
            if client in self.rows:
                page, table.row[position] = self.rows[client]
                table.page[position] = numbers.setdefault(id(page[0]), len(numbers))
                table.pages += [page] * (len(numbers) - len(table.pages))
        return table


PIECE_BYTES = 2**23
"""Size of the pieces in which client state is moved and hashed."""

PARTS = ("", "#clients", "#places", "#checksums")
"""The name suffixes under which a checkpoint describes a file: shape and dtype, clients, places and checksums."""


class Unreadable(FedgenError):
    """A file of client state is missing or damaged."""


class RowFile:
    """A file with a row per client, shaped like empty[0, ...]. Rows that a checkpoint needs are never overwritten.

    A changed file stays open until `sync`, because a mounted bucket uploads all of it at every close.
    """

    def __init__(self, path: Path, empty: Tensor) -> None:
        self.path = path
        self.empty = empty
        self._rows: dict[int, tuple[int, int]] = {}  # client -> (place in the file, checksum)
        self._needed: Collection[int] = ()
        self._free: list[int] = []
        self._end = 0
        self._writer: FileIO | None = None
        self._failed_sync: Unwritable | None = None

    @classmethod
    def new(cls, path: Path, empty: Tensor) -> RowFile:
        check_owner(path)
        with writing(path):
            with_retries(lambda: path.write_bytes(b""))
        return cls(path, empty)

    @property
    def clients(self) -> Collection[int]:
        return self._rows.keys()

    @property
    def size_bytes(self) -> int:
        return len(self._rows) * _size(self.empty)

    def take(self, clients: Sequence[int]) -> Tensor:
        """Read [n, ...] of these clients, with zeros for those without a row. Raises Unreadable."""
        rows = self.empty.new_zeros(len(clients), *self.empty.shape[1:])

        def read() -> None:
            with nullcontext(self._writer) if self._writer else self.path.open("rb", buffering=0) as file:
                for client, row in zip(clients, _bytes_of(rows), strict=True):
                    if client in self._rows:
                        slot, checksum = self._rows[client]
                        file.seek(slot * len(row))
                        if _read_into(file, row.data) < len(row) or zlib.crc32(row.data) != checksum:
                            raise Unreadable(f"{self.path} is damaged: it does not hold what client {client} keeps")

        try:
            reading(self.path, read)
        except OSError as error:
            raise Unreadable(f"{self.path} cannot be read: {error.strerror}") from error
        return rows

    def write(self, clients: Sequence[int], values: Tensor) -> None:
        """Set the rows of these clients to values[n, ...]. After Unwritable, these clients have no rows."""
        check_owner(self.path)
        dropped = [self._rows.pop(client)[0] for client in clients if client in self._rows]
        self._free += [place for place in dropped if place not in self._needed]
        written = {}
        with writing(self.path):
            file = self._open_writer()
            for client, row in zip(clients, _bytes_of(values), strict=True):
                slot = self._place()
                file.seek(slot * len(row))
                rest = row.data
                while rest:
                    rest = rest[file.write(rest) :]
                written[client] = slot, zlib.crc32(row.data)
        self._rows |= written

    def _open_writer(self) -> FileIO:
        if self._writer is None:
            self._writer = with_retries(lambda: self.path.open("r+b", buffering=0))
            self._finalizer = weakref.finalize(self, _close_unsaved, self._writer)
        return self._writer

    def sync(self) -> None:
        """Make the written rows durable, and close the file. Raises Unwritable."""
        if self._failed_sync is not None:  # the system may have dropped the rows, and a second sync would not say so
            raise self._failed_sync
        if (writer := self._writer) is None:
            return
        try:
            with writing(self.path):
                os.fsync(writer.fileno())
                self._finalizer.detach()
                self._writer = None
                writer.close()
        except Unwritable as error:
            self._failed_sync = error
            raise

    def _place(self) -> int:
        if self._free:
            return self._free.pop()
        self._end += 1
        return self._end - 1

    def keep(self, needed: Collection[int]) -> None:
        """Protect the places that checkpoints need, and free all others that hold no current row."""
        self._end = reading(self.path, self.path.stat).st_size // max(1, _size(self.empty))
        self._needed = needed
        self._free = sorted({*range(self._end)} - {*needed} - {place for place, _ in self._rows.values()}, reverse=True)

    def tensors(self) -> Tensors:
        """Sync the file and return its PARTS for a checkpoint, whose places must then be passed to `keep`."""
        self.sync()
        clients = sorted(self._rows)
        places, checksums = torch.tensor([self._rows[client] for client in clients]).reshape(-1, 2).T.contiguous()
        return dict(zip(PARTS, (self.empty, torch.tensor(clients), places, checksums), strict=True))

    @classmethod
    def restore(cls, path: Path, parts: Tensors) -> RowFile:
        """Reopen a file from the result of `tensors`, without reading it."""
        empty, clients, places, checksums = (parts[part] for part in PARTS)
        file = cls(path, empty)
        rows = zip(places.tolist(), checksums.tolist(), strict=True)
        file._rows = dict(zip(clients.tolist(), rows, strict=True))
        return file

    def verify(self) -> None:
        """Read every row, in the order of the file. Raises Unreadable."""
        for piece in in_pieces(sorted(self._rows, key=self._rows.__getitem__), self.empty):
            self.take(piece)


def _read_into(file: FileIO, target: memoryview) -> int:
    """Fill `target` until the file ends, and return the number of bytes. One read may return only a part."""
    filled = 0
    while filled < len(target) and (count := file.readinto(target[filled:])):
        filled += count
    return filled


def _close_unsaved(file: FileIO) -> None:
    with suppress(OSError):  # no checkpoint needs the rows that were written since the last one
        file.close()


def in_pieces(clients: Collection[int], rows: Tensor) -> Iterator[list[int]]:
    """Split the clients into lists of PIECE_BYTES, for state with the shape and dtype of rows[k, ...]."""
    left = iter(clients)
    while piece := list(islice(left, max(1, PIECE_BYTES // max(1, _size(rows))))):
        yield piece


def _size(rows: Tensor) -> int:
    return rows.shape[1:].numel() * rows.element_size()


def _bytes_of(rows: Tensor) -> Array:
    """uint8[n, bytes of a row], in the memory of rows[n, ...] if they are contiguous."""
    return rows.contiguous().reshape(len(rows), rows.shape[1:].numel()).view(torch.uint8).numpy()


IN_MEMORY_BYTES = 2**28
"""Client state up to this size stays in memory between checkpoints, however little is free."""

PACKED_BYTES = 2**22
"""A checkpoint contains client state up to this size. Larger state is in files, which get only the changed rows."""

OPEN_FILES = 32
"""The number of files that stay open between checkpoints. A state may have more tensors than a process can open."""


class ClientStore:
    """Client state {name: {client: tensor}}, changed only by `commit`, after the last admission of a round.

    A client's newest row is looked up on the nodes, then in memory, then in the files of the folder `home`, if any.
    Memory is that of the host, or after `move_to_gpu` that of the GPU.
    """

    def __init__(self, home: Path | None = None) -> None:
        self._home = home
        self._files: dict[str, RowFile] = {}
        self._pages: dict[str, Pages | GpuTable] = {}
        self._held: dict[str, StoredRows] = {}
        self._empty: Tensors = {}  # [0, ...]: the shape and dtype of each name's rows

    def take(self, clients: Tensor, names: Collection[str] | None = None) -> Tensors:
        """Return {name: [n, ...]} of these clients on the host, with zeros for new clients. Raises Unreadable."""
        return {name: on_host(fetch_remote(rows)) for name, rows in self.handles(clients, names).items()}

    def handles(self, clients: Tensor, names: Collection[str] | None = None) -> Tensors:
        """Return the state like `take`, but leave rows that are on the nodes or on the GPU there."""
        return {name: self._handle(name, clients.tolist()) for name in self._empty if names is None or name in names}

    def nodes(self, clients: Tensor) -> list[str]:
        """The node of every row that these clients have on one."""
        return [node for held in self._held.values() for node in held.table(clients.tolist()).nodes if node]

    @property
    def names(self) -> Collection[str]:
        return self._empty.keys()

    @property
    def row_bytes(self) -> int:
        return sum(map(_size, self._empty.values()))

    @property
    def size_bytes(self) -> int:
        return sum(len(self._clients(name)) * _size(empty) for name, empty in self._empty.items())

    def _handle(self, name: str, clients: list[int]) -> Tensor:
        remote = self._held.get(name)
        if remote is None or not remote.rows.keys() & clients:
            return self._take(name, clients)
        table = remote.table(clients)
        stored = [self._files[name].clients] if name in self._files else []
        stored += [self._pages[name].clients] if name in self._pages else []
        older = {client for client in clients if client not in remote.rows and any(client in part for part in stored)}
        here = [position for position, client in enumerate(clients) if client in older]
        if here:
            write_rows(table, torch.tensor(here), self._take(name, [clients[at] for at in here]))
        return table

    def _take(self, name: str, clients: list[int]) -> Tensor:
        pages = self._pages.get(name)
        if name not in self._files:
            empty = self._empty[name]
            return empty.new_zeros(len(clients), *empty.shape[1:]) if pages is None else pages.take(clients)
        if pages is None:
            return self._files[name].take(clients)
        rows = pages.take(clients)
        if older := [position for position, client in enumerate(clients) if client not in pages.clients]:
            place_rows(rows, torch.tensor(older), self._files[name].take([clients[position] for position in older]))
        return rows

    def _fetch(self, name: str, clients: list[int]) -> Tensor:
        return on_host(fetch_remote(self._handle(name, clients)))

    def commit(self, clients: Tensor, state: Tensors) -> None:
        """Set the state {name: [n, ...]} of admitted clients; the store may keep host tensors without a copy."""
        used_memory: set[int] = set()
        for name, table in state.items():
            empty = self._empty.setdefault(name, torch.empty(0, *table.shape[1:], dtype=table.dtype))
            if isinstance(table, Sharded):
                self._held.setdefault(name, StoredRows(empty)).commit(clients.tolist(), table)
                continue
            if name in self._held:
                self._held[name].drop(clients.tolist())
            pages = self._pages.setdefault(name, Pages())
            if isinstance(pages, GpuTable):
                pages.commit(clients.tolist(), table)
                continue
            values = on_host(table)
            address = values.data_ptr()
            is_shared = address in used_memory or any(address in each.addresses for each in self._host_pages())
            used_memory.add(address)
            pages.commit(clients.tolist(), values.clone() if is_shared else values)

    def widen(self, name: str, width: int) -> None:
        """Repeat the rows of this name to `width` columns, if they have only one."""
        if self._empty[name].shape[1:] != (1,) or width == 1:
            return
        clients = self._clients(name)
        rows = self._fetch(name, clients).repeat(1, width)
        for by_name in (self._files, self._pages, self._held, self._empty):
            by_name.pop(name, None)
        self.commit(torch.tensor(clients), {name: rows})

    def _host_pages(self) -> list[Pages]:
        return [pages for pages in self._pages.values() if isinstance(pages, Pages)]

    @property
    def gpu_row_bytes(self) -> int:
        """The part of `row_bytes` that `move_to_gpu` moves."""
        return sum(map(_size, self._model_like().values()))

    def _model_like(self) -> Tensors:
        """The state that is worth keeping on a GPU. The rest is mostly counters and flags."""
        return {name: empty for name, empty in self._empty.items() if empty.dtype == torch.float32}

    def move_to_gpu(self, device: torch.device, client_count: int) -> None:
        """Keep the float32 state on the GPU, in tables for the clients 0 .. client_count - 1. None may be on nodes."""
        for name, empty in self._model_like().items():
            if not isinstance(self._pages.get(name), GpuTable):
                self._move(name, GpuTable(empty.new_zeros(client_count, *empty.shape[1:], device=device)))

    def move_to_host(self) -> bool:
        """Undo `move_to_gpu`, and return whether that has freed any memory."""
        names = [name for name, pages in self._pages.items() if isinstance(pages, GpuTable)]
        for name in names:
            self._move(name, Pages())
        return bool(names)

    def _move(self, name: str, target: Pages | GpuTable) -> None:
        if (source := self._pages.get(name)) is not None:
            target.commit([], self._empty[name])  # gives pages their shape
            for clients in in_pieces(sorted(source.clients), self._empty[name]):
                target.commit(clients, source.take(clients))
            target.unwritten = source.unwritten
        self._pages[name] = target

    def settle(self, room_bytes: int | None = None, host_room_bytes: Callable[[], int] = lambda: 0) -> None:
        """Move state beyond IN_MEMORY_BYTES, in memory or in the files so far, to files unless it has room.

        `room_bytes` is the room on the nodes (None: they are this machine), and `host_room_bytes()` that in this
        process's memory. Unwritable loses no state.
        """
        in_memory = sum(pages.size_bytes for pages in self._host_pages())
        on_nodes = sum(len(held.rows) * _size(held.empty) for held in self._held.values())
        has_large_files = sum(file.size_bytes for file in self._files.values()) > IN_MEMORY_BYTES
        is_large_here = in_memory > IN_MEMORY_BYTES or has_large_files
        if not self._held and (not is_large_here or in_memory <= host_room_bytes()):
            return
        if room_bytes is not None and on_nodes <= room_bytes:
            if is_large_here:
                self._write(from_nodes=False)
        elif in_memory + on_nodes > IN_MEMORY_BYTES or has_large_files:
            self._write(from_nodes=True)
            if self._files:
                self._held.clear()

    def _write(self, from_nodes: bool, frees_host: bool = True) -> None:
        """Write the rows in memory that the files lack; from_nodes: also those on the nodes."""
        if self._home is None or not (self._pages or (from_nodes and self._held)):
            return
        with writing(self._home):
            make_folder(self._home)
        for number, (name, empty) in enumerate(self._empty.items()):
            if name not in self._files:
                self._files[name] = RowFile.new(self._path(name), empty)
            if (pages := self._pages.get(name)) is not None:
                on_nodes = self._held.get(name, StoredRows(empty)).rows
                newest = [client for client in pages.unwritten if client not in on_nodes]
                for clients in in_pieces(sorted(newest), empty):
                    self._files[name].write(clients, on_host(pages.take(clients)))
                pages.unwritten.clear()
                if frees_host and isinstance(pages, Pages):
                    del self._pages[name]
            if from_nodes and (rows := self._held.get(name)) is not None:
                for clients in in_pieces(sorted(rows.unwritten), empty):
                    self._files[name].write(clients, rows.table(clients).fetch())
                rows.unwritten.clear()
            if number >= OPEN_FILES:
                self._files[name].sync()

    @property
    def is_remote(self) -> bool:
        return bool(self._held)

    @property
    def has_files(self) -> bool:
        return bool(self._files)

    @property
    def _needs_files(self) -> bool:
        return bool(self._files) or self.size_bytes > min(PACKED_BYTES, IN_MEMORY_BYTES)

    @property
    def has_pages(self) -> bool:
        """Whether any state is in memory, of which a checkpoint packs a copy."""
        return bool(self._pages) and not self._needs_files

    def _path(self, name: str) -> Path:
        assert self._home is not None
        return self._home / f"{quote(name, safe='')}.clients"

    def keep(self, needed: Mapping[str, Collection[int]]) -> None:
        """Overwrite no row that a checkpoint needs; needed: every "<name>#places" of all checkpoints."""
        for name, file in self._files.items():
            file.keep(needed.get(f"{name}#places", ()))

    def verify(self) -> None:
        """Compare every row in the files with its checksum. Raises Unreadable."""
        for file in self._files.values():
            file.verify()

    def pieces(self) -> dict[str, Tensor | Pieces]:
        """Return "<name>" [k, ...] and sorted "<name>#clients" [k] for hashing. Reading them may raise Unreadable."""
        whole: dict[str, Tensor | Pieces] = {}
        for name, empty in self._empty.items():
            clients = self._clients(name)
            whole[name] = Pieces((len(clients), *empty.shape[1:]), empty.dtype, self._in_pieces(name, clients))
            whole[f"{name}#clients"] = torch.tensor(clients)
        return whole

    def by_piece(self) -> Iterator[tuple[str, Tensor, Tensor]]:
        """Yield all state as (name, clients[k], rows[k, ...]) of about PIECE_BYTES. Raises Unreadable."""
        for name, empty in self._empty.items():
            for clients in in_pieces(self._clients(name), empty):
                yield name, torch.tensor(clients), self._fetch(name, clients)

    def _clients(self, name: str) -> list[int]:
        kept = [self._files[name].clients] if name in self._files else []
        kept += [self._pages[name].clients] if name in self._pages else []
        kept += [self._held[name].rows.keys()] if name in self._held else []
        return sorted(set().union(*kept))

    def _in_pieces(self, name: str, clients: list[int]) -> Iterator[Tensor]:
        return (self._fetch(name, piece) for piece in in_pieces(clients, self._empty[name]))

    def tensors(self) -> dict[str, Tensor | Pieces]:
        """Return "<name>" [k, ...] and sorted "<name>#clients" [k] for a checkpoint, or the PARTS of state in files."""
        if self._needs_files:
            self._write(from_nodes=True, frees_host=self.is_remote)
        if not self._files:
            local = {name: self._fetch(name, self._clients(name)) for name in self._empty if name not in self._held}
            return self.pieces() | local
        return {f"{name}{part}": value for name, file in self._files.items() for part, value in file.tensors().items()}

    @classmethod
    def restore(cls, packed: Tensors, home: Path | None = None, mapped: bool = False) -> ClientStore:
        """Rebuild a store from the result of `tensors`. With `mapped`, rows are read on demand instead of copied."""
        store = cls(home)
        for name in [key.removesuffix("#clients") for key in packed if key.endswith("#clients")]:
            if f"{name}#places" in packed:
                parts = {part: packed[f"{name}{part}"] for part in PARTS}
                store._files[name] = RowFile.restore(store._path(name), parts)
                store._empty[name] = packed[name]
            else:
                store.commit(packed[f"{name}#clients"], {name: as_sharded(packed[name]) if mapped else packed[name]})
        return store
