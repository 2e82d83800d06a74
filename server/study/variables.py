"""Compares the variables that custom code reads with those that it read in the earlier runs of a study."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from fedgen import registry
from fedgen.basics import objects
from fedgen.data.variables import Variables, is_user_module, variables_read_by
from fedgen.errors import SettingError
from fedgen.server.store import file_names, own_sources
from fedgen.server.store.stored_run import Index
from fedgen.server.study.earlier_runs import USE_ANOTHER_FOLDER
from fedgen.server.study.plan import Planned
from fedgen.server.words import clip_text, format_count, join_words
from fedgen.settings.experiment import Experiment

PYTHON = "<python>"
"""The key of the Python version among a run's hashes. The hashes of code depend on that version."""

VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"


def compare_variables(index: Index, runs: Sequence[Planned], accept_code: bool) -> tuple[Index, list[str]]:
    """Return the index with the hashes for the runs that have not begun, and notes on what could not be compared.

    Raises SettingError if a variable has changed since a run began, unless `accept_code`.
    """
    names = {run.name: _custom_names(run.experiment) for run in runs}
    now = {each: _variables(each) for each in set(names.values()) if each}
    hashes = dict(index.variables)
    changed, unknown, uncompared = set[str](), set[str](), 0
    for run, variables in ((run, now[each]) for run, each in names.items() if each):
        before = hashes.get(run, {})
        if not (index.folder / file_names.RUNS / run / file_names.RESOLVED).is_file():
            hashes[run] = {PYTHON: VERSION, **variables.hashes}
        elif before.get(PYTHON) != VERSION:
            uncompared += 1
        else:
            changed |= _differing(before, {PYTHON: VERSION, **variables.hashes})
            unknown.update(variables.unknown)
    if changed and not accept_code:
        raise SettingError(
            f"{clip_text(join_words(sorted(changed)))}: used by your code, and changed since the runs in "
            f"{index.folder} were made; {USE_ANOTHER_FOLDER}, or keep those runs with --accept-code (accept_code=True)"
        )
    if uncompared:
        unknown.add(f"another version of fedgen or Python made {format_count(uncompared, 'run')}")
    notes = [_uncheckable_note(index, sorted(unknown))] if unknown and not accept_code else []
    return replace(index, variables=hashes), notes


def _uncheckable_note(index: Index, reasons: Sequence[str]) -> str:
    return (
        f"the runs in {index.folder} are reused, but it cannot be checked whether all that your code reads is "
        f"unchanged ({clip_text(join_words(reasons))}); if it has changed, {USE_ANOTHER_FOLDER}"
    )


def _differing(before: Mapping[str, str], now: Mapping[str, str]) -> set[str]:
    """Return the variables with another value, or else those that only one side has."""
    return {name for name in before.keys() & now.keys() if before[name] != now[name]} or before.keys() ^ now.keys()


def _custom_names(experiment: Experiment) -> tuple[str, ...]:
    """Return the import paths and references of the user's code."""
    if registry.declared_class("method", experiment.training.method.name).traits.own_data:
        return ()  # a Flower app, which only the processes of the runs may import
    tables = experiment.model_dump(exclude={"runtime", "tracking", "experiment"})
    if experiment.data.feature_skew.name == "none":  # `check_unchanged` compares the samples
        del tables["data"]["dataset"]
    paths = {f"{module}:{name}": module for module, name in own_sources.named_parts(tables)}
    user_modules = {"__main__", *own_sources.modules_of(paths.values())}
    references = {reference for _, reference in objects.references_in(tables)}
    return tuple(sorted(references | {path for path, module in paths.items() if module in user_modules}))


def _variables(names: Sequence[str]) -> Variables:
    roots = {}
    for name in names:
        with suppress(SettingError):  # the run reports it
            roots[name.removeprefix("__main__:").replace(":", ".")] = registry.import_object("", name)
    imported = [name for name, module in [*sys.modules.items()] if is_user_module(module)]
    return variables_read_by(roots, {*imported, *own_sources.modules_of(own_sources.custom_modules({"": names}))})
