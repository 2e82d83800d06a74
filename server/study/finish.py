"""The steps after a study's runs have ended. Each opens the `folder` again, as a `Study` caches what it reads."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedgen.basics.notes import Topic
from fedgen.files.atomic import write_json
from fedgen.server.pools.project.notes import changed_file_warnings
from fedgen.server.screen.study_view import StudyView
from fedgen.server.screen.warning_log import print_notes
from fedgen.server.store import file_names, run_folder
from fedgen.server.store.privacy_guarantee import SEARCH, privacy_cost_of_search
from fedgen.server.store.stored_run import Index
from fedgen.server.store.superseded import superseded_privacy
from fedgen.server.study.execution.project import StudyProject
from fedgen.server.study.extra_metrics import MEASURED_AFTER_RUNS, measure_runs
from fedgen.server.study.study import Study


def add_measurements(folder: Path, metrics: Sequence[str], view: StudyView) -> None:
    """Compute those of the metrics that no run records by itself, such as memory_MB, and report any that fail."""
    if MEASURED_AFTER_RUNS.keys().isdisjoint(metrics):
        return
    for failure in measure_runs(Study.open(folder).selected, metrics):
        view.alert(Topic.METRICS.warning(failure))
        _store_warning(folder, failure)


def warn_of_changed_files(folder: Path, project: StudyProject) -> None:
    """Name the user's files that were edited during the study, unless a run has warned of them already."""
    study = Study.open(folder)
    for warning in changed_file_warnings(project.initial_snapshot):
        if not any(warning in run.warnings for run in study.asked):  # the runs of this command
            print_notes([warning])
            _store_warning(folder, warning)


def write_results(folder: Path, has_refused_runs: bool, writes_comparison: bool) -> Study:
    """Write the comparison and the privacy cost of the search, if any run has something to show."""
    study = Study.open(folder)
    if has_refused_runs or any(run.is_usable or run.state == "failed" for run in study.runs):
        if writes_comparison:
            study.write()
        _record_search_cost(study)
    return study


def _store_warning(folder: Path, warning: str) -> None:
    index = Index.read(folder)
    replace(index, warnings=(*index.warnings, warning)).write()


def _record_search_cost(study: Study) -> None:
    """Add to each run's privacy record the cost of the other runs, because selecting one run depends on all of them."""
    evaluated = [run for run in study.runs if run.points]  # the points of its learning curve
    records = {run.folder: run.privacy for run in evaluated} | superseded_privacy(study.folder)
    if len(records) < 2:
        return
    running = {run.folder for run in evaluated if run.state == "running"}
    for folder, record in records.items():
        if record and folder not in running:
            search = privacy_cost_of_search(record, [other for key, other in records.items() if key != folder])
            path = folder / file_names.PRIVACY
            write_json(path, {**run_folder.read_object(path), SEARCH: search})
