"""Runs a study: keeps finished runs and executes the missing ones, several at a time."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, Never

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.basics.lazy import lazy_property
from fedgen.basics.notes import Topic, WarningNote, reworded, topic_of
from fedgen.custom.naming import by_name
from fedgen.custom.objects import Held, references_in
from fedgen.errors import SettingError
from fedgen.federation.pretrained import pin_revisions
from fedgen.files.atomic import write_json
from fedgen.files.local_path import local_path
from fedgen.files.reading_day import reading_day
from fedgen.machine.device import chosen_gpu, device_name, gpus
from fedgen.machine.ray_task import inherited_address, passing_on_task_resources
from fedgen.server.compare.differences import decisive, is_within
from fedgen.server.compare.labels import labels_of
from fedgen.server.compare.runs import changed_settings
from fedgen.server.experiment_file import home_of, read_text
from fedgen.server.pools.fork_server import keep_fork_server
from fedgen.server.pools.pool import Interrupt, cores
from fedgen.server.pools.project.notes import changed_file_warnings
from fedgen.server.pools.ray_cluster import JoinedCluster
from fedgen.server.run import guard as signals
from fedgen.server.run.backend import local_workers_backend, uses_cluster
from fedgen.server.run.given_objects import register_objects
from fedgen.server.screen.study_view import StudyView
from fedgen.server.screen.warning_log import print_notes
from fedgen.server.store import file_names, run_folder
from fedgen.server.store.guarantee import SEARCH, search_among
from fedgen.server.store.old_formats import reading_day_of
from fedgen.server.store.stored_run import Index
from fedgen.server.study.earlier_runs import (
    check_unchanged,
    is_done,
    legacy_notes,
    revisions_of,
    was_continued,
    with_rounds,
)
from fedgen.server.study.live_warnings import IsExpected, LiveWarnings, without_expected
from fedgen.server.study.matching import ROUNDS, StoredRuns, changed_common_settings
from fedgen.server.study.measurements import MEASURES, measure_runs
from fedgen.server.study.parts import select_part
from fedgen.server.study.plan import Planned, plan_runs
from fedgen.server.study.preloading import importing_in_background
from fedgen.server.study.processes import (
    Ended,
    Happened,
    Progress,
    Report,
    RunJob,
    RunWarning,
    TerminalMessage,
)
from fedgen.server.study.project import StudyProject
from fedgen.server.study.run_pool import RunPool
from fedgen.server.study.study import Study, StudyStopped, study_view
from fedgen.server.study.table import SelectSection, Sweep, parse_sweep, settings_of
from fedgen.settings.choice import with_optimizer
from fedgen.settings.experiment import Experiment, Keys, tables_of, with_reading_day
from fedgen.settings.old_keys import OldKeys, old_keys
from fedgen.settings.sections import TrainingSection
from fedgen.tracking.record import strict

AtOnce = int | Literal["auto"]
CHECKPOINTS = 4
"""The default number of checkpoints of a run in a study."""

NONE_CONTINUED = WarningNote(
    "sweep.select.rounds is unused with --part: no job sees all candidates, so none is continued; run the study "
    "without --part, or raise federation.rounds instead"
)

FROM_FILE: Any = ...
"""The default of an argument that replaces a key of [sweep]. It is not None, which removes the key."""


def sweep(
    experiment: Experiment | str | Path,
    *,
    out: str | Path | None = None,
    runs_at_once: AtOnce = "auto",
    accept_code: bool = False,
    progress: bool = True,
    grid: Keys = FROM_FILE,
    seeds: int | Sequence[int] | None = FROM_FILE,
    zip: Keys | Sequence[Keys] = FROM_FILE,
    list: Keys | Sequence[Keys] = FROM_FILE,
    random: Keys | None = FROM_FILE,
    when: Keys | Sequence[Keys] = FROM_FILE,
    skip: Keys | Sequence[Keys] = FROM_FILE,
    select: Keys | None = FROM_FILE,
    labels: Keys = FROM_FILE,
    metrics: Sequence[str] = FROM_FILE,
    against: Sequence[str] = FROM_FILE,
    target: float | None = FROM_FILE,
    rows: str | None = FROM_FILE,
    columns: str | None = FROM_FILE,
    **unknown: Never,
) -> Study:
    """Run a hyperparameter sweep over an experiment. A run that fails does not stop the others.

    The arguments from `grid` on are the keys of [sweep], and replace those of the file.

    Args:
        experiment: An `Experiment`, or the path of a TOML file, which may have a table [sweep].
        out: The folder of the study. Runs that it already holds are kept. Default: runs/NAME.
        runs_at_once: The number of concurrent runs; "auto" for one per CPU core, or one per GPU if they train on GPUs,
            also on a cluster as far as its memory allows.
        accept_code: Keep existing runs although the user's modules, or variables that they read, have changed.
        progress: Show the progress on stderr, or in the notebook. Warnings are shown in any case.
        grid: Lists of values by dotted key, such as {"training.optimizer.lr": [0.01, 0.1]}; all combinations are run.
        seeds: The number of seeds, counted from 0, or a list of seeds.
        zip: Lists of equal length by dotted key, whose values are paired by position.
        list: Explicit combinations of settings.
        random: A random search: its "count", and a range or a list by dotted key.
        when: Conditional settings: the runs that match "case" also get "set".
        skip: Combinations that are not run.
        select: Selects the settings "over" by the validation metric "on".
        labels: Display names of settings and values.
        metrics: The metrics of the tables and plots.
        against: The costs against which the metrics are drawn.
        target: A value of the first metric; the table has the costs of reaching it.
        rows: The setting for the rows of heat maps.
        columns: The setting for their columns.
        **unknown: Refused, with the name that is most similar.

    Returns:
        The study.

    Raises:
        SettingError: A combination is invalid, or the folder holds runs with other settings, code or data. Nothing has
            run in that case.
        StudyStopped: Ctrl-C or SIGTERM stopped the study. It is a `KeyboardInterrupt`.
    """
    varying = {key: value for key, value in locals().items() if key in Sweep.model_fields and value is not FROM_FILE}
    with study_view(progress) as view:
        tables, source, search_path = tables_from(experiment)
        held: builtins.list[Held] = []
        for key, value in {**varying, **unknown}.items():
            named = _values_by_name(value, held) if key in ("grid", "zip", "random") else by_name(value, held)
            tables["sweep"] = {**tables.get("sweep", {}), key: named}
        options = StudyOptions(runs_at_once, search_path, accept_code)
        study = study_of({"sweep": {}, **tables}, source, out, options, view)
        view.end(f"{study.state}, see {study.page}")
    return study


def _values_by_name(table: object, held: list[Held], key: str = "") -> object:
    """Apply `by_name` to each of the values in {dotted key: values}, or in a list of such tables."""
    if isinstance(table, Mapping):
        return {name: _values_by_name(each, held, f"{key}.{name}" if key else name) for name, each in table.items()}
    if not isinstance(table, list | tuple):
        return table
    if not key:
        return [_values_by_name(each, held) for each in table]
    names = [by_name(value, held, key) for value in table]
    for place, name in enumerate(names):
        if key.startswith("data") and any(references_in(name)) and table[names.index(name)] is not table[place]:
            raise SettingError(
                f"sweep: {key}: the data sets number {names.index(name)} and {place} agree in their lengths and in the "
                "samples that were compared; pass a function that creates each, or vary one of its arguments"
            )
    return type(table)(names)


def tables_from(experiment: Experiment | str | Path) -> tuple[Table, str, list[str]]:
    """Return the tables of an experiment or its file, its name in messages, and the folders of the user's modules."""
    if isinstance(experiment, Experiment):
        register_objects(experiment)
        return _explicit_tables(experiment), "experiment", [*experiment.search_path]
    path = Path(experiment)
    return tables_of(read_text(path), str(path)), str(path), [home_of(path)]


@dataclass(frozen=True)
class StudyOptions:
    """How a study is executed.

    Attributes:
        part: (k, n) executes only the k-th of n shares of the runs.
        by_label: Name runs by label and seed alone.
        hides_test: Show no test metric, and write no comparison.
        is_expected: Selects the warnings that are not shown.
    """

    runs_at_once: AtOnce = "auto"
    search_path: Sequence[str] = ()
    accept_code: bool = False
    part: tuple[int, int] = (1, 1)
    by_label: bool = False
    hides_test: bool = False
    is_expected: IsExpected = lambda config, warning: False


@passing_on_task_resources()
def study_of(
    tables: Mapping[str, Any], source: str, out: str | Path | None, options: StudyOptions, view: StudyView | None = None
) -> Study:
    """Run the study of an experiment file's tables, like `sweep`."""
    view = view or study_view(progress=False)
    keep_fork_server()
    registry.search_in(options.search_path)
    sweep_table = parse_sweep(tables.get("sweep", {}), source)
    if options.runs_at_once != "auto" and options.runs_at_once < 1:
        raise SettingError(f'runs_at_once: expected "auto" or a number from 1, got {options.runs_at_once!r}')
    first, runs, index, version_warnings = _plan_part(tables, sweep_table, source, out, options)
    folder = index.folder
    index, unchecked = check_unchanged(index, runs, options.accept_code)
    alerts = [*unchecked, *legacy_notes(folder, runs)]
    for alert in alerts:
        view.alert(WarningNote(alert))
    warnings = [*version_warnings, *_old_key_warnings(tables, first)]
    continued = sweep_table.select if sweep_table.select and sweep_table.select.rounds else None
    if continued and options.part != (1, 1):
        warnings.append(NONE_CONTINUED)
        continued = None
    print_notes(warnings)
    index = replace(index, warnings=(*alerts, *warnings))
    resizings: dict[str, Table] = {}
    pin = partial(pin_revisions, revisions=revisions_of(index, runs, resizings), resizings=resizings)
    drawn = "report" not in tables.get("tracking", {})
    interrupt = Interrupt()
    runner = StudyRunner(index, options, drawn, view, interrupt, {}, pin, {run.name: run.experiment for run in runs})
    folder.mkdir(parents=True, exist_ok=True)
    with (
        run_folder.lock_folder(folder),
        signals.stop_on_signal(interrupt, view.note),
    ):
        runner.run_study(first.experiment.name, runs, continued)
        if not interrupt.requested:
            _measure(folder, sweep_table.metrics, view)
        runner.warn_of_changed_files()
        study = runner.write_results()
        runner.log_warnings(study)
    if interrupt.requested:
        raise StudyStopped(study)
    return study


def _plan_part(
    tables: Mapping[str, Any], sweep_table: Sweep, source: str, out: str | Path | None, options: StudyOptions
) -> tuple[Experiment, list[Planned], Index, Sequence[str]]:
    """Return the study's first experiment, the runs of this part, its index, and warnings about earlier defaults."""
    base = {name: dict(table) if isinstance(table, Mapping) else table for name, table in tables.items()}
    base.pop("sweep", None)
    all_runs = plan_runs(_with_study_defaults(base), sweep_table, source)
    first = all_runs[0].experiment
    _check_rounds(sweep_table, first)
    folder = local_path(out) if out is not None else Path("runs") / first.experiment.name
    asked_runs = [run.with_label() for run in all_runs] if options.by_label else all_runs
    stored_runs = StoredRuns(folder)
    all_runs = stored_runs.match(asked_runs)
    runs, division = select_part(folder, all_runs, *options.part)
    index = _index(folder, runs, sweep_table)
    no_longer_planned = index.runs.keys() - {run.name for run in all_runs}
    index = replace(index, earlier=tuple(sorted(no_longer_planned)), division=division)
    return first, runs, index, stored_runs.warnings(asked_runs, all_runs)


def _old_key_warnings(tables: Mapping[str, Any], first: Experiment) -> Iterator[str]:
    """Name the old keys that only the table [sweep] has. The runs warn of their own."""
    keys = old_keys(settings_of(tables.get("sweep", {})))
    return OldKeys(tuple(key for key in keys if key not in first.old.keys)).notes()


def _measure(folder: Path, metrics: Sequence[str], view: StudyView) -> None:
    """Compute the requested `MEASURES` for the selected runs, and report any that fail."""
    if MEASURES.keys().isdisjoint(metrics):
        return
    for note in measure_runs(Study.open(folder).selected, metrics):
        view.alert(WarningNote(note))
        _store_warning(folder, note)


def _store_warning(folder: Path, warning: str) -> None:
    index = Index.read(folder)
    replace(index, warnings=(*index.warnings, warning)).write()


def _record_search_cost(study: Study) -> None:
    """Add to each run's privacy record the cost of the other runs, because selecting one run depends on all of them."""
    evaluated = [run for run in study.runs if run.points]
    for run in evaluated if len(evaluated) > 1 else ():
        if run.privacy and run.state != "running":
            search = search_among(run.privacy, [each.privacy for each in evaluated if each is not run])
            path = run.folder / file_names.PRIVACY
            write_json(path, {**run_folder.read_object(path), SEARCH: search})


def _check_rounds(table: Sweep, experiment: Experiment) -> None:
    """Raise SettingError unless the selected runs are continued to more rounds than all candidates get."""
    first = experiment.federation.rounds
    final = table.select and table.select.rounds
    if final and final <= first:
        raise SettingError(
            f"sweep.select.rounds = {final}: expected more than federation.rounds = {first}, after which the runs are "
            "selected"
        )


@dataclass(frozen=True)
class StudyRunner:
    """Executes runs of a study, and collects {name: reason} of those that could not begin in `refused`."""

    index: Index
    options: StudyOptions
    drawn: bool
    view: StudyView
    interrupt: Interrupt
    refused: dict[str, str]
    pin: Callable[[Experiment], Experiment]
    experiments: Mapping[str, Experiment]

    @lazy_property
    def _warnings(self) -> LiveWarnings:
        return LiveWarnings(len(self.experiments))

    @lazy_property
    def _project(self) -> StudyProject:
        return StudyProject(list(self.experiments.values()), self.options.search_path)

    @lazy_property
    def _reading_day(self) -> str:
        """The day on which the study's first run began, so that all runs read a table alike."""
        begun = (folder for folder in self.index.folders if (folder / file_names.RESOLVED).is_file())
        days = (reading_day_of(run_folder.read_object(folder / file_names.ENVIRONMENT)) for folder in begun)
        return min(days, default=reading_day().isoformat())

    def run_study(self, name: str, runs: Sequence[Planned], continued: SelectSection | None) -> None:
        """Execute the runs that are not done, then extend those that `continued` selects, and update the index."""
        index, folder = self.index, self.index.folder
        index.write()
        pending = [run for run in runs if not is_done(folder, run) and not was_continued(folder, run)]
        self.run(name, runs, pending)
        if continued and not self.interrupt.requested:
            chosen = _continued_runs(Study.open(folder), runs, continued)
            self.run("chosen runs", chosen, [run for run in chosen if not is_done(folder, run)])
        refused_earlier = {run: why for run, why in index.refused.items() if run not in index.asked}
        replace(index, refused={**refused_earlier, **self.refused}).write()

    def write_results(self) -> Study:
        """Write the comparison and the privacy cost of the search, if any run has something to show."""
        study = Study.open(self.index.folder)
        if self.refused or any(run.is_usable or run.state == "failed" for run in study.runs):
            if not self.options.hides_test:
                study.write()
            _record_search_cost(study)
        return study

    def run(self, title: str, runs: Sequence[Planned], pending: Sequence[Planned]) -> None:
        """Execute `pending`, the subset of `runs` that is not done yet, and show the progress."""
        if not runs:
            return
        on_gpus = (run.experiment for run in runs if device_name(run.experiment.training.device) != "cpu")
        typical = next(on_gpus, runs[0].experiment)
        at_once = _count_concurrent_runs(self.options.runs_at_once, typical, len(pending))
        self._project.pickle_objects([run.experiment for run in pending])
        jobs = [self._job(run) for run in pending]
        with RunPool(jobs, at_once, self.index.folder / file_names.PRINTED, self._receive) as pool:
            if self.options.runs_at_once == "auto" and len(jobs) > 1 and uses_cluster(typical):
                pool.fill_cluster(max(jobs, key=_size_of_job), self.interrupt)
                at_once = pool.at_once
            # The view may start a thread, so it begins after the processes.
            self.view.begin(title, str(self.index.folder), len(runs), len(runs) - len(pending), at_once)
            with importing_in_background():
                pool.run(self.interrupt)

    def _receive(self, report: Report) -> None:
        if not isinstance(report, RunWarning):
            _on_report(self.view, self.refused, report)
        elif not self.options.is_expected(self.experiments[report.name].model_dump(), report.warning):
            self._warnings.add(report.name, report.warning)
        self._warnings.log_if_due()

    def warn_of_changed_files(self) -> None:
        """Name the files that have changed, unless a run has noticed that when it began."""
        study = Study.open(self.index.folder)
        for warning in changed_file_warnings(self._project.first):
            if not any(warning in run.warnings for run in study.asked):
                print_notes([warning])
                _store_warning(study.folder, warning)

    def log_warnings(self, study: Study) -> None:
        self._warnings.finish([without_expected(run, self.options.is_expected) for run in study.asked])

    def _job(self, run: Planned) -> RunJob:
        experiment = self.pin(run.experiment)
        gpu = chosen_gpu(device_name(experiment.training.device))
        if gpu is not None and not _names_cluster(experiment):  # other processes do not inherit the current GPU
            experiment = experiment.replace(training={"device": f"cuda:{gpu}"})
        return RunJob(
            run.name,
            self.index.folder / file_names.RUNS / run.name,
            with_reading_day(experiment, self._reading_day),
            search_path=tuple(self.options.search_path),
            study_project=self._project,
            cluster=JoinedCluster.of_this_process() if uses_cluster(experiment) else None,
            accept_code=self.options.accept_code,
            drawn=self.drawn,
            hides_test=self.options.hides_test,
            sources=self._project.sources,
            variables=self.index.variables.get(run.name, {}),
            gpus=_gpus_to_divide(experiment),
        )


def _size_of_job(job: RunJob) -> tuple[bool, int, int]:
    """Order runs by what they need of a cluster: GPUs, then workers, then clients."""
    experiment = job.experiment
    workers = 1 if experiment.runtime.workers == "auto" else experiment.runtime.workers
    return experiment.training.on_gpu, workers, experiment.data.clients


def _continued_runs(study: Study, runs: Sequence[Planned], select: SelectSection) -> list[Planned]:
    """Return the selected runs, extended to `select.rounds`."""
    assert select.rounds is not None
    rounds = select.rounds
    chosen = {run.folder.name for run in study.selected if select.on in run.metrics}
    return [with_rounds(run, rounds) for run in runs if run.name in chosen]


def _on_report(view: StudyView, refused: dict[str, str], report: Report) -> None:
    """Show a process's report, and add a run that could not begin to `refused`."""
    if isinstance(report, Ended) and report.state == "refused":
        refused[report.name] = report.message
    if isinstance(report, TerminalMessage):
        _show_message(view, report)
    elif isinstance(report, Ended):
        view.on_run_ended(report.name, report.state, report.metric, report.message)
    elif isinstance(report, Happened):
        view.on_run_event(report.name, report.what)
    elif isinstance(report, Progress):
        view.progress(report.name, report.done, report.rounds, report.metric)


def _show_message(view: StudyView, message: TerminalMessage) -> None:
    """Show the lines after the name of their run."""
    show: Callable[[str], None] = view.on_output
    if message.is_note:
        show = view.note if topic_of(message.text) == Topic.COMMON else view.alert
    for line in message.text.splitlines():
        show(reworded(message.text, f"{message.name}: {line}"))


def _names_cluster(experiment: Experiment) -> bool:
    """Return whether the run uses the Ray of an address, also "local", or one that this program has joined."""
    runtime = experiment.runtime
    inherited = runtime.backend == "auto" and bool(inherited_address(experiment.training.on_gpu))
    return runtime.address is not None or inherited or uses_cluster(experiment)


def _gpus_to_divide(experiment: Experiment) -> int:
    """Return the number of this machine's GPUs on which runs may train; 0 if they use none, or one that is chosen."""
    device = device_name(experiment.training.device)
    return gpus() if device == "cuda" and chosen_gpu(device) is None and not _names_cluster(experiment) else 0


def _count_concurrent_runs(wanted: AtOnce, experiment: Experiment, runs: int) -> int:
    """Return the number of concurrent runs. "auto" fills the CPU cores or the GPUs, or begins with 1 for Ray."""
    runtime = experiment.runtime
    if runtime.sites is not None:  # sites train for one run at a time
        return 1
    if wanted != "auto":
        return min(wanted, max(runs, 1))
    asks_for_workers = runtime.backend == "processes" or (runtime.backend == "auto" and runtime.workers != "auto")
    backend = local_workers_backend() if asks_for_workers else runtime.backend
    if backend == "ray" or _names_cluster(experiment):
        return 1
    if device_name(experiment.training.device) != "cpu":
        has_ray_workers = runtime.workers != "auto" or runtime.is_collective
        return 1 if has_ray_workers else max(1, min(_gpus_to_divide(experiment), runs))
    cores_per_run = 1 if runtime.workers == "auto" else runtime.workers
    return max(1, min(cores() // cores_per_run, runs))


def _with_study_defaults(tables: Table) -> Table:
    """Add defaults for many short runs: fewer checkpoints, and reports without report items."""
    rounds = tables.get("federation", {}).get("rounds", Experiment().federation.rounds)
    runtime = tables.get("runtime", {})
    every = max(int(Experiment().runtime.checkpoint_every), rounds // CHECKPOINTS if isinstance(rounds, int) else 0)
    return {
        **tables,
        "tracking": {"report": False, **tables.get("tracking", {})},
        "runtime": {"checkpoint_every": every, **runtime},
    }


def _index(folder: Path, runs: Sequence[Planned], table: Sweep) -> Index:
    """Build the index, including earlier commands' runs. Raises SettingError if their common settings differ."""
    name = runs[0].experiment.experiment.name
    settings = {run.name: strict(dict(run.point)) for run in runs}
    base: Table = decisive(runs[0].experiment.model_dump(mode="json"))
    select = None if table.select is None else table.select.model_dump(mode="json")
    others = {run.name: changed_settings(base, decisive(run.experiment.model_dump(mode="json"))) for run in runs}
    new = Index(
        folder,
        name,
        base,
        table.axes,
        settings,  # type: ignore[arg-type]
        select=select,
        asked=tuple(settings),
        unlike=others,
        rows=table.sides.rows,
        columns=table.sides.columns,
        labels=table.labels,
        metrics=table.metrics,
        against=table.against,
        target=table.target,
        other_labels={run.name: run.other_labels for run in runs if run.other_labels},
    )
    if not (folder / file_names.STUDY).exists():
        run_folder.choose(folder, name)  # refuses the folder of a run
        return new
    old = Index.read(folder)
    varying = {key for index in (old, new) for point in index.runs.values() for key in point}
    varying.add("data.dataset.reading")  # its default changes between versions; `check_unchanged` compares the samples
    changed = [
        "{} was {}, is {}".format(key, *labels_of(values))
        for key, values in changed_common_settings(old.base, runs[0].experiment).items()
        if not any(is_within(key, each) for each in varying) and not _has_more_rounds(key, *values)
    ]
    if changed:
        raise SettingError(
            f"{folder} has a study of other settings: {'; '.join(changed)}; name another folder with --out, or let "
            "these settings vary"
        )
    axes = [*new.axes, *(axis for axis in old.axes if not {key for other in new.axes for key in other} & set(axis))]
    known = {run: {**old.runs.get(run, {}), **point} for run, point in new.runs.items()}
    others = {run: changed_settings(base, {**old.base, **settings}) for run, settings in old.unlike.items()}
    return replace(
        new,
        axes=tuple(axes),
        runs={**old.runs, **known},
        refused=old.refused,
        variables=old.variables,
        other_labels={**{run: each for run, each in old.other_labels.items() if run not in known}, **new.other_labels},
        unlike={**others, **new.unlike},
        longer={**old.longer, **{run.id: run.name for run in runs if not run.name.endswith(run.id)}},
    )


def _has_more_rounds(key: str, old: object, new: object) -> bool:
    """Return whether this setting is the number of rounds and has grown, so that the runs can continue."""
    return key == ROUNDS and isinstance(old, int) and isinstance(new, int) and old < new


def _explicit_tables(experiment: Experiment) -> Table:
    """Return the tables of an experiment without defaults, so that another component brings its own."""
    default = Experiment(model={"name": experiment.model.name}).model_dump()
    tables = deepcopy(experiment.model_dump())
    changed = {
        name: {key: value for key, value in table.items() if key == "name" or value != default[name].get(key)}
        for name, table in tables.items()
    }
    if "device" in experiment.training.model_fields_set:  # only the default gets a warning about an idle GPU
        changed["training"]["device"] = experiment.training.device
    suggested = with_optimizer({"method": experiment.training.method}, experiment.model)
    if experiment.training.optimizer != TrainingSection.model_validate(suggested).optimizer:
        changed["training"]["optimizer"] = tables["training"]["optimizer"]  # even if it is another method's default
    return experiment.old.restored(changed, {})
