"""The report's tables as rows of text."""

from collections.abc import Mapping
from typing import Any

from fedgen.basics.column_summary import TITLES
from fedgen.evaluation.metric_names import ALL_CLIENTS, MetricName, in_words
from fedgen.files.keys import get
from fedgen.server.drawing.canvas import ACTIVITY_COLOURS, PHASE_COLOURS, colours_of
from fedgen.server.formatting import (
    OUTCOMES,
    clip_text,
    finite,
    format_count,
    human_bytes,
    human_count,
    human_metric,
    human_seconds,
    in_round,
    metric_words,
    plain_value,
    printable,
    round_name,
)
from fedgen.server.report.clients import refuses_clients
from fedgen.server.report.header import metric_title
from fedgen.server.report.run_record import RunFolder
from fedgen.server.store.code_identity import ACCEPTED, FILES, USED_CODE
from fedgen.server.store.file_names import COLUMNS
from fedgen.server.store.stored_run import Record


def metric_rows(run: RunFolder) -> list[tuple[str, ...]]:
    """Tabulate each metric's final, selected and best value. Test metrics and undirected ones have no best value."""
    rows: list[tuple[str, ...]] = []
    names = {name: MetricName.of(name) for name in (*run.points, *run.broken, *run.metrics)}
    for name, metric in sorted(names.items(), key=lambda item: (item[1].base, item[1].split)):
        if metric.statistic == "client_judged":
            continue  # stands beside the metric that it counts
        final = human_metric(name, run.metrics[name]) if name in run.metrics else "not evaluated"
        everyone = finite(run.metrics.get(ALL_CLIENTS))
        judged = finite(run.metrics.get(str(metric.over("client_judged"))))
        if metric.of_clients and everyone is not None and judged is not None:  # it is not defined for all
            final += f" (evaluated: {judged:.0f} of {everyone:.0f})"
        chosen = run.chosen(name)
        best = None if metric.split == "test" else run.best(name)
        at_chosen = run.with_round(human_metric(name, chosen.value), chosen.round) if chosen else ""
        at_best = run.with_round(human_metric(name, best[1]), best[0]) if best else ""
        rows.append((metric_title(run, name), final, at_chosen, at_best))
    return rows


def chosen_words(run: RunFolder) -> str:
    """The metrics by which the validation set chooses a round, for a column head; may be empty."""
    choosers = {chosen.by for name in run.points if (chosen := run.chosen(name))}
    if len(choosers) > 2:
        return "chosen by validation metrics"
    return f"chosen by {' or '.join(sorted(map(metric_words, choosers)))}" if choosers else ""


def broken_sentence(run: RunFolder) -> str:
    metrics = [
        metric_words(name)
        + ("" if run.without_rounds else f" {in_round(rounds[0])}")
        + (f" and {format_count(len(rounds) - 1, 'later one', 'later ones')}" if len(rounds) > 1 else "")
        for name, rounds in run.broken.items()
    ]
    return f"Not finite: {', '.join(metrics)}." if metrics else ""


def client_rows(run: RunFolder) -> list[tuple[str, ...]]:
    """Return a row for each outcome that occurred: total, percentage, rounds. Empty if all updates were admitted."""
    if not run.other_outcomes:
        return []
    totals = {name: run.column("clients", name) for name in ("admitted", *run.other_outcomes)}
    total = sum(sum(values) for values in totals.values())
    return [
        (
            name,
            human_count(sum(values)),
            f"{100 * sum(values) / total:.1f} %" if total else "",
            human_count(sum(value > 0 for value in values)),
        )
        for name, values in totals.items()
    ]


def time_rows(run: RunFolder) -> list[Record]:
    """Seconds per phase: total, share, mean round, slowest round."""
    colours = colours_of(run.phase_seconds, PHASE_COLOURS)
    rows = [_phase_row(run, phase, values, colours[phase]) for phase, values in run.phase_seconds.items()]
    inside = sum(row["seconds"] for row in rows)
    whole = finite(run.result.get("seconds"))
    if rows and whole is not None and whole > inside:
        rows.append({"phase": "outside rounds", "colour": "grid", "seconds": whole - inside, "mean": "", "slowest": ""})
    return _with_shares(rows)


def outside_rows(run: RunFolder) -> list[tuple[str, str, str]]:
    """The time outside rounds on Ray: activity, share of it, total. The rest includes rounds that were run again."""
    parts = dict(run.usage.outside_rounds_s)
    whole = (finite(run.result.get("seconds")) or 0.0) - sum(map(sum, run.phase_seconds.values()))
    if parts and whole > sum(parts.values()):
        parts["other"] = whole - sum(parts.values())
    total = sum(parts.values())
    ordered = sorted(parts.items(), key=lambda part: -part[1]) if total else []
    return [(printable(name), f"{100 * seconds / total:.1f} %", human_seconds(seconds)) for name, seconds in ordered]


def worker_rows(run: RunFolder) -> list[tuple[str, str, str, str]]:
    """For each Ray worker: its name, its busy time, also as a share of the rounds' time, and its bytes."""
    rounds_s = sum(map(sum, run.phase_seconds.values()))
    return [
        (
            printable(name),
            human_seconds(usage.busy_s),
            f"{100 * min(1.0, usage.busy_s / rounds_s):.1f} %" if rounds_s else "",
            human_bytes(usage.bytes),
        )
        for name, usage in run.usage.workers.items()
    ]


def activity_rows(run: RunFolder) -> list[Record]:
    """The time of the rounds as the mean worker spends it: computing, transfer and waiting."""
    colours = colours_of(run.activity_seconds, ACTIVITY_COLOURS)
    return _with_shares([_phase_row(run, name, values, colours[name]) for name, values in run.activity_seconds.items()])


def _with_shares(rows: list[Record]) -> list[Record]:
    total = sum(row["seconds"] for row in rows)
    for row in rows:
        row["share"] = 100 * row["seconds"] / total if total > 0 else 0.0
        row["total"] = human_seconds(row["seconds"])
    return rows


def _phase_row(run: RunFolder, phase: str, values: list[float], colour: str) -> Record:
    slowest = max(values)
    when = "" if run.without_rounds else f" ({round_name(run.rounds[values.index(slowest)])})"
    return {
        "phase": phase,
        "colour": colour,
        "seconds": sum(values),
        "mean": human_seconds(sum(values) / len(values)),
        "slowest": human_seconds(slowest) + when,
    }


def traffic_rows(run: RunFolder) -> list[tuple[str, ...]]:
    """Bytes up and down: total, mean round, largest round; in gossip also messages, and amounts per peer."""
    rows: list[tuple[str, ...]] = []
    _, messages = run.measured("gossip", ["messages"]).get("messages", ([], []))
    peers = (run.num_clients or 0) if messages else 0
    for words, name in ((f"up, from {run.members}", "up"), (f"down, to {run.members}", "down")):
        values = run.column("bytes", name)
        if values:
            rows.append((words, *map(human_bytes, _amounts(values))))
            if peers:
                rows.append((f"{name}, of a peer", *(human_bytes(amount / peers) for amount in _amounts(values))))
    if peers:
        rows.append(("messages", *map(human_count, _amounts(messages))))
        rows.append(("messages of a peer", *(f"{amount / peers:,.1f}" for amount in _amounts(messages))))
    return rows


def _amounts(values: list[float]) -> tuple[float, float, float]:
    return sum(values), sum(values) / len(values), max(values)


def event_rows(run: RunFolder) -> list[tuple[str, str, str]]:
    """Return (round, kind, details) of events that no other table shows; of `bound_broken` only the first."""
    rows = []
    bounds = [event for event in run.events if event.get("event") == "bound_broken"]
    for event in run.events:
        kind = event.get("event", "event")
        if kind == "backend" or (kind in OUTCOMES and refuses_clients(event)):
            continue
        if "about" in event or kind == "data_summary":  # the header shows it
            continue
        words = _event_words(run, event)
        if kind == "bound_broken":
            if event is not bounds[0]:
                continue
            words += f", and in {format_count(len(bounds) - 1, 'more round')}" if len(bounds) > 1 else ""
        round = event.get("round", "")
        when = round_name(round) if isinstance(round, int) and round < 0 else str(round)
        rows.append((when, str(kind).replace("_", " "), clip_text(words)))
    return rows


def _event_words(run: RunFolder, event: Record) -> str:
    beside = {"client": "name", "clients": "names"}
    elsewhere = {"event", "round", "reason", *(name for key, name in beside.items() if key in event)}
    rest = [f"{key} {_detail(run, key, value)}" for key, value in event.items() if key not in elsewhere]
    return "; ".join([*([str(event["reason"])] if event.get("reason") else []), *rest])


def _detail(run: RunFolder, key: str, value: object) -> str:
    if key == "client":
        return run.name_of(value)
    if key == "clients" and isinstance(value, list):
        return ", ".join(map(run.name_of, value)) or "none"
    if key == "metrics" and isinstance(value, list):
        return ", ".join(in_words(str(name)) for name in value)
    return plain_value(value)


def environment_rows(run: RunFolder) -> list[tuple[str, str]]:
    """The environment of the run, without what other parts of the report show."""
    elsewhere = ("identity", "data", "command", "packages", "lower_is_better", "pretrained", FILES, USED_CODE, ACCEPTED)
    rows = [
        _environment_row(name, value)
        for name, value in run.environment.items()
        if name not in elsewhere and value not in (None, [])
    ]
    rows += [("pretrained model", _describe_model(model)) for model in get(run.environment, "pretrained.models", [])]
    packages = run.environment.get("packages")
    if isinstance(packages, dict):
        packages = {**packages, **get(run.environment, "pretrained.packages", {})}
        rows.append(
            ("packages", clip_text(", ".join(f"{name} {version}" for name, version in sorted(packages.items()))))
        )
    return rows


def _describe_model(model: Mapping[str, Any]) -> str:
    """Describe a pretrained model: its revision, its licence and the hashes of its weights."""
    licence = f"licence {model['licence']}" if model["licence"] else "no licence named"
    weights = ", ".join(f"{file} {digest}" for file, digest in model["sha256"].items())
    return clip_text(printable(f"{model['name']} at {model['revision']}, {licence}; SHA-256 of {weights}"))


def _environment_row(name: str, value: object) -> tuple[str, str]:
    if name == "git" and isinstance(value, dict):
        value = f"{value.get('commit')}{' with uncommitted changes' if value.get('dirty') else ''}"
    elif name == "memory_gib":
        name = "memory"
        value = f"{value} GiB"
    elif isinstance(value, list) and all(isinstance(item, str) for item in value):
        value = ", ".join(value)
    return name.replace("_", " "), clip_text(plain_value(value))


def hash_rows(run: RunFolder) -> list[tuple[str, str]]:
    rows = (
        ("final state", run.result.get("sha256")),
        ("client state", run.result.get("client_sha256")),
        ("data", get(run.environment, "data.sha256")),
        ("experiment identity", run.environment.get("identity")),
    )
    return [(name, str(value)) for name, value in rows if value]


def column_rows(run: RunFolder) -> list[tuple[str, ...]]:
    """The titles of a table, and what was understood of each column, in the order of the file; none for other data."""
    contents = run.contents(COLUMNS)
    overview = contents.get("overview")
    if isinstance(overview, list) and overview and not run.hides_logged_data:
        return [TITLES, *(tuple(clip_text(printable(cell)) for cell in cells) for cells in overview)]
    columns = contents.get("columns")
    if not isinstance(columns, list):
        return []

    def row(column: Mapping[str, object]) -> tuple[str, ...]:
        kind = "" if column.get("why") or column.get("derived") else _text(column, "kind")
        return _text(column, "name"), _use(column), kind, "not shown" if run.hides_logged_data else _values(column)

    rows = [row(column) for column in columns if isinstance(column, Mapping)]
    return [("column", "became", "kind", "values"), *rows]


def rules(run: RunFolder) -> list[str]:
    """Return the row constraints of the table's schema."""
    rules = run.contents(COLUMNS).get("rules")
    return [clip_text(printable(rule)) for rule in rules] if isinstance(rules, list) else []


def _text(column: Mapping[str, object], key: str) -> str:
    return clip_text(printable(column.get(key, "")))


def _use(column: Mapping[str, object]) -> str:
    features = column.get("features")
    if column.get("role") == "feature" and isinstance(features, list):
        return format_count(len(features), "feature")
    return _text(column, "role")


def _values(column: Mapping[str, object]) -> str:
    """The range or the categories, and whether a schema declares them; why a column was left out."""
    derived = column.get("derived")
    if isinstance(derived, Mapping):
        return f"follows from {_text(derived, 'source')}"
    if column.get("formula"):
        return f"follows from {_text(column, 'formula')}"
    declared = ("; declared" if column.get("declared") is True else "") + _imputation(column)
    categories = column.get("categories")
    if isinstance(categories, list):
        names = clip_text(", ".join(printable(category) or "no value" for category in categories[:6]))
        return names + (f" and {len(categories) - 6:,} more" if len(categories) > 6 else "") + declared
    low, high = finite(column.get("low")), finite(column.get("high"))
    unit = f" {_text(column, 'unit')}" if column.get("unit") else ""
    return _text(column, "why") if low is None or high is None else f"{low:.6g} to {high:.6g}{unit}{declared}"


def _imputation(column: Mapping[str, object]) -> str:
    """Describe how missing numbers were imputed, if there were any."""
    filling = column.get("filled")
    value = finite(filling.get("value")) if isinstance(filling, Mapping) else None
    if value is None or not isinstance(filling, Mapping) or not filling.get("cells"):
        return ""
    return f"; missing values are imputed with the {_text(filling, 'by')}, {value:.6g}"
