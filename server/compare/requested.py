"""Recovers the settings that the rule "auto" has replaced, so that tables show them as they were written."""

from __future__ import annotations

import re
import tomllib

from fedgen.files.keys import get
from fedgen.server.store.file_names import EXPERIMENT
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.choice import name_of

RULE, BOUND = "aggregation.rule", "aggregation.f"


def requested_settings(run: StoredRun) -> dict[str, object]:
    """Return {dotted key: value before "auto" was expanded}; empty for other rules, or if the run does not tell."""
    if get(run.config, f"{RULE}.name") != "voices":
        return {}
    try:
        written = tomllib.loads((run.folder / EXPERIMENT).read_text("utf-8"))
    except (OSError, ValueError):
        return {}
    if name_of(get(written, RULE)) != "auto":
        return {}
    recorded_version = re.match(r"version (\d+)", run.auto_rule)
    version = int(recorded_version[1]) if recorded_version else get(written, f"{RULE}.version")
    settings: dict[str, object] = {RULE: {"name": "auto", "version": version, "far": get(run.config, f"{RULE}.far")}}
    if BOUND not in run.automatic_settings:
        settings[BOUND] = get(written, BOUND, 0)
    for key in ("aggregation.wrappers", "training.wrappers"):  # "auto" appends its own
        settings[key] = get(run.config, key, [])[: len(get(written, key, []))]
    return settings
