"""`fedgen sweep --check`: tries the cases of a study as `fedgen run --check` tries a run, and writes nothing."""

from collections.abc import Hashable, Sequence

from fedgen.basics.new_data import reading_new_data
from fedgen.basics.notes import WarningNote
from fedgen.errors import FedgenError, SettingError
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.federation.samples import reusing_data
from fedgen.server.compare.differences import SEED, as_hashable, result_affecting_settings
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.run_warnings import group_warnings
from fedgen.server.compare.selection.choose import check_reported
from fedgen.server.metric_directions import directions
from fedgen.server.run.check import check_device, trial_federation
from fedgen.server.screen.warning_log import print_notes
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.selection_metric import has_custom_metrics

MAX_FAILURES = 5
"""The check ends after so many invalid cases, as each may have waited for the same data."""


def distinct_cases(runs: Sequence[PlannedRun]) -> list[PlannedRun]:
    """Return one run of each case. Those that share a data set are adjacent, so that it is loaded once."""
    cases = [group[0] for group in group_by(runs, _case_of).values()]
    by_data = group_by(cases, lambda run: as_hashable(run.experiment.data.dataset.model_dump()))
    return [run for group in by_data.values() for run in group]


def _case_of(run: PlannedRun) -> Hashable:
    """Return a run's settings without its seed and learning rates, which the plan has validated in full."""
    settings = result_affecting_settings(run.experiment.model_dump())
    rates = [key for key, value in settings.items() if key.endswith("optimizer.lr") and isinstance(value, float)]
    return as_hashable(settings | dict.fromkeys([SEED, *rates]))


def check_cases(cases: Sequence[PlannedRun], search_path: tuple[str, ...], select_on: str | None = None) -> None:
    """Build the data, model and components of each case, and show each warning once.

    Raises SettingError for invalid cases, and if none has the metric `select_on`.
    """
    metrics = set[str]()
    failures: list[tuple[str, str]] = []
    warnings: list[tuple[str, WarningNote]] = []
    with reusing_data():
        for run in cases:
            try:
                with (
                    reading_new_data(not run.has_stored_data),
                    trial_federation(run.experiment, search_path) as (federation, deployment),
                ):
                    notes = [*deployment.notes(federation), *deployment.loop(run.experiment).dry_run(federation)]
                    metrics.update(directions(federation))
                check_device(federation.experiment)
                warnings += [(run.name, note) for note in notes if isinstance(note, WarningNote)]
            except FedgenError as error:
                failures.append((str(error), run.name))
                if len(failures) == MAX_FAILURES:
                    break
    print_notes(group.first for group in group_warnings(warnings).values())
    if failures:
        first_runs = {error: pairs[0][1] for error, pairs in group_by(failures, lambda pair: pair[0]).items()}
        raise SettingError("\n".join(f"{error} (in the run {name})" for error, name in first_runs.items()))
    if select_on and not any(map(_only_a_run_can_tell, cases)):
        check_reported(select_on, metrics)


def _only_a_run_can_tell(run: PlannedRun) -> bool:
    """Return whether custom code names the metrics, and the check has not called it with the real model or app."""
    experiment = run.experiment
    return has_custom_metrics(experiment) and (is_pretrained(experiment.model) or experiment.data.dataset.name == "app")
