"""The clients in a report: a table of them, the worst first, and why updates were rejected and clients failed."""

import csv
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf

from fedgen.basics.amounts import parse_float
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.server.formatting import clip_text, format_count, human_count, human_metric, leading_metric
from fedgen.server.report.run_record import RunFolder, StoredPartition
from fedgen.server.store.file_names import CLIENTS, NO_METRICS
from fedgen.server.store.logs import each_event
from fedgen.server.store.stored_run import Record


@dataclass(frozen=True)
class ClientTable:
    """The first rows (Byzantine mark, cells) of `count` clients, sorted by the criterion that `order` names."""

    heads: tuple[str, ...]
    rows: list[tuple[str, tuple[str, ...]]]
    count: int
    order: str


def client_table(run: RunFolder, most: int) -> ClientTable | None:
    """Tabulate at most `most` clients; None if the partition is unknown."""
    partition = run.partition
    if partition is None:
        return None
    measured = _read_client_metrics(run)
    metrics = [name for name in next(iter(measured.values()), {}) if name not in NO_METRICS]
    leading = leading_metric(metrics, run.leading)
    metrics.sort(key=lambda name: name != leading)
    admitted = _times(event.get("clients") for event in each_event(run.folder, "admitted"))
    outcomes = client_refusals(run.events)
    rejected, failed = (
        _times([event["client"]] for event in outcomes if event["event"] == kind) for kind in ("rejected", "failed")
    )
    shown = {"admitted": admitted, "rejected": rejected, "failed": failed}
    counts = {words: times for words, times in shown.items() if times}

    classes = ["main classes"] if partition.classes and run.used_partition else []

    def worst_first(client: int) -> tuple[float, int, int]:
        value = parse_float(measured.get(client, {}).get(leading or "", ""))
        lower = run.directions.get(str(MetricName(leading or "loss", statistic="client")), leading == "loss")
        place = float("inf") if value is None else value if not lower else -value
        return place, -rejected[client] - failed[client], client

    def cells(client: int) -> tuple[str, ...]:
        return (
            partition.name_of(client),
            *([str(client)] if partition.owners else []),
            *([human_count(partition.samples[client])] if run.used_partition else []),
            *(_cell(run, name, measured.get(client, {}).get(name, "")) for name in metrics),
            *(human_count(times[client]) for times in counts.values()),
            *([_main_classes(partition, client)] if classes else []),
        )

    clients = sorted(range(len(partition.samples)), key=worst_first)
    rows = [(run.byzantine_words(client), cells(client)) for client in clients[:most]]
    number = ["number"] if partition.owners else []  # by which figures call them where names do not fit
    heads = (
        run.members[:-1],
        *number,
        *(["samples"] if run.used_partition else []),
        *map(in_words, metrics),
        *counts,
        *classes,
    )
    order = in_words(leading) if leading else "rejections" if rejected or failed else ""
    return ClientTable(heads, rows, len(clients), order)


def _read_client_metrics(run: RunFolder) -> dict[int, dict[str, str]]:
    """{client: its line of clients.csv}, of the last round in which clients were tested; empty without such a file."""
    path = run.folder / CLIENTS
    if not path.is_file():
        return {}
    try:
        with path.open(encoding="utf-8", newline="") as file:
            return {int(line["client"]): line for line in csv.DictReader(file)}
    except (OSError, UnicodeDecodeError, csv.Error, KeyError, TypeError, ValueError) as error:
        run.notices.append(f"{CLIENTS} cannot be understood: {type(error).__name__}: {error}.")
        return {}


def _times(lists: Iterable[object]) -> Counter[int]:
    """Count each client in the lists, ignoring anything else that a log may hold."""
    known = (clients for clients in lists if isinstance(clients, list))
    return Counter(client for clients in known for client in clients if isinstance(client, int))


MAIN_CLASSES = 2
"""Classes that are named for each client."""


def _main_classes(partition: StoredPartition, client: int) -> str:
    """The largest classes of a client and all its others: "class 5 (75 %), class 1 (19 %), 1 other (6 %)"."""
    counts = partition.counts[client]
    held = [place for place in (-counts).argsort(kind="stable") if counts[place]]
    shares = [(f"class {partition.classes[place]}", counts[place]) for place in held[:MAIN_CLASSES]]
    if others := held[MAIN_CLASSES:]:
        shares.append((format_count(len(others), "other"), counts[others].sum()))
    return ", ".join(f"{name} ({100 * count / counts.sum():.0f} %)" for name, count in shares)


def _cell(run: RunFolder, name: str, text: str) -> str:
    value = parse_float(text or "")
    return "" if value is None else human_metric(name, run.units.as_fraction(name, value))


NUMBER = re.compile(r"(?<![\w.])[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|inf|nan)(?![\w])")
KINDS = {"rejected": "rejected", "failed": "failed", "block_failed": "failed"}
"""Events about rejected or failed clients, with their outcome."""


def refusal_tables(run: RunFolder) -> Record:
    """The sentence, and the rows by reason and by client."""
    events = client_refusals(run.events)
    reasons = [
        (outcome, clip_text(group.words), human_count(group.count), _client_list(run, group.clients), group.when)
        for (outcome, _), group in _group_events(events, lambda event: (event["event"], _kind(_reason(event)))).items()
    ]
    clients = [
        ("not named" if client is None else run.name_of(client), run.byzantine_words(client), human_count(group.count),
         clip_text(group.words), group.when)
        for client, group in by_client(events).items()
    ]  # fmt: skip
    return {"sentence": _sentence(events, run), "reasons": reasons, "clients": clients}


def _sentence(events: Sequence[Record], run: RunFolder) -> str:
    byzantine = run.byzantine
    member = run.members[:-1]
    if not events:
        return f"No update was rejected and no {member} failed."
    outcomes = Counter(event["event"] for event in events)
    words = []
    if outcomes["rejected"]:
        words.append(f"{format_count(outcomes['rejected'], 'update was', 'updates were')} rejected")
    if outcomes["failed"]:
        words.append(f"{format_count(outcomes['failed'], f'{member} run')} failed")
    clients = set(by_client(events)) - {None}
    text = f"{' and '.join(words)}, of {format_count(len(clients), member)}"
    if run.redrawn:
        attacking = sum(event["client"] in run.redrawn.get(event.get("round", -1), ()) for event in events)
        text += f"; {attacking} while the {member} was Byzantine, {len(events) - attacking} while it was honest"
    elif byzantine:
        attacking, honest = len(clients & byzantine), len(clients - byzantine)
        attackers = format_count(len(byzantine), f"Byzantine {member}")
        text += f"; {attacking} of the {attackers} and {honest} honest are among them"
    return text + "."


def _client_list(run: RunFolder, clients: Collection[int]) -> str:
    names = ", ".join(map(run.name_of, sorted(clients)[:8]))
    return names + (f" and {len(clients) - 8:,} more" if len(clients) > 8 else "")


@dataclass
class Refusals:
    """A group of rejections or failures: number, clients, reasons, rounds."""

    count: int = 0
    clients: set[int] = field(default_factory=set)
    rounds: list[int] = field(default_factory=list)
    reasons: Counter[str] = field(default_factory=Counter)

    def add(self, event: Record) -> None:
        self.count += 1
        if (client := _client(event)) is not None:
            self.clients.add(client)
        if isinstance(event.get("round"), int):
            self.rounds.append(event["round"])
        self.reasons[_reason(event)] += 1

    @property
    def when(self) -> str:
        """The range of rounds: ``3``, ``3 to 9``, or empty."""
        first = min(self.rounds, default=None)
        last = max(self.rounds, default=None)
        named = ["before training" if end < 0 else str(end) for end in (first, last) if end is not None]
        return " to ".join(dict.fromkeys(named))

    @property
    def words(self) -> str:
        """The reasons, one text for each kind."""
        kinds: dict[str, list[str]] = defaultdict(list)
        for reason in self.reasons:
            kinds[_kind(reason)].append(reason)
        return "; ".join(common_text(reasons) for reasons in kinds.values())


def client_refusals(events: Iterable[Record]) -> list[Record]:
    """Return one "rejected" or "failed" event per affected client. Failures of the whole run are left out."""
    single: list[Record] = []
    for event in filter(refuses_clients, events):
        several = event.get("clients")
        clients = several if isinstance(several, list) else [event.get("client")]
        single += [{**event, "event": KINDS[event["event"]], "client": client} for client in clients]
    return single


def refuses_clients(event: Record) -> bool:
    """Whether an event is about rejected or failed clients, and not about a failed run."""
    return str(event.get("event")) in KINDS and ("client" in event or "clients" in event)


def by_client(refused: Iterable[Record]) -> dict[int | None, Refusals]:
    """Grouped by client, the most frequent first, ties by number; None for unknown clients."""
    known_first = sorted(refused, key=lambda event: inf if (client := _client(event)) is None else client)
    return _group_events(known_first, _client)


def common_text(reasons: Sequence[str]) -> str:
    """One text for texts that differ in numbers: ``norm 9 above 5``, ``norm 7 above 5`` -> ``norm 7 to 9 above 5``."""
    numbers = [NUMBER.findall(reason) for reason in reasons]
    pieces = NUMBER.split(reasons[0])
    text = pieces[0]
    for index, piece in enumerate(pieces[1:]):
        values = sorted(
            {row[index] for row in numbers if index < len(row)},
            key=lambda value: (float(value) != float(value), float(value)),
        )
        text += (values[0] if len(values) == 1 else f"{values[0]} to {values[-1]}") + piece
    return text


def _group_events[Key](events: Iterable[Record], key: Callable[[Record], Key]) -> dict[Key, Refusals]:
    groups: dict[Key, Refusals] = defaultdict(Refusals)
    for event in events:
        groups[key(event)].add(event)
    return dict(sorted(groups.items(), key=lambda item: -item[1].count))


def _client(event: Record) -> int | None:
    client = event.get("client")
    return client if isinstance(client, int) else None


def _reason(event: Record) -> str:
    return str(event.get("reason") or "no reason given")


def _kind(reason: str) -> str:
    return NUMBER.sub("#", reason)
