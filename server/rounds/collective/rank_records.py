"""What a worker, or *rank*, of the collective transport keeps between commands, and what it reports of a round.

Every rank runs each round on its own copy of the run's state (`rank_commands.py`). Only the coordinator writes files,
so a rank records what should be written. The *state tree* is all tensors that a round replaces, in nested dictionaries.
Those of its tensors that are *sharded* have their rows spread over the ranks, in *pages* of a few rows.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from fedgen.basics.sample_loading import ReadingReport
from fedgen.basics.used_settings import used_settings
from fedgen.clients.remote_tensors import Form
from fedgen.clients.sharded_tables import form_of
from fedgen.parameters import Tensors
from fedgen.privacy.ledger import Ledger
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.session import Session
from fedgen.server.store.per_client.client_store import ClientStore
from fedgen.tracking.record import Event, RoundRecord

JournalCalls = list[tuple[str, tuple[Any, ...], dict[str, Any]]]
"""(method of `Journal`, arguments, keyword arguments) of each call."""


@dataclass(frozen=True)
class TensorPlaceholder:
    """Stands in a message for tensor `number` of `RunState.state_tree`. `form` is its shape and dtype."""

    number: int
    form: Form
    is_sharded: bool


@dataclass
class RankJournal:
    """Stands in for the run's `Journal`, which only the coordinator can write, and records the calls for it to repeat.

    `log` is this rank's copy of the update log, from which a method such as SPSA can rebuild its model.
    """

    log: bytearray
    calls: JournalCalls = field(default_factory=list)

    def event(self, *arguments: object, **details: object) -> None:
        self.calls.append(("event", arguments, details))

    @property
    def pending(self) -> list[Event]:
        """The events of the current round."""
        events = []
        for name, arguments, details in self.calls:
            if name == "event":
                events.append(Event(*arguments, details=details))  # type: ignore[misc]
        return events

    def exhibit(self, record: Mapping[str, object]) -> None:
        self.calls.append(("exhibit", (record,), {}))

    def table(self, name: str, text: str) -> None:
        """Record a CSV file of the run folder."""
        self.calls.append(("table", (name, text), {}))

    def update(self, header: bytes, entry: bytes) -> None:
        """Record an entry for the update log."""
        self.calls.append(("update", (header, entry), {}))

    def updates(self) -> bytes:
        """Return the update log, with the entries of the current round so far."""
        log = bytearray(self.log)
        self._append_entries(log)
        return bytes(log)

    def commit(self) -> None:
        """Append the round's entries to the update log."""
        self._append_entries(self.log)

    def _append_entries(self, log: bytearray) -> None:
        """Append the round's entries to a log. An empty log gets the header first."""
        for name, arguments, _ in self.calls:
            if name == "update":
                header, entry = arguments
                if not log:
                    log += header
                log += entry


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
class RankContext:
    """What a rank keeps between commands.

    Attributes:
        loop: The round loop, as a single process would run it.
        session: Its session, with this rank's copy of the state.
        journal: The session's journal.
        clients: The session's client state.
        loaded_pieces: Number of a sharded tensor in the state tree -> the rows that the coordinator has sent so far.
        page_count: The number of pages that have been distributed so far, which decides the rank of the next one.
    """

    loop: Loop
    session: Session
    journal: RankJournal
    clients: RankClients
    loaded_pieces: dict[int, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    page_count: int = 0


@dataclass(frozen=True, kw_only=True)
class RoundReport:
    """What rank 0 reports of a finished round.

    Attributes:
        record: The round's record.
        journal_calls: Its calls to the journal.
        state_tree: The new state tree, with placeholders for large tensors.
        changed_clients: Name in the client state -> the shape and dtype, and the clients whose value has changed.
        ledger: The privacy ledger, or None if it is unchanged.
        metric_tallies: The sums behind the metrics, such as a confusion matrix.
        tensors_on_host: In a GPU run, the names of the state's tensors that are on the host.
        reading: How long the rank has waited for samples.
        used: The settings that have taken effect.
    """

    record: RoundRecord
    journal_calls: JournalCalls
    state_tree: Any
    changed_clients: dict[str, tuple[Form, list[int]]]
    ledger: Ledger | None
    metric_tallies: Tensors
    tensors_on_host: tuple[str, ...] = ()
    reading: ReadingReport = field(default_factory=ReadingReport)
    used: frozenset[str] = field(default_factory=used_settings, compare=False)
