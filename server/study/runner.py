"""Executes the missing runs of a study, and shows their progress.

A `PlannedRun` has a run's name and settings. `StudyRunner` turns it into a `RunJob`, which adds all that another
process needs, and gives that to a `RunPool`. The pool's processes send messages back, which the `view` shows. The
study's `index`, which is stored as study.json, lists the names of all runs.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from fedgen.basics.json_types import Table
from fedgen.files.reading_day import reading_day
from fedgen.files.shared.ownership import check_owner, current_claims
from fedgen.machine.device import chosen_gpu, device_name
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.runs import without_dropped_runs
from fedgen.server.compare.selection.choose import select_on_validation
from fedgen.server.pools.on_ray.ray_cluster import JoinedCluster
from fedgen.server.pools.pool import Interrupt
from fedgen.server.run.backend import uses_cluster
from fedgen.server.screen.study_view import StudyView
from fedgen.server.store import file_names, run_folder
from fedgen.server.store.code_identity import CodeIdentity
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.stored_run import Index
from fedgen.server.study.execution.concurrency import (
    AtOnce,
    count_concurrent_runs,
    gpus_to_divide,
    names_cluster,
    plan_gpu_sharing,
    size_of_job,
)
from fedgen.server.study.execution.messages import Ended, Progress, RunMessage, RunWarning
from fedgen.server.study.execution.preloading import importing_in_background
from fedgen.server.study.execution.process_loop import RunJob
from fedgen.server.study.execution.project import StudyProject
from fedgen.server.study.execution.run_pool import RunPool
from fedgen.server.study.live_warnings import IsExpected, LiveWarnings, without_expected
from fedgen.server.study.planning.plan import PlannedRun, count_executed_runs
from fedgen.server.study.planning.sweep_settings import SelectSection
from fedgen.server.study.progress import show_message
from fedgen.server.study.reuse.earlier_runs import begun_folders, is_done, was_continued, with_rounds
from fedgen.server.study.reuse.hub_revisions import HubRevisions
from fedgen.server.study.reuse.index import with_final_runs, without_waiting_runs
from fedgen.server.study.selection_metric import SelectionMetric
from fedgen.server.study.study import Study
from fedgen.settings.experiment import with_reading_day, with_values


@dataclass(frozen=True)
class StudyOptions:
    """How a study is executed.

    Attributes:
        runs_at_once, accept_code, rerun_changed: As in `fedgen.sweep`.
        search_path: The folders of the user's modules.
        part: (k, n) executes only the k-th of n shares of the runs.
        keeps_parameters: The name of the experiment's own component keeps its parameters (`planning/swept_names.py`).
        merges_tables: A swept table without a name changes the experiment's own component, as since version 0.10.
        earlier_tables: The tables into which versions up to 0.5 converted an `Experiment`.
        derived_tables: Those of version 0.6, in which some derived values count as written.
        names_runs_by_label: Name runs by label and seed alone.
        hides_test_metrics: Show no test metric, and write no comparison.
        is_expected: Selects the warnings that are not shown.
    """

    runs_at_once: AtOnce = "auto"
    search_path: Sequence[str] = ()
    accept_code: bool = False
    part: tuple[int, int] = (1, 1)
    rerun_changed: bool = False
    keeps_parameters: bool = True
    merges_tables: bool = True
    earlier_tables: Table | None = None
    derived_tables: Table | None = None
    names_runs_by_label: bool = False
    hides_test_metrics: bool = False
    is_expected: IsExpected = lambda config, warning: False

    @property
    def is_divided(self) -> bool:
        """Whether this command executes only one of several parts."""
        return self.part != (1, 1)


class StudyRunner:
    """Executes the planned `runs` of a study. With `writes_report_at_end`, each gets an HTML report.

    `identities` has the identity of the code for each run, by its name.

    Attributes:
        refused: The name of a run that could not begin -> the reason.
    """

    def __init__(
        self,
        index: Index,
        runs: Sequence[PlannedRun],
        identities: Mapping[str, CodeIdentity],
        options: StudyOptions,
        view: StudyView,
        interrupt: Interrupt,
        writes_report_at_end: bool,
    ) -> None:
        self.index = index
        self.runs = runs
        self.identities = identities
        self.options = options
        self.view = view
        self.interrupt = interrupt
        self.writes_report_at_end = writes_report_at_end
        self.refused: dict[str, str] = {}
        self.experiments = {run.name: run.experiment for run in runs}
        has_attacks = any(run.experiment.byzantine.clients for run in runs)
        self._waiting = {run.name for run in runs if run.waits_for_selection}
        self._warnings = LiveWarnings(
            count_executed_runs(runs), is_tuned=index.select is not None, has_attacks=has_attacks
        )
        self._hub_revisions = HubRevisions(index, runs)
        self._metric = None
        if index.select and not options.accept_code:  # changed code may have other metrics than the stored runs
            self._metric = SelectionMetric(index.select["on"], runs, index.folder)

    def check_selection(self, superseded: Collection[str]) -> None:
        """Raise SettingError if it is known before the first run that none will have the metric of `select.on`."""
        if self._metric:
            self._metric.check_before_runs(self.options.search_path, superseded)

    @cached_property
    def project(self) -> StudyProject:
        """The user's code and objects, which the processes of the runs need."""
        return StudyProject(list(self.experiments.values()), self.options.search_path)

    @cached_property
    def _reading_day(self) -> str:
        """The day on which the first run began. All runs read the dates in tabular data relative to this day."""
        begun = begun_folders(self.index)
        days = (reading_day_of(run_folder.read_object(folder / file_names.ENVIRONMENT)) for folder in begun)
        return min(days, default=reading_day().isoformat())

    def run_study(self, name: str, selection: SelectSection | None, final_runs: Mapping[str, PlannedRun]) -> None:
        """Execute the runs that are not done. The winners then run outside `selection.at`, and up to its `rounds`."""
        folder = self.index.folder
        self._execute_missing(name, [run for run in self.runs if run.name not in self._waiting])
        if self._waiting and not self.interrupt.requested:
            runs_of_winners = self._find_runs_of_winners()
            self._waiting -= {run.name for run in runs_of_winners}
            self._execute_missing("chosen settings", runs_of_winners)
        if selection and selection.rounds and not self.interrupt.requested:
            chosen = self._plan_chosen_runs(selection.on, selection.rounds, final_runs)
            self._execute("chosen runs", chosen, pending=[run for run in chosen if not is_done(folder, run)])
        # This command has tried the runs in `index.asked` again, so their earlier refusals no longer hold.
        refused_earlier = {run: reason for run, reason in self.index.refused.items() if run not in self.index.asked}
        self.index = replace(self.index, refused=refused_earlier | self.refused)
        self._write_index()

    def _write_index(self) -> None:
        without_waiting_runs(self.index, self._waiting).write()

    def _execute_missing(self, title: str, runs: Sequence[PlannedRun]) -> None:
        self._write_index()
        folder = self.index.folder
        # A run that an earlier selection has continued is already past the planned rounds.
        self._execute(title, runs, [run for run in runs if not is_done(folder, run) and not was_continued(folder, run)])

    def _find_runs_of_winners(self) -> list[PlannedRun]:
        """Return the waiting runs of the candidates whose trials were best."""
        folder = self.index.folder
        selection = select_on_validation(Index.read(folder), without_dropped_runs(read_runs([folder])))
        winners = selection.winners if selection else ()
        waiting = [run for run in self.runs if run.name in self._waiting]
        return [run for run in waiting if any(role.candidate in winners for role in run.roles)]

    def _plan_chosen_runs(self, metric: str, rounds: int, final_runs: Mapping[str, PlannedRun]) -> list[PlannedRun]:
        """Return the selected runs with all their rounds: continued, or as the new run in `final_runs`."""
        study = Study.open(self.index.folder)
        candidate_of = {final: candidate for candidate, final in self.index.final_runs.items()}
        selected = [run for run in study.selected if metric in run.metrics or run.folder.name in candidate_of]
        names = {candidate_of.get(run.folder.name, run.folder.name) for run in selected}
        chosen = [run for run in self.runs if run.name in names]
        # An earlier version may have continued a run that would now start again.
        restarted = {
            run.name: final_runs[run.name]
            for run in chosen
            if run.name in final_runs and not is_done(self.index.folder, with_rounds(run, rounds))
        }
        self.experiments |= {run.name: run.experiment for run in restarted.values()}
        self.index = with_final_runs(self.index, restarted)
        self._write_index()
        return [restarted.get(run.name) or with_rounds(run, rounds) for run in chosen]

    def _execute(self, title: str, runs: Sequence[PlannedRun], pending: Sequence[PlannedRun]) -> None:
        """Execute `pending`, the subset of `runs` that is not done yet, and show the progress."""
        if not runs:
            return
        gpu_runs = [run for run in runs if device_name(run.experiment.training.device) != "cpu"]
        limiting_run = gpu_runs[0] if gpu_runs else runs[0]  # if any run needs a GPU, the GPUs set the limit
        at_once = count_concurrent_runs(self.options.runs_at_once, limiting_run.experiment, len(pending))
        self.project.pickle_objects([run.experiment for run in pending])
        jobs = [self._build_job(run) for run in (self._metric.in_order(pending) if self._metric else pending)]
        log_file = self.index.folder / file_names.PRINTED
        sharing = plan_gpu_sharing(self.options.runs_at_once, limiting_run.experiment, len(pending))
        with RunPool(jobs, at_once, log_file, self._receive, sharing) as pool:
            if self.options.runs_at_once == "auto" and len(jobs) > 1 and uses_cluster(limiting_run.experiment):
                pool.fill_cluster(max(jobs, key=size_of_job), self.interrupt)
            self._note_lone_runs(pending, are_alone=pool.at_once == 1 and not (sharing or self.options.is_divided))
            # The view may start a thread, so it begins after the processes.
            done_count = len(runs) - len(pending)
            self.view.begin(title, str(self.index.folder), len(runs), done_count, pool.at_once)
            with importing_in_background():  # the plotting libraries, which the results need
                pool.run(self.interrupt)
        if self._metric:
            self._metric.check()

    def _note_lone_runs(self, pending: Sequence[PlannedRun], are_alone: bool) -> None:
        """Record in the index which runs have the machine to themselves in all their rounds."""
        names = {run.name for run in pending}
        begun = {folder.name for folder in begun_folders(self.index)}
        lone = {*self.index.lone_runs, *names - begun} if are_alone else {*self.index.lone_runs} - names
        self.index = replace(self.index, lone_runs=tuple(sorted(lone)))
        self._write_index()

    def _receive(self, message: RunMessage) -> None:
        """Show a message at once, unless it is a warning. Those are collected, as many runs may have the same."""
        if isinstance(message, Ended):
            check_owner(self.index.folder)
        if self._metric and isinstance(message, Progress | Ended):
            self._metric.read(message.name)
            self.interrupt.requested |= self._metric.is_missing
        if isinstance(message, Ended) and message.state == "refused":
            self.refused[message.name] = message.message
        if isinstance(message, RunWarning):
            settings = self.experiments[message.name].model_dump()
            if not self.options.is_expected(settings, message.warning):
                self._warnings.add(message.name, message.warning)
        else:
            show_message(self.view, message)
        self._warnings.log_if_due()

    def log_warnings(self, study: Study) -> None:
        """Log the remaining warnings of this command's runs."""
        self._warnings.finish([without_expected(run, self.options.is_expected) for run in study.asked], study.selected)

    def _build_job(self, run: PlannedRun) -> RunJob:
        """Fix what must not depend on when and where a run starts: its Hugging Face revisions, GPU and date."""
        experiment = self._hub_revisions.pin(run.experiment)
        gpu = chosen_gpu(device_name(experiment.training.device))
        uses_local_gpu = gpu is not None and not names_cluster(experiment)
        if uses_local_gpu:  # other processes do not inherit the current GPU
            experiment = with_values(experiment, training={"device": f"cuda:{gpu}"})
        return RunJob(
            run.name,
            self.index.folder / file_names.RUNS / run.name,
            with_reading_day(experiment, self._reading_day),
            search_path=tuple(self.options.search_path),
            study_project=self.project,
            cluster=JoinedCluster.of_this_process() if uses_cluster(experiment) else None,
            writes_report=self.writes_report_at_end,
            hides_test_metrics=self.options.hides_test_metrics,
            code=self.identities[run.name],
            gpus=gpus_to_divide(experiment),
            claims=current_claims(),
            has_stored_data=run.has_stored_data,
        )
