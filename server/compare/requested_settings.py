"""Recovers settings as the user wrote them, so that tables do not tell runs apart by what fedgen has derived.

The aggregation rule "auto" is a shorthand. In resolved.toml, it has become the rule "voices", further wrappers, and a
number for f, the bound on the attackers.
"""

import re

from fedgen.basics.json_types import Table
from fedgen.files.keys import get, put
from fedgen.files.shared.outages import read_utf8
from fedgen.files.toml_json import load_toml
from fedgen.server.store.file_names import EXPERIMENT
from fedgen.server.store.stored_run import AUTOMATIC, StoredRun
from fedgen.settings.choice import name_of

RULE, BOUND = "aggregation.rule", "aggregation.f"
INTERVAL, RATE = "federation.evaluate_every", "training.optimizer.lr"

SCALING_KEYS = ("data.standardise", "data.standardise_targets")

EXPANDED_AUTO = "voices"
"""The rule behind "auto": a weighted geometric median in which colluding updates share one vote, or "voice"."""

WRAPPERS = ("aggregation.wrappers", "training.wrappers")
"""The lists to which "auto" appends its own wrappers, after those of the user."""


def automatic_settings(run: StoredRun) -> frozenset[str]:
    """Return the settings that a run has derived. Under the rule "auto", versions up to 0.4 wrote f = 0 for that."""
    automatic = run.automatic_settings
    if get(read_written(run), INTERVAL) == "auto":
        automatic |= {INTERVAL}
    written = {} if AUTOMATIC in run.environment else _written_with_auto_rule(run)
    return automatic | {BOUND} if written and not get(written, BOUND) else automatic


def with_default_scaling_as_true(config: Table, run: StoredRun) -> Table:
    """Write a default scaling as true, whatever it has resolved to, so that runs of all versions share a row."""
    written = read_written(run)
    defaults = [key for key in SCALING_KEYS if get(written, key) == "default"]
    for key in defaults:
        if get(config, key) in ("model", "weights"):
            config = put(config, key, True)
    for key in ("data.outlier_reading", "data.scaling_reading", "data.split_reading"):  # which few data notice
        config = put(config, key, 1)
    # The readings of `model.weights` differ only under written values. Version 0.10 took `compute_loss` for false.
    is_read_alike = len(defaults) == len(SCALING_KEYS) and not get(config, "training.compute_loss")
    return put(config, "model.weights_reading", 1) if is_read_alike else config


def read_written(run: StoredRun) -> Table:
    """Return the experiment as it was written, or {} if it is missing or damaged."""
    try:
        return load_toml(read_utf8(run.folder / EXPERIMENT))
    except OSError, ValueError:
        return {}


def _written_with_auto_rule(run: StoredRun) -> Table:
    """Return the experiment as it was written if its rule is "auto", and otherwise {}."""
    if get(run.config, f"{RULE}.name") != EXPANDED_AUTO:
        return {}
    written = read_written(run)
    return written if name_of(get(written, RULE)) == "auto" else {}


def requested_settings(run: StoredRun) -> dict[str, object]:
    """Return {dotted key: value before "auto" was expanded}; empty for other rules, or if the run does not tell."""
    written = _written_with_auto_rule(run)
    if not written:
        return {}
    rule = {"name": "auto", "version": _version_of_auto(run, written), "far": get(run.config, f"{RULE}.far")}
    settings: dict[str, object] = {RULE: rule}
    if BOUND not in automatic_settings(run):
        settings[BOUND] = get(written, BOUND, 0)
    for key in WRAPPERS:
        written_count = len(get(written, key, []))
        settings[key] = get(run.config, key, [])[:written_count]
    return settings


def _version_of_auto(run: StoredRun, written: Table) -> object:
    """Read it from the run's description of the rule, "version 3: ...". Runs without one may have it as a setting."""
    described = re.match(r"version (\d+)", run.auto_rule)
    return int(described[1]) if described else get(written, f"{RULE}.version")
