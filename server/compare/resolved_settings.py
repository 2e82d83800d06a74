"""The settings in CSV files and frames, where automatic ones have the values that ran.

Where a table shows f = "auto", or just the rule "auto", these files have f = 2 and the wrappers that the rule added.
"""

from collections.abc import Sequence
from dataclasses import replace

from fedgen.files.keys import get
from fedgen.server.compare.differences import (
    DERIVED,
    UNSET,
    as_hashable,
    differing,
    is_within,
    result_affecting_settings,
    unset_other_modes,
)
from fedgen.server.compare.labels import format_distinctly, merge_labels
from fedgen.server.compare.requested_settings import BOUND, RULE
from fedgen.server.compare.runs import Run, values_at
from fedgen.server.compare.stated_parameters import COMPONENTS

LEFT_OPEN = ("auto", "default")
"""The values with which an experiment leaves a setting to fedgen."""


def with_expanded_settings(runs: Sequence[Run]) -> list[Run]:
    """Give runs the `settings` and `labels` that were derived for them. The rule keeps the name that was written."""
    configs = [run.config for run in runs]
    replaced = {key for run in runs for key in run.requested}
    columns: dict[str, list[object]] = {}
    if replaced:
        for key, values in merge_labels(differing(configs, ()), configs, ()).items():
            if key != RULE and is_within(key, *replaced, BOUND):
                columns[key] = values
            elif key in runs[0].settings:  # which keeps its place among them
                columns[key] = [run.settings[key] for run in runs]
    for key in {BOUND}.union(*(run.automatic for run in runs)):
        if any(key in run.settings for run in runs):
            columns[key] = [get(unset_other_modes(config), key, UNSET) for config in configs]
    label_columns = {key: format_distinctly(values) for key, values in columns.items()}
    expanded = []
    for index, run in enumerate(runs):
        settings = {**run.settings, **values_at(columns, index)}
        labels = {**run.labels, **values_at(label_columns, index)}
        order = [*columns, *run.settings] if replaced else list(run.settings)
        settings, labels = {key: settings[key] for key in order}, {key: labels[key] for key in order}
        expanded.append(replace(run, settings=settings, labels=labels))
    return expanded


def automatic_value(run: Run, key: str) -> object:
    """Return the value with which a run used a setting, or UNSET if it has not begun or has no such setting."""
    return get(unset_other_modes(run.config), key, UNSET) if run.begun else UNSET


def differing_automatic_keys(runs: Sequence[Run]) -> list[str]:
    """Return the settings that some runs have derived from others, and whose values differ."""
    keys = sorted({key for run in runs for key in run.automatic} | unshown_defaults(runs))
    return [key for key in keys if len({as_hashable(automatic_value(run, key)) for run in runs} - {UNSET}) > 1]


def unshown_defaults(runs: Sequence[Run]) -> set[str]:
    """Return the further settings that a run has left to fedgen, and that no column shows, as labels stand for them.

    GGEUR, for example, scales its inputs by default, and FedAvg does not. The parameters of the components that are
    compared are left out, as they make up these methods.
    """
    written = {
        key for run in runs for key, value in result_affecting_settings(run.written).items() if value in LEFT_OPEN
    }
    stated = {key for run in runs for key in (*run.automatic, *run.settings)}
    return {key for key in written if not is_within(key, *stated, *DERIVED, *COMPONENTS)}
