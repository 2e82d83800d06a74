"""Keeps the references by which a study names its Python objects, if an earlier version has hashed them otherwise."""

from __future__ import annotations

from pathlib import Path

from fedgen.custom import objects
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import Index


def stored_references(folder: Path, settings: object) -> dict[str, str]:
    """Return {reference in some nested settings: the other one by which the study in this folder names that object}.

    The index remembers these pairs, as the earlier reference changes with options that the object does not read.
    """
    if not (folder / file_names.STUDY).exists():
        return {}
    index = Index.read(folder)
    pairs = {**index.references, **objects.earlier_references(settings, stored=[index.base, index.runs, index.unlike])}
    for reference, stored in pairs.items():
        if held := objects.lookup(reference):
            held.add_alias(stored)
    return pairs
