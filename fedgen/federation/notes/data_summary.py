"""The few lines in which a run says how it has read the user's data: clients, test samples, classes and attackers."""

from collections.abc import Iterable

from fedgen.basics.amounts import abridge, format_count
from fedgen.contracts.dataset import Dataset
from fedgen.federation import Federation
from fedgen.federation.notes.split_notes import reads_own_data

LONGEST_NAME = 40
"""The number of characters of a name that are shown."""

UNNAMED_TARGETS = {
    "numbers": "the targets are numbers",
    "tokens": "the targets are tokens",
    "custom": "the targets are those of training.compute_loss",
}


def summarise_data(federation: Federation) -> tuple[str, ...]:
    """Return the lines as plain text; none for a built-in data set other than a table."""
    experiment, dataset = federation.experiment, federation.dataset
    is_shown = experiment.cross_silo or reads_own_data(federation) or bool(dataset.overview)
    if not is_shown or federation.method_traits.own_data:
        return ()
    title = "" if "*" in dataset.name else f"{dataset.name}: "  # the end of a pattern says nothing
    lines = (
        title + _describe_clients(federation),
        _describe_held_out(federation),
        _describe_targets(dataset),
        _describe_attack(federation),
    )
    return tuple("".join(letter if letter.isprintable() else " " for letter in line) for line in lines if line)


def _describe_clients(federation: Federation) -> str:
    split = federation.client_split
    sizes = split.counts.tolist()
    clients = format_count(len(sizes), "site" if federation.experiment.cross_silo else "client")
    if not split.has_exact_counts:
        return f"{clients}: {_join(federation.owners)}"
    if federation.owners:
        items = [f"{_clip(name)} ({size:,})" for name, size in zip(federation.owners, sizes, strict=True)]
    else:
        items = [f"{size:,}" for size in sizes]
    return f"{clients} with {format_count(sum(sizes), 'training sample')}: {abridge(items)}"


def _describe_held_out(federation: Federation) -> str:
    dataset = federation.dataset
    if federation.experiment.cross_silo:
        origin = "at the server"
    elif dataset.places is not None and dataset.places.is_random:
        origin = "held out at random"
    else:
        origin = f"from {dataset.test_origin or 'the test split of the data'}"
    parts = [f"{format_count(len(dataset.test_y), 'test sample')} {origin}"]
    if local_tests := sum(map(len, federation.client_split.held_out_locally)):
        parts.append(f"{format_count(local_tests, 'local test sample')} held out by the clients")
    if validation := len(federation.validation_indices):
        parts.append(format_count(validation, "validation sample"))
    if dataset.schema is not None and dataset.schema.dropped:
        parts.append(f"{format_count(dataset.schema.dropped, 'row')} with missing values left out")
    return "; ".join(parts)


def _describe_targets(dataset: Dataset) -> str:
    if dataset.kind == "custom" and (names := dataset.label_names):
        count = format_count(len(names), "class", "classes")
        return f"{count} for training.compute_loss, in the order of their labels: {_join(names)}"
    if dataset.targets.are_tags:
        return f"{format_count(len(dataset.classes), 'tag', 'tags')}, numbered from 0: {_join(dataset.classes)}"
    if dataset.kind in UNNAMED_TARGETS:
        return UNNAMED_TARGETS[dataset.kind]
    nouns = ("label", "labels") if dataset.kind == "labels" else ("class", "classes")
    return f"{format_count(len(dataset.classes), *nouns)}, numbered from 0: {_join(dataset.classes)}"


def _describe_attack(federation: Federation) -> str:
    section, dataset = federation.experiment.byzantine, federation.dataset
    attackers = federation.byzantine.nonzero().flatten().tolist()
    if not attackers:
        return ""
    names = [federation.owners[client] if federation.owners else f"client {client}" for client in attackers]
    who = "drawn anew in every round" if section.redraw else _join(names)
    classes = dataset.label_names if dataset.kind == "custom" else dataset.classes
    named_classes = [
        f"{key} {_clip(classes[number]) if number < len(classes) else number}"
        for key, number in federation.attack.named_classes.items()
    ]
    attack = f"; {section.attack.name} with {' and '.join(named_classes)}" if named_classes else ""
    return f"{format_count(len(attackers), 'attacker')}: {who}{attack}"


def _join(names: Iterable[str]) -> str:
    return abridge([*map(_clip, names)])


def _clip(name: str) -> str:
    """Shorten a long name in the middle, as similar names often differ at their end."""
    half = (LONGEST_NAME - 3) // 2
    return name if len(name) <= LONGEST_NAME else f"{name[:half]}...{name[-half:]}"
