"""Lets an unchanged script resume a run whose clients, partition or metrics an earlier version derived otherwise."""

from __future__ import annotations

from fedgen.basics.json_types import Table
from fedgen.files.keys import get, put
from fedgen.server.migrations.corrections import RAW_R_SQUARED
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment, written_by_user

DERIVED = ("data.clients", "data.partition", "model.metrics")
"""The settings whose defaults follow from the files and the labels, by rules that changed in versions 0.8 and 0.9."""


def with_derived_as_begun(given: Experiment, begun: Experiment, run: StoredRun) -> Experiment:
    """Give an experiment the values with which a run from before these rules began, where the user has written none."""
    written = written_by_user(given)
    if not RAW_R_SQUARED.is_missing_in(run) or not written:
        return given
    now, before = given.model_dump(), begun.model_dump()
    kept: Table = {}
    for key in DERIVED:
        if get(written, key) is None and get(now, key) != get(before, key):
            kept = put(kept, key, get(before, key))
    return given.replace(**kept) if kept else given
