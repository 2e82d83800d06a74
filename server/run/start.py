"""Starts and resumes runs; the Python API of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from time import monotonic

from fedgen import registry
from fedgen.basics.debugging import debugging, is_debugging, stop_on_quit
from fedgen.basics.json_types import Json
from fedgen.custom.tracebacks import showing_user_frames
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.auto_rule import describe_auto
from fedgen.files.atomic import Unwritable, write_json, write_text
from fedgen.machine.cores import cores_used_by
from fedgen.machine.process import process_kept
from fedgen.old_names import with_old_names
from fedgen.server import experiment_file
from fedgen.server.pools.fork_server import keep_fork_server
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.project.snapshot import project_of_run
from fedgen.server.pools.spread import spread
from fedgen.server.report.topology import network_record
from fedgen.server.run import guard
from fedgen.server.run.adjustments import ADJUSTABLE, adjusted_settings, describe_adjustment, with_settings_of
from fedgen.server.run.backend import uses_cluster
from fedgen.server.run.changes import Present, compare_samples
from fedgen.server.run.debug import DEBUG_NOTE, for_debugging
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.given_objects import changes_in, use_objects
from fedgen.server.run.loops import check_federation, deployment_of
from fedgen.server.run.notebook import with_view
from fedgen.server.run.observers import Observers, build_observers
from fedgen.server.run.recorded import Recorded, code_record, describe, noting_unstable_variables, partition_record
from fedgen.server.run.result import Result as Result
from fedgen.server.run.result import RunFailed as RunFailed
from fedgen.server.run.result import RunStopped as RunStopped
from fedgen.server.run.runner import Runner
from fedgen.server.screen.view_base import show_progress
from fedgen.server.store import file_names, own_sources, run_folder
from fedgen.settings.conflicts import check_situation
from fedgen.settings.experiment import Experiment
from fedgen.tracking.observer import Observer


@with_old_names
@process_kept()
@cores_used_by(spread)
@guard.ending_at_once()
@stop_on_quit(KeyboardInterrupt)
@showing_user_frames()
def run(
    experiment: Experiment | str | Path,
    out: str | Path | None = None,
    *,
    text: str | None = None,
    observers: Sequence[Observer] = (),
    search_path: Sequence[str] = (),
    debug: bool = False,
) -> Result:
    """Run an experiment from its first round.

    Args:
        experiment: An `Experiment`, or the path of a TOML file.
        out: The run folder. Default: runs/NAME-TIME.
        text: The TOML source, if `experiment` was parsed from a file.
        observers: Callbacks, in addition to those that the experiment names.
        search_path: Folders from which custom components are imported.
        debug: Run in this process with the sequential engine and without trial batches, and raise the first exception
            unchanged. The hash may differ from that of a normal run.

    Returns:
        A `Result` with the end state, the metrics by round and the run folder.

    Raises:
        SettingError: The experiment, the data or the folder is invalid.
        RunFailed: The run could not continue.
        RunStopped: Ctrl-C or SIGTERM stopped the run. It is a `KeyboardInterrupt`.
    """
    began = monotonic()
    with debugging(debug):
        if not isinstance(experiment, Experiment):
            file = Path(experiment)
            registry.search_in(search_path)
            text = experiment_file.read_text(file)
            experiment = experiment_file.load_experiment(file)
        search_path = tuple(dict.fromkeys([*experiment.search_path, *search_path]))
        use_objects(experiment)
        keep_fork_server(experiment.objects)
        folder = run_folder.choose(out, experiment.experiment.name)
        registry.search_in(search_path)
        if is_debugging():
            experiment = for_debugging(experiment)
        with project_of_run(experiment, search_path, uses_cluster(experiment)) as notes:
            notes = [*notes, DEBUG_NOTE] if is_debugging() else notes
            return _run(experiment, folder, out is not None, text, observers, search_path, notes, began)


def _run(
    experiment: Experiment,
    folder: Path,
    is_named: bool,
    text: str | None,
    observers: Sequence[Observer],
    search_path: Sequence[str],
    notes: Sequence[str],
    began: float,
) -> Result:
    interrupt = Interrupt()
    observers = with_view(observers)
    watchers = build_observers(experiment, observers)
    asked, present = experiment, Present()
    present.hashes(experiment, folder)  # now, as a resume does: trial calls of custom code may change its variables
    with show_progress(observers):
        deployment = deployment_of(experiment, begins=True)
        experiment, make = deployment.begin(experiment, lambda asked, make: check_federation(asked, True, make))
        federation = check_federation(experiment, begins=True, make=make)
    folder = run_folder.make(folder, named=is_named)
    with run_folder.lock_folder(folder), guard.stop_on_signal(interrupt, watchers.interrupted):
        code = code_record(own_sources.sources(experiment), present.hashes(experiment, folder))
        environment = describe(folder, federation, tuple(search_path), code)
        if auto_rule := describe_auto(asked, federation.experiment):  # resolved.toml has only its result
            environment["auto_rule"] = auto_rule
        text = text if text is not None else experiment_file.dump(experiment)
        _begin(folder, federation, environment, text, deployment)
        runner = Runner(folder, federation, tuple(search_path), watchers, interrupt, began, deployment)
        for note in notes:
            runner.opening.add("note", note)
        with runner.tracebacks.storing(), noting_unstable_variables(folder, experiment, environment):
            return replace(runner.run(runner.recovery.initial_state()), objects=experiment.objects)


@with_old_names
@process_kept()
@cores_used_by(spread)
@guard.ending_at_once()
@stop_on_quit(KeyboardInterrupt)
@showing_user_frames()
def resume(
    folder: str | Path,
    *,
    experiment: Experiment | None = None,
    rounds: int | None = None,
    overrides: Mapping[str, object] | None = None,
    observers: Sequence[Observer] = (),
    accept_code: bool = False,
) -> Result:
    """Resume a run from its newest valid checkpoint, bit for bit as if it had never stopped.

    Args:
        folder: The run folder.
        experiment: The experiment with which the run began, if it has Python objects, which the folder does not store.
            It may differ in its rounds, and in what `overrides` may change.
        rounds: A new, larger number of rounds.
        overrides: New values for dotted keys of [runtime] and [tracking]. The device and the settings that save
            memory may also change, and the hash with them. Other changes that affect the result are refused.
        observers: Callbacks, in addition to those that the experiment names.
        accept_code: Resume although the user's modules, or variables that they read, have changed.

    Returns:
        A `Result` with the end state, the metrics by round and the run folder.

    Raises:
        SettingError: The folder is incomplete or holds another experiment.
        RunFailed: The run could not continue.
        RunStopped: Ctrl-C or SIGTERM stopped the run. It is a `KeyboardInterrupt`.
    """
    began = monotonic()
    interrupt = Interrupt()
    folder = Path(folder)
    recorded = Recorded.read(folder)
    registry.search_in(recorded.search_path)
    changes = {} if experiment is None else changes_in(experiment, recorded)
    changes |= {**(overrides or {}), **({} if rounds is None else {"federation.rounds": rounds})}
    experiment = recorded.experiment(changes)
    use_objects(experiment, resumed=folder)
    keep_fork_server(experiment.objects)
    check_situation(experiment, resumes=True)
    observers = with_view(observers)
    watchers = build_observers(experiment, observers)
    code, found = recorded.accept_code(experiment, accept_code)
    project = project_of_run(experiment, recorded.search_path, uses_cluster(experiment))
    with run_folder.lock_folder(folder), project as notes:
        with show_progress(observers):
            deployment = deployment_of(experiment)
            federation = check_federation(experiment, make=deployment.resume(folder, experiment))
        recorded.check(federation)
        runner = Runner(folder, federation, recorded.search_path, watchers, interrupt, began, deployment)
        run_state = runner.restore()
        for note in notes:
            runner.opening.add("note", note)
        if run_state.round > experiment.federation.rounds:
            raise SettingError(
                f"{folder / file_names.RESOLVED} plans {experiment.federation.rounds} rounds, but {run_state.round} "
                "have been run; restore the larger number"
            )
        if why := recorded.describe_stretching(federation, run_state.round):
            runner.opening.add("note", why)
        unknown = found | compare_samples(recorded.environment["data"], federation.dataset)
        if unknown.unknown and not accept_code:
            runner.opening.add("note", unknown.describe_unknown())
        if changed := sorted(found.changed):
            runner.opening.add("code_changed", f"{' and '.join(changed)} changed", files=changed)
            _write_main(folder, experiment)
        adjustment = None
        if not changes.keys().isdisjoint(ADJUSTABLE):
            experiment = with_settings_of(experiment, federation.experiment)
            others = {key: value for key, value in changes.items() if key not in ADJUSTABLE}
            if settings := adjusted_settings(recorded.experiment(others), experiment):
                runner.opening.add("note", describe_adjustment(settings))
                runner.recovery.given_up.clear()  # the blocks may have other clients now
                adjustment = {"round": run_state.round, "settings": settings}
        environment = recorded.upgrade(experiment, code, adjustment)
        if environment != recorded.environment:
            write_json(folder / file_names.ENVIRONMENT, environment)
        runner.opening.repair_file(file_names.PARTITION, partition_record(federation))
        if not (folder / file_names.PREPARATION).exists():  # earlier versions wrote none
            write_json(folder / file_names.PREPARATION, Preparation.of(federation.dataset).record())
        write_text(folder / file_names.RESOLVED, experiment_file.dump(experiment))
        with (
            guard.stop_on_signal(interrupt, watchers.interrupted),
            runner.tracebacks.storing(),
            noting_unstable_variables(folder, experiment, environment),
        ):
            return replace(runner.run(run_state), objects=experiment.objects)


@process_kept()
def conclude(folder: Path, reason: str, observers: Sequence[Observer]) -> Result:
    """Complete the folder of a run whose process was killed. Of the observers, only `end` is called."""
    began = monotonic()
    recorded = Recorded.read(folder)
    registry.search_in(recorded.search_path)
    with run_folder.lock_folder(folder):
        experiment = recorded.experiment({})
        deployment = deployment_of(experiment)
        federation = check_federation(experiment, make=deployment.resume(folder, experiment))
        recorded.check(federation)
        runner = Runner(folder, federation, recorded.search_path, Observers(observers), Interrupt(), began, deployment)
        return runner.conclude(reason)


def _begin(
    folder: Path, federation: Federation, environment: Mapping[str, Json], text: str, deployment: Deployment
) -> None:
    """Write the first files of a run folder, all or none, so that a folder on a full disk can be used again."""
    try:
        write_json(folder / file_names.ENVIRONMENT, environment)
        write_text(folder / file_names.EXPERIMENT, text)
        _write_main(folder, federation.experiment)
        write_json(folder / file_names.PARTITION, partition_record(federation))
        dataset = federation.dataset
        deployment.write_files(folder, federation)
        if dataset.schema is not None:
            overview = [[*column.cells] for column in dataset.overview]
            write_json(folder / file_names.COLUMNS, {**dataset.schema.record(dataset.scaling), "overview": overview})
        write_json(folder / file_names.PREPARATION, Preparation.of(dataset).record())
        if federation.experiment.federation.mode == "gossip":
            write_json(folder / file_names.NETWORK, network_record(federation.network))
        write_text(folder / file_names.RESOLVED, experiment_file.dump(federation.experiment))
    except Unwritable:
        for name in file_names.FIRST:
            (folder / name).unlink(missing_ok=True)
        raise


def _write_main(folder: Path, experiment: Experiment) -> None:
    """Keep the source of parts that a notebook or script defines, as no module has it."""
    if names := own_sources.named_in_main(experiment):
        write_text(folder / file_names.MAIN, own_sources.main_code(names))
