"""For `run(..., resume=True)`: checks that a folder holds the same experiment, and opens it if it has finished."""

from dataclasses import replace
from pathlib import Path

from fedgen.basics.notes import WarningNote
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.server.migrations.corrections import warnings_for_run
from fedgen.server.run.coordinator import preparing_on_worker
from fedgen.server.run.loop_choice import deployment_of, loop_of
from fedgen.server.run.result import Result
from fedgen.server.run.resuming.allowed_changes import ADJUSTABLE
from fedgen.server.run.resuming.code_changes import compare_samples
from fedgen.server.run.resuming.data_files import check_data_files
from fedgen.server.run.resuming.given_objects import changes_in, substitutes_for
from fedgen.server.run.resuming.initial_weights import OTHER_WEIGHTS, finished_error
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.run.resuming.stretched_schedules import describe_stretched_schedule
from fedgen.server.screen.warning_log import print_notes
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment
from fedgen.settings.regression_defaults import FOR_REGRESSION


def finished_result(experiment: Experiment, folder: Path) -> Result | None:
    """Return the run in a folder and show its warnings, or return None if it has work left. Nothing is written.

    Raises SettingError if it has other settings or, once it has finished, other code, data or initial weights.
    """
    recorded, run = Recorded.read(folder), StoredRun(folder)
    with recorded.explaining_other_clients(), preparing_on_worker(experiment):
        changes = changes_in(experiment, recorded, substitutes_for(experiment, recorded))
    for key in ADJUSTABLE:
        if key in changes:
            raise SettingError(
                f"{folder} has a run with {key} = {get(run.config, key)!r}, and the experiment has {changes[key]!r}; "
                "write the first value, name another folder, or continue with the new value: "
                f"fedgen.resume({str(folder)!r}, experiment=experiment)"
            )
    rounds, stored_rounds = experiment.federation.rounds, run.setting("federation", "rounds")
    if rounds < stored_rounds:
        raise SettingError(
            f"{folder} has a run with federation.rounds = {stored_rounds}, and the experiment has {rounds}; ask for at "
            "least as many, or name another folder"
        )
    # The user has not asked for the decay of a regression, so it is stretched as by `resume`.
    is_refusable = rounds > stored_rounds and experiment.training.auto_schedule != FOR_REGRESSION
    if is_refusable and (reason := describe_stretched_schedule(recorded.experiment(changes), stored_rounds)):
        raise SettingError(
            f"{folder} has a run with federation.rounds = {stored_rounds}, and {reason}, so continuing it would not "
            f"give a run of {rounds} rounds; name another folder, or stretch the rest of the schedule with "
            f"fedgen.resume({str(folder)!r}, experiment=experiment)"
        )
    if not run.has_finished or rounds > stored_rounds or "privacy.epsilon_budget" in changes:
        return None
    if recorded.environment.get(OTHER_WEIGHTS) == "used":
        raise finished_error(folder)
    unchecked = _check_code_and_data(recorded, recorded.experiment(changes))
    result = replace(Result.open(folder), objects=experiment.objects)
    print_notes(map(WarningNote, dict.fromkeys([*result.warnings, *warnings_for_run(folder), *unchecked])))
    return result


def _check_code_and_data(recorded: Recorded, experiment: Experiment) -> list[WarningNote]:
    """Raise SettingError if they have changed, and describe what cannot be compared."""
    _, changes = recorded.compare_code(experiment, accept=False)
    if loop_of(experiment).resumable and not experiment.cross_silo:  # apps and sites load their own data
        with recorded.explaining_other_clients():
            federation = deployment_of(experiment).rebuild(recorded.folder, experiment)
        recorded.check(federation)
        changes |= compare_samples(recorded.environment["data"], federation.dataset)
        changes |= check_data_files(recorded.folder, experiment, federation.dataset)
    return changes.warnings()
