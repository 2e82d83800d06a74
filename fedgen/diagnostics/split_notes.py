"""Notes on the splits that fedgen makes of a user's data, which the data may not allow."""

from __future__ import annotations

from fedgen.basics.notes import Note, Topic, WarningNote
from fedgen.federation import Federation
from fedgen.settings.sections import DataSection

OVERLAP = "which gives too good a score if samples overlap, as the windows of a time series do"

READERS = ("chat", "corpus", "features", "hub", "images", "leaf", "sequences", "table", "text", "tokenised")
"""The built-in data sets that read the user's files."""


def pooled_note(federation: Federation) -> str:
    """Warn if the data have owners, and the partition divides their samples anew."""
    dataset = federation.dataset
    partition = federation.experiment.data.partition
    is_default = partition == DataSection().partition
    if dataset.is_per_client and partition.name not in ("natural", "file"):
        remedy = "leave out data.partition and data.clients"
    elif dataset.client is not None and is_default:
        remedy = f'set data.partition = "natural" and data.clients = {len(dataset.clients)}'
    else:
        return ""
    return WarningNote(
        f"data.dataset {dataset.name!r} comes divided among {len(dataset.clients):,} clients, and data.partition "
        f"{partition.name!r} pools and divides it again; to keep these clients, {remedy}"
    )


def random_test_note(federation: Federation) -> str:
    """Warn if the test set or the local test sets are random samples of the user's data."""
    if not _scores_users_data(federation):
        return ""
    dataset = federation.dataset
    if dataset.places is not None and dataset.places.is_random:
        return WarningNote(
            f"the {len(dataset.test_y):,} test samples are held out at random, {OVERLAP}; in that case, give "
            "data.dataset a test set of its own",
            Topic.RANDOM_SPLIT,
        )
    if federation.experiment.data.client_test:
        return WarningNote(
            f"data.client_test holds out samples at random, {OVERLAP}; in that case, give each client a test set",
            Topic.RANDOM_SPLIT,
        )
    return ""


def random_validation_note(federation: Federation) -> str:
    if not _scores_users_data(federation) or federation.dataset.validation or not len(federation.validation):
        return ""
    return Note(
        f"data.validation holds out samples at random, {OVERLAP}; in that case, give a validation set, or set it to 0",
        Topic.RANDOM_SPLIT,
    )


def _scores_users_data(federation: Federation) -> bool:
    source = federation.experiment.data.dataset
    inner = source.params.get("dataset", "") if source.name == "encoded" else source.name
    name = inner["name"] if isinstance(inner, dict) else inner
    return federation.declared.traits.predicts and (":" in name or name in READERS)
