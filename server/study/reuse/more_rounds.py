"""Decides whether a run may be continued for more rounds, which must give the same result as a run of the full length.

If it may not, a new run of the full length stands beside the short one. That would spend the privacy of a private run
again, so such a study is refused.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from fedgen.basics.notes import Topic, WarningNote
from fedgen.custom.analysis.bytecode import walk_code
from fedgen.custom.analysis.reachable_code import find_reach
from fedgen.errors import SettingError
from fedgen.federation.defaults.byzantine_bound import EXAMINED_ROUNDS
from fedgen.network.topology.round_graphs import MAX_SAMPLED_GRAPHS, network_of
from fedgen.server.formatting import format_count
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.run.resuming.code_changes import CustomCode, import_all
from fedgen.server.run.resuming.stretched_schedules import describe_stretched_schedule
from fedgen.server.store import file_names
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.study.planning.plan import PlannedRun
from fedgen.server.study.reuse.earlier_runs import RERUN_CHANGED, USE_ANOTHER_FOLDER, read_rounds, with_rounds
from fedgen.settings.experiment import Experiment
from fedgen.settings.predicates import derives_f


def restart_if_needed(folder: Path, runs: Sequence[PlannedRun]) -> tuple[list[PlannedRun], list[str]]:
    """Give a new folder to each run that cannot continue its shorter stored run. Also return notes that say so."""
    counts = Counter[str]()
    result = []
    for run in runs:
        stored_rounds = read_rounds(folder, run)
        if reason := _why_not_continued(run.experiment, stored_rounds):
            _check_not_private(run.experiment, reason, remedy=f"keep federation.rounds = {stored_rounds}")
            counts[reason] += 1
        result.append(_under_own_name(run) if reason else run)
    notes = [
        f"{format_count(count, 'run')} cannot be continued for more rounds, as {reason}; starting again from round 0, "
        "and keeping the shorter runs"
        for reason, count in counts.items()
    ]
    return result, notes


def plan_final_runs(folder: Path, runs: Sequence[PlannedRun], rounds: int) -> tuple[dict[str, PlannedRun], list[str]]:
    """Return {candidate: a new run of `select.rounds`} for those that cannot be continued, and notes that say so."""
    final_runs = {}
    reasons = {}
    for run in runs:
        longer = with_rounds(run, rounds)
        if reason := _why_not_continued(longer.experiment, run.experiment.federation.rounds):
            final_runs[run.name] = _under_own_name(longer)
            reasons[run.name] = reason
    if any(
        read_rounds(folder, run) == rounds and _has_epsilon(run.experiment) for run in runs if run.name in final_runs
    ):
        return {}, []  # an earlier version has continued them, of which `stretched_run_warnings` warns
    for name, reason in reasons.items():
        _check_not_private(final_runs[name].experiment, reason, remedy="leave sweep.select.rounds out")
    have_begun = any(read_rounds(folder, run) for run in final_runs.values())
    notes = [f"selected runs start again from round 0, as {reason}" for reason in dict.fromkeys(reasons.values())]
    return final_runs, [] if have_begun else notes


def find_overlong_runs(
    folder: Path, runs: Sequence[PlannedRun], final_rounds: int | None, rerun_changed: bool
) -> dict[str, str]:
    """Return {run: reason} of the stored runs with more rounds than planned, which `rerun_changed` repeats.

    A selection needs a run's metrics after the planned rounds, and after `final_rounds`. Without the option, a run
    that was not evaluated there raises SettingError.
    """
    reasons = {}
    for run in runs:
        planned_rounds, stored_rounds = run.experiment.federation.rounds, read_rounds(folder, run) or 0
        if stored_rounds <= planned_rounds:
            continue
        stored = StoredRun(folder / file_names.RUNS / run.name)
        needed = [rounds for rounds in (planned_rounds, final_rounds) if rounds < stored_rounds] if final_rounds else []
        if missing := [rounds for rounds in needed if not _has_metrics_after(stored, rounds)]:
            reasons[run.name] = f"it was continued to {stored_rounds} rounds, without an evaluation after {missing[0]}"
        elif rerun_changed and stored_rounds > (final_rounds or 0):
            reasons[run.name] = f"federation.rounds was {stored_rounds}"
    if reasons and not rerun_changed:
        name, reason = next(iter(reasons.items()))
        raise SettingError(
            f"sweep.select cannot use {format_count(len(reasons), 'run')} in {folder}, such as {name}: {reason}; "
            f"{RERUN_CHANGED}, or {USE_ANOTHER_FOLDER}"
        )
    return reasons


def _has_metrics_after(stored: StoredRun, rounds: int) -> bool:
    later_records = [record for record in stored.records if record.round + 1 >= rounds]
    return later_records[0].evaluated if later_records else stored.has_finished  # it has stopped early


def stretched_run_warnings(folder: Path, runs: Sequence[PlannedRun]) -> list[WarningNote]:
    """Warn of stored runs that `resume` or an earlier version has continued, although that gives another result."""
    counts = Counter[str]()
    for run in runs:
        first_rounds, rounds = read_rounds(folder, run, file_names.EXPERIMENT), read_rounds(folder, run)
        if first_rounds and rounds and first_rounds < rounds:
            counts[_why_not_continued(with_rounds(run, rounds).experiment, first_rounds)] += 1
    return [
        Topic.STUDY.warning(
            f"{count} of the {len(runs)} runs were continued for more rounds, and differ from runs of that length, as "
            f"{reason}; to repeat them, {USE_ANOTHER_FOLDER}"
        )
        for reason, count in counts.items()
        if reason
    ]


def _under_own_name(run: PlannedRun) -> PlannedRun:
    prefix, hyphen, _ = run.name.rpartition("-")
    return replace(run, name=f"{prefix}{hyphen}{run.id}")


def _check_not_private(experiment: Experiment, reason: str, remedy: str) -> None:
    if _has_epsilon(experiment):
        raise SettingError(
            f"these runs cannot be continued for more rounds, as {reason}, and a second run would spend their privacy "
            f"again; {remedy}, or {USE_ANOTHER_FOLDER} and count the epsilons of both studies"
        )


def _has_epsilon(experiment: Experiment) -> bool:
    privacy, training = experiment.privacy, experiment.training
    has_own_noise = any(part.params.get("epsilon") for part in (training.method, *training.wrappers))
    return has_own_noise or privacy.epsilon is not None or privacy.release.name != "none"


def _why_not_continued(experiment: Experiment, earlier_rounds: int | None) -> str:
    """Return why the experiment's first rounds differ from a run of `earlier_rounds`, or "" if they do not."""
    if earlier_rounds is None or earlier_rounds >= experiment.federation.rounds:
        return ""
    return next(_dependencies_on_length(experiment, earlier_rounds), "")


def _dependencies_on_length(experiment: Experiment, earlier_rounds: int) -> Iterator[str]:
    if not loop_of(experiment).resumable:
        yield "a Flower app cannot be resumed"
    if experiment.privacy.epsilon is not None:
        yield "the noise of privacy.epsilon is calibrated to the number of rounds"
    if reason := describe_stretched_schedule(experiment, earlier_rounds):
        yield reason
    training = experiment.training
    measures_lr = training.optimizer.params.get("lr") == "auto" and training.method.params.get("measure_lr")
    if measures_lr and not experiment.cross_silo:
        yield "SPSA's measured learning rate depends on the number of rounds"
    if experiment.aggregation.unlearning_samples:
        yield "aggregation.unlearning_samples acts in the last round"
    if experiment.federation.mode == "gossip" and experiment.relays_messages:
        yield "flooding delivers all remaining messages in the last round"
    if experiment.merges_models and _derives_settings_from_later_rounds(experiment, earlier_rounds):
        yield "its automatic settings follow from more rounds than the shorter run had"
    for function in find_reach(import_all(CustomCode.of(experiment).components).values()).functions:
        if any({"rounds", "planned_rounds"} & {*code.co_names} for code in walk_code(function.__code__)):
            yield f"{function.__qualname__} may read the number of rounds"


def _derives_settings_from_later_rounds(experiment: Experiment, earlier_rounds: int) -> bool:
    """Return whether gossip's f or consensus step is derived from graphs and attackers that a short run lacks."""
    byzantine = experiment.byzantine
    has_derived_f = experiment.aggregation.has_default_f and derives_f(experiment.model_dump())
    if has_derived_f and earlier_rounds <= byzantine.start + byzantine.every * (EXAMINED_ROUNDS - 1):
        return byzantine.redraw or not network_of(experiment).static
    has_derived_step = experiment.compresses and experiment.gossip.consensus_step == "auto"
    has_custom_graphs = ":" in experiment.gossip.topology.name and not network_of(experiment).static
    return has_derived_step and has_custom_graphs and earlier_rounds < MAX_SAMPLED_GRAPHS
