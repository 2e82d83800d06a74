"""The commands that the coordinator sends to the workers, or ranks, with the collective transport.

Every rank runs each round on its own copy of the server's state, and rank 0 reports the result. Sharded tensors, which
have one row per gossip peer or client, are not copied: their rows are spread over the ranks.

The coordinator calls `begin`, sends the state with the `load_` commands, and then calls `run_round` for each round. It
fetches large tensors with the `read_` commands only when it needs them, as for a checkpoint. `RunState.tables` is the
nested structure of all tensors of a run state but the clients' own; this file calls it the state tree.

The coordinator sends a sharded tensor in *pieces* of consecutive rows. The ranks store it in smaller *pages*, each on
one rank. A *handle* (`Remote`) is a tensor without values: a `NodeTensor` stands for one page, and `Sharded` for all.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from zlib import crc32

import torch
from torch import Tensor

from fedgen.basics.leaves import extract_leaves, restore_leaves, with_leaves
from fedgen.basics.sample_loading import ReadingReport
from fedgen.basics.used_settings import used_settings
from fedgen.clients.remote import Form, NodeTensor, Remote, fetch_remote, portable, resolve_remote
from fedgen.clients.sharded import OWN_PAGE_BYTES, Sharded, concat_rows, form_of, select_rows
from fedgen.machine.device import HOST, on_host
from fedgen.parameters import Tensors, canonical
from fedgen.privacy.ledger import Ledger
from fedgen.server.early_stopping import Stopping
from fedgen.server.pools.pool import WorkLost
from fedgen.server.pools.rank import Rank
from fedgen.server.pools.rank_messages import INLINE_BYTES, byte_view
from fedgen.server.pools.rank_pool import CollectiveTransport, RankPool
from fedgen.server.rounds.loop import Loop, Session
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.client_store import ClientStore
from fedgen.tracking.record import RoundRecord

CHECKSUM_COLUMNS = 4096
"""The width of the matrix of 32-bit words as which `checksum` reads a tensor."""

SCHEDULE_BYTES = 1 << 20
"""The largest tensor of `RunState.schedule` that gets a checksum. Larger ones are models of earlier rounds."""

JournalCalls = list[tuple[str, tuple[Any, ...], dict[str, Any]]]
"""(method of `Journal`, arguments, keyword arguments) of each call."""


@dataclass(frozen=True)
class TensorPlaceholder:
    """Stands for tensor `number` of the state tree, which stays with the ranks."""

    number: int
    form: Form
    is_sharded: bool


@dataclass
class RankJournal:
    """Records the calls of a round to the journal, which the coordinator repeats. `log` is the update log so far."""

    log: bytearray
    calls: JournalCalls = field(default_factory=list)

    def event(self, *arguments: object, **details: object) -> None:
        self.calls.append(("event", arguments, details))

    def exhibit(self, record: Mapping[str, object]) -> None:
        self.calls.append(("exhibit", (record,), {}))

    def table(self, name: str, text: str) -> None:
        """Record a CSV file of the run folder."""
        self.calls.append(("table", (name, text), {}))

    def update(self, header: bytes, entry: bytes) -> None:
        self.calls.append(("update", (header, entry), {}))

    def updates(self) -> bytes:
        return bytes(self.log)

    def commit(self) -> None:
        """Append the round's entries to the update log. The first entry is preceded by the header."""
        for name, arguments, _ in self.calls:
            if name == "update":
                header, entry = arguments
                self.log += entry if self.log else header + entry


class RankClients(ClientStore):
    """Client state without files.

    Attributes:
        changed: Name in the client state -> its shape and dtype, and the clients whose new value the coordinator has
            not been told of yet.
    """

    def __init__(self) -> None:
        super().__init__()
        self.changed: dict[str, tuple[Form, list[int]]] = {}

    def commit(self, clients: Tensor, state: Tensors) -> None:
        super().commit(clients, state)
        for name, rows in state.items():
            _, changed_clients = self.changed.setdefault(name, (form_of(rows), []))
            changed_clients.extend(clients.tolist())


@dataclass
class Resident:
    """What a rank keeps between commands.

    Attributes:
        loop: The round loop, as a single process would run it.
        session: Its session, with this rank's copy of the state.
        journal: The session's journal.
        clients: The session's client state.
        loaded_pieces: Number of a sharded tensor in the state tree -> the rows that the coordinator has sent so far.
        dealt_pages: The number of pages that have been dealt out, which decides the rank of the next one.
    """

    loop: Loop
    session: Session
    journal: RankJournal
    clients: RankClients
    loaded_pieces: dict[int, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    dealt_pages: int = 0


@dataclass(frozen=True, kw_only=True)
class RoundReport:
    """What rank 0 reports of a finished round.

    Attributes:
        record: The round's record.
        calls: Its calls to the journal.
        state_tree: The new state tree, with placeholders for large tensors.
        changed_clients: Name in the client state -> the shape and dtype, and the clients whose value has changed.
        ledger: The privacy ledger, or None if it is unchanged.
        tallies: The tallies of the evaluation, such as a confusion matrix.
        on_host: In a GPU run, the names of the state's tensors that are on the host.
        reading: How long the rank has waited for samples.
        used: The settings that have taken effect.
    """

    record: RoundRecord
    calls: JournalCalls
    state_tree: Any
    changed_clients: dict[str, tuple[Form, list[int]]]
    ledger: Ledger | None
    tallies: Tensors
    on_host: tuple[str, ...] = ()
    reading: ReadingReport = field(default_factory=ReadingReport)
    used: frozenset[str] = field(default_factory=used_settings, compare=False)


def begin(rank: Rank, loop: Loop, round: int, ledger: Ledger, given_up: dict[tuple[int, int], str], log: bytes) -> None:
    """Create a session without a state. `load_piece`, `load_clients` and `load_state` follow.

    Args:
        rank: This worker.
        loop: The round loop of the experiment.
        round: The next round.
        ledger: The privacy that the run has spent so far.
        given_up: (round, block) -> the reason why an earlier process of this run could not compute the block.
        log: The update log so far, for a method that writes one.
    """
    journal: Any = RankJournal(bytearray(log))
    clients = RankClients()
    run_state = RunState(round, {}, clients, ledger=ledger)
    pool = loop.wrap_pool(rank.pool)
    make_transport = partial(CollectiveTransport, ranks=rank.pool)
    session = Session(rank.pool.federation, pool, run_state, journal, given_up, make_transport=make_transport)
    rank.resident = Resident(loop=loop, session=session, journal=journal, clients=clients)


def load_piece(rank: Rank, number: int, rows: Tensor) -> None:
    """Receive the next rows of a sharded tensor in the state tree."""
    rank.resident.loaded_pieces[number].append(_deal_out(rank, rows))


def load_clients(rank: Rank, name: str, clients: Tensor, rows: Tensor) -> None:
    """Receive one tensor of the state of some clients."""
    rank.resident.clients.commit(clients, {name: _deal_out(rank, rows)})
    rank.resident.clients.changed.clear()  # the coordinator knows these values


def _deal_out(rank: Rank, rows: Tensor) -> Tensor:
    """Deal rows[n, ...] out to the ranks in pages. Those that are needed elsewhere move in the next round."""
    pool = rank.pool
    resident = rank.resident
    rows_per_page = max(1, OWN_PAGE_BYTES * len(rows) // max(1, rows.nbytes))
    only_key = ""  # a rank holds dictionaries of tensors, and each of these pages has just one
    pages: list[Tensor] = []
    for page in rows.split(rows_per_page):
        resident.dealt_pages += 1
        owner = resident.dealt_pages % len(pool.nodes)
        ref = pool.hold({only_key: page.clone()}, owner)
        pages.append(NodeTensor.of(ref, only_key, form_of(page), pool.fetch))
    return concat_rows(pages)


def load_state(rank: Rank, state_tree: Any, host_names: tuple[str, ...] = ()) -> None:
    """Receive the state tree, with placeholders for the tensors that came in pieces. None means the initial state.

    `host_names` are the names of the state's tensors that stay on the host in a GPU run.
    """
    resident: Resident = rank.resident
    session = resident.session
    run_state = session.run_state

    def join_pieces(placeholder: TensorPlaceholder) -> Tensor:
        return concat_rows(resident.loaded_pieces.pop(placeholder.number))

    if state_tree is None:
        run_state.state = resident.loop.initial_handles(session.federation)
    else:
        state_tree = with_leaves(state_tree, Tensor, Tensor.clone)  # or each tensor would keep the whole message alive
        run_state.tables = with_leaves(state_tree, TensorPlaceholder, join_pieces)
    # The state may still have handles instead of values. All but its sharded tensors get their values now.
    run_state.state = resident.loop.resident_state(session)
    run_state.on_host = host_names
    session.run_state = run_state.on(session.federation.learner.device)
    rank.checksums = _compute_checksums(session.run_state)


def run_round(rank: Rank, evaluate: bool, tries: int, stopping: Stopping, only_warns: bool) -> RoundReport | None:
    """Run the next round, which only rank 0 reports.

    Args:
        rank: This worker.
        evaluate: Whether to evaluate the new state.
        tries: The number of attempts of this round, each with new privacy noise.
        stopping: The state of early stopping.
        only_warns: Whether GPU kernels that are not deterministic are allowed.
    """
    resident: Resident = rank.resident
    session = resident.session
    run_state = session.run_state
    if only_warns:
        torch.use_deterministic_algorithms(True, warn_only=True)
    session.tries = tries
    session.stopping = stopping
    resident.journal.calls = []
    resident.clients.changed = {}
    previous_ledger = run_state.ledger

    record = resident.loop.run_round(session, evaluate)
    resident.journal.commit()
    rank.checksums = _compute_checksums(run_state)
    if rank.link.rank != 0:
        return None

    structure, tensors = extract_leaves(run_state.tables, Tensor)
    reported_tensors = [_prepare_for_report(number, tensor) for number, tensor in enumerate(tensors)]
    tallies = session.tallies if record.evaluated else {}
    is_on_gpu = session.federation.learner.device != HOST
    report = RoundReport(
        record=record,
        calls=resident.journal.calls,
        state_tree=restore_leaves(structure, reported_tensors),
        changed_clients=resident.clients.changed,
        ledger=None if run_state.ledger is previous_ledger else run_state.ledger,
        tallies={name: on_host(tally) for name, tally in tallies.items()},
        on_host=run_state.host_names() if is_on_gpu else (),
        reading=session.reading,
    )
    session.reading = ReadingReport()
    return report


def _prepare_for_report(number: int, tensor: Tensor) -> Tensor | TensorPlaceholder:
    """Return a small tensor itself, and a placeholder for a large or remote one."""
    if isinstance(tensor, Remote) or tensor.nbytes > INLINE_BYTES:
        return TensorPlaceholder(number, form_of(tensor), is_sharded=isinstance(tensor, Sharded))
    return on_host(tensor)


def read_unfinished_calls(rank: Rank) -> JournalCalls:
    """Return the journal's entries of a round that failed."""
    resident: Resident = rank.resident
    return resident.journal.calls


def read_tensor(rank: Rank, round: int, number: int, rows: Tensor | None) -> Tensor | None:
    """Return a tensor of the state tree before `round`, or some of its rows."""
    _, tensors = extract_leaves(_state_before(rank, round).tables, Tensor)
    tensor = tensors[number] if rows is None else select_rows(tensors[number], rows)
    return _gather_on_first_rank(rank.pool, tensor)


def read_clients(rank: Rank, round: int, name: str, clients: Tensor) -> Tensor | None:
    """Return one tensor of the state that these clients have before `round`."""
    client_state = _state_before(rank, round).clients.handles(clients, {name})
    return _gather_on_first_rank(rank.pool, client_state[name])


def _state_before(rank: Rank, round: int) -> RunState:
    run_state: RunState = rank.resident.session.run_state
    if run_state.round != round:
        raise WorkLost("the workers no longer have the state of this round")
    return run_state


def _gather_on_first_rank(pool: RankPool, tensor: Tensor) -> Tensor | None:
    """Return the tensor's values on rank 0, and None on the others, which only contribute their parts."""
    handle = portable(tensor)  # on all ranks, so that each renews the snapshot of an SPSA replica
    wanted = handle if pool.link.rank == 0 else None
    parts = pool.localise(wanted)  # a collective call: a rank that passes None receives nothing, but sends its parts
    values = resolve_remote(parts, pool.federation)
    return None if values is None else on_host(values)


def read_model(rank: Rank, round: int) -> Tensor:
    resident: Resident = rank.resident
    return on_host(resident.loop.current_model(resident.session, round))


def read_whole_state(rank: Rank, round: int) -> Any:
    """Return the state tree before `round`, if this rank can provide the whole state without the others; else None."""
    if rank.resident is None:
        return None
    run_state: RunState = rank.resident.session.run_state
    has_client_state = run_state.clients.is_remote or run_state.clients.row_bytes
    _, spread_tensors = extract_leaves(run_state.tables, (Sharded, NodeTensor))
    if run_state.round != round or has_client_state or spread_tensors:
        return None
    return with_leaves(fetch_remote(run_state.tables), Tensor, on_host)


def _compute_checksums(run_state: RunState) -> dict[str, int]:
    """Return checksums of the tensors that every rank holds, by which the ranks confirm that their copies agree."""
    groups = {
        "state": run_state.state,
        "rule": run_state.rule_memory,
        "attack": run_state.attack_memory,
        "schedule": {name: value for name, value in run_state.schedule.items() if value.nbytes <= SCHEDULE_BYTES},
    }
    checksums = {}
    for group, tensors in groups.items():
        for name, tensor in tensors.items():
            if not isinstance(tensor, Remote):
                checksums[f"{group}/{name}"] = checksum(tensor)
    return checksums


def checksum(tensor: Tensor) -> int:
    """Return a checksum of a tensor's bits, for which only the sums of rows and columns leave its device.

    Unlike one sum of all words, these also show rounding errors in opposite directions.

    >>> row = torch.ones(10_000)
    >>> other = row.clone()
    >>> other.view(torch.int32)[:2] += torch.tensor([1, -1], dtype=torch.int32)
    >>> checksum(row) == checksum(row.clone()) != checksum(other)
    True
    """
    data = byte_view(canonical(tensor))
    # The bytes are read as a matrix of 32-bit words. Those that fill no whole row are hashed as they are.
    row_bytes = torch.int32.itemsize * CHECKSUM_COLUMNS
    matrix_bytes = len(data) - len(data) % row_bytes
    parts = [data[matrix_bytes:]]
    if matrix_bytes:
        words = data[:matrix_bytes].view(torch.int32).view(-1, CHECKSUM_COLUMNS)
        parts += [byte_view(words.sum(dim, dtype=torch.int32)) for dim in (0, 1)]
    return crc32(on_host(torch.cat(parts)).numpy().tobytes())
