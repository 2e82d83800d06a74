"""Checks an experiment against the table of combinations."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from fedgen.errors import SettingError
from fedgen.settings.combinations import TABLE, Stage
from fedgen.settings.features import SELECTION, USES_LOSSES, ExperimentSetup
from fedgen.settings.idle import without_effect
from fedgen.settings.privacy_gaps import refused_gaps


def find_conflicts(experiment: Any, built: object = None, stage: Stage = Stage.NEW_RUN) -> list[str]:
    """Return a message for each refusal by this stage. Rows that need more than has been `built` are skipped."""
    setup = ExperimentSetup(experiment, built)
    rows = (row.message(setup) for row in TABLE if row.verdict != "note" and row.stage <= stage)
    declared = without_effect(experiment, refused=True) if stage > Stage.SETTINGS else ()
    gaps = refused_gaps(setup) if stage == Stage.NEW_RUN else ()
    return [*dict.fromkeys(filter(None, (*rows, *declared, *gaps)))]


def check_combinations(experiment: Any, built: object = None, stage: Stage = Stage.BUILD) -> None:
    """Raise SettingError if a row refuses the experiment by this stage. It lists the conflicts of all stages."""
    if find_conflicts(experiment, built, stage):
        raise SettingError("\n".join(find_conflicts(experiment, built)))


def check_situation(experiment: Any, **situation: bool) -> None:
    """Raise SettingError if a row refuses what its settings do not show, such as `resumes=True`."""
    check_combinations(experiment, SimpleNamespace(**situation))


@contextmanager
def reporting_conflicts(experiment: Any, built: object = None) -> Iterator[None]:
    """Report all conflicts together with a SettingError of the block, or instead of an error that they may cause."""
    try:
        yield
    except Exception as error:
        is_expected = isinstance(error, SettingError)
        if not find_conflicts(experiment, built, Stage.NEW_RUN if is_expected else Stage.BUILD):
            raise
        lines = [*find_conflicts(experiment, built), *(str(error).splitlines() if is_expected else ())]
        raise SettingError("\n".join(dict.fromkeys(lines))) from error


def combination_notes(experiment: Any, built: object) -> list[str]:
    """Return a message for each combination in the experiment that runs, but is known to do badly."""
    setup = ExperimentSetup(experiment, built)
    return [message for row in TABLE if row.verdict == "note" and (message := row.message(setup))]


def why_no_losses(experiment: Any, built: object) -> str:
    """Return why client selection must not ask for losses, whether or not it declares `uses_losses`, or ""."""
    setup = ExperimentSetup(experiment, built)
    rows = (replace(row, features=(SELECTION, *row.features[1:])) for row in TABLE if row.features[0] is USES_LOSSES)
    return "\n".join(filter(None, (row.message(setup) for row in rows)))
