"""Selects hyperparameters by a validation metric, so that the test set has no influence on the choice.

With `over` = ["training.optimizer.lr"] and `on` = "validation_accuracy", each method of a study keeps only the runs of
its best rate. With `select.rounds`, all candidates are compared after the study's rounds, and the winners continue.
With `select.at`, they are compared by their *trials*, the runs at these values, and only the winners have other runs.
"""

from bisect import bisect_left
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import isnan
from statistics import fmean

from fedgen.errors import SettingError, suggest
from fedgen.files.keys import get, put
from fedgen.server.compare.differences import UNSET, as_hashable, is_within
from fedgen.server.compare.grouping import ranks_by_appearance
from fedgen.server.compare.labels import LABEL
from fedgen.server.compare.runs import Run, with_names, with_settings
from fedgen.server.compare.selection.candidates import Comparison, compare_candidates, compare_trials
from fedgen.server.compare.selection.choice_text import ChoiceText
from fedgen.server.early_stopping import why_metric_cannot_select
from fedgen.server.store.stored_run import TO_HONEST, Index, Role

ROUNDS = "federation.rounds"


@dataclass(frozen=True)
class RunSelection:
    """The result of selecting the settings `over` by the metric `on`.

    `runs` are the selected ones, and include those for which nothing could be selected. `tried` are all runs, `others`
    those that were not selected, and `sentences` describe the selection. `weaknesses` sum up its ties, and its values
    at an end of their grid. `winners` has the numbers of the candidates of `select.at` that were selected.
    """

    runs: tuple[Run, ...]
    tried: tuple[Run, ...]
    others: tuple[Run, ...]
    on: str
    over: tuple[str, ...]
    sentences: tuple[str, ...]
    weaknesses: tuple[str, ...] = ()
    winners: frozenset[int | None] = frozenset()


def choice_of(runs: Sequence[Run], on: str, over: Collection[str], study: Index | None = None) -> RunSelection:
    """Select the best values of `over` by the mean of `on`, for every combination of the other settings.

    Means are over the seeds that all candidates have, and a value that is not finite is the worst. If the runs are
    those of a `study` with `select.at`, their roles say which compete.
    """
    if problem := why_metric_cannot_select(on):
        raise SettingError(f"select: {problem}")
    check_reported(on, {name for run in runs for name in run.directions})
    if study and study.select and study.roles:
        at = study.select["at"]
        positions = ranks_by_appearance(study.roles)  # tables follow the sweep, whichever runs were trials
        in_order = sorted(runs, key=lambda run: positions.get(run.folder.name, 0))
        comparisons = compare_trials([(run, role) for run in in_order for role in _roles_of(run, study)], on)
    else:
        at, comparisons = {}, compare_candidates(runs, on, over)
    chosen_ids = {id(run) for comparison in comparisons for run in comparison.chosen_runs}
    text = ChoiceText(runs, on, over, comparisons, at)
    return RunSelection(
        runs=_label_chosen(runs, comparisons, over),
        tried=tuple(runs),
        others=tuple(run for run in runs if id(run) not in chosen_ids),
        on=on,
        over=tuple(over),
        sentences=tuple(text.sentences()),
        weaknesses=tuple(text.weaknesses()),
        winners=frozenset(comparison.winner.number for comparison in comparisons if comparison.winner),
    )


def check_reported(on: str, known: Collection[str]) -> None:
    """Raise SettingError unless `on` is among the `known` metrics, which are those that declare their direction."""
    if on in known:
        return
    usable = [name for name in known if not why_metric_cannot_select(name)]
    remedy = suggest(on, usable) if usable else "data.validation must give them validation samples"
    remedy += " (model.metrics adds metrics, and a custom one must declare lower_is_better)"
    raise SettingError(f"select: {on} is not a metric by which these runs can be selected; {remedy}")


def _roles_of(run: Run, study: Index) -> list[Role]:
    """Return the roles that a run has under its present label."""
    label = get(run.config, LABEL)
    other_label = label if label in study.other_labels.get(run.folder.name, ()) else None
    roles = (role for folder in (run.folder, *run.repeats) for role in study.roles.get(folder.name, ()))
    return [role for role in roles if role.other_label == other_label]


def _label_chosen(runs: Sequence[Run], comparisons: Sequence[Comparison], over: Collection[str]) -> tuple[Run, ...]:
    """Label the selected runs with what differs and what was selected, using the labels from all runs."""
    tuned_keys = [key for key in runs[0].settings if is_within(key, *over)]
    tuned_keys += [setting for setting in over if not any(is_within(key, setting) for key in tuned_keys)]
    label_of_value = {(key, as_hashable(value)): run.labels[key] for run in runs for key, value in run.settings.items()}
    chosen = {id(run): run for comparison in comparisons for run in comparison.chosen_runs}.values()
    without_winner = [comparison for comparison in comparisons if comparison.winner is None]
    undecided = {run.folder for comparison in without_winner for run in comparison.chosen_runs}
    original_configs = {(run.folder, get(run.config, LABEL)): run.config for run in chosen}
    # Where nothing was chosen, all candidates share one row. They get their own settings back below.
    marked = [_with_unset(run, over) if run.folder in undecided else run for run in chosen]
    labelled = []
    for run in with_settings(marked, tuned_keys):
        labels = dict(run.labels)
        for key, value in run.settings.items():
            labels[key] = label_of_value.get((key, as_hashable(value)), labels[key])
        labelled.append(replace(run, config=original_configs[run.folder, get(run.config, LABEL)], labels=labels))
    return tuple(with_names(labelled))


def _with_unset(run: Run, over: Collection[str]) -> Run:
    """Return the run with the settings `over` marked as unset."""
    config = run.config
    for path in over:
        config = put(config, path, UNSET)
    return replace(run, config=config)


def select_on_validation(index: Index, runs: Sequence[Run]) -> RunSelection | None:
    """Return the runs that a study has selected, with all their rounds; None without `select`, or too early."""
    can_be_ranked = any(run.directions for run in runs)  # a run records which metrics are better when lower
    if index.select is None or not can_be_ranked:
        return None
    selection_rounds = index.base.get(ROUNDS)
    has_fixed_rounds = not any(ROUNDS in point for point in index.runs.values())
    if not (has_fixed_rounds and isinstance(selection_rounds, int)):
        return _choice_by_label(index, runs)
    if all(_planned_rounds(run) <= selection_rounds for run in runs):  # no winner has been continued
        return _choice_by_label(index, runs)
    candidates = [run for run in runs if run.folder.name not in index.final_runs.values()]
    choice = _choice_by_label(index, with_settings([_truncated(run, selection_rounds) for run in candidates]))
    final_rounds = index.select.get("rounds")
    if final_rounds is None:
        return choice
    by_folder = {run.folder: run for run in runs}
    winners = []
    for chosen in choice.runs:
        # A run that could not be continued has a longer one beside it.
        longer_folder = chosen.folder.with_name(index.final_runs.get(chosen.folder.name, chosen.folder.name))
        whole = by_folder.get(longer_folder, by_folder[chosen.folder])
        winners.append(_with_final_result(chosen, _truncated(whole, final_rounds), final_rounds))
    others = {run.folder for run in choice.others} | (by_folder.keys() - {run.folder for run in winners})
    summary, *remarks = choice.sentences
    return replace(
        choice,
        runs=tuple(winners),
        tried=tuple(runs),
        others=tuple(run for run in runs if run.folder in others),
        sentences=(f"{summary.removesuffix('.')}, after {selection_rounds} of {final_rounds} rounds.", *remarks),
    )


def _choice_by_label(index: Index, runs: Sequence[Run]) -> RunSelection:
    """Select among the runs of a study. A run with several labels competes under each, but counts as tried once."""
    assert index.select is not None
    on, over = str(index.select["on"]), list(index.select["over"])

    def other_labels(run: Run) -> tuple[str, ...]:
        return index.other_labels.get(run.folder.name, ())

    def without_copies(runs: Sequence[Run]) -> tuple[Run, ...]:
        return tuple(run for run in runs if get(run.config, LABEL) not in other_labels(run))

    copies = [replace(run, config=put(run.config, LABEL, label)) for run in runs for label in other_labels(run)]
    choice = choice_of(with_settings([*runs, *copies]) if copies else runs, on, over, index)
    return replace(choice, tried=without_copies(choice.tried), others=without_copies(choice.others))


def _planned_rounds(run: Run) -> int:
    rounds = get(run.config, ROUNDS)
    return rounds if isinstance(rounds, int) else 0


def _truncated(run: Run, rounds: int) -> Run:
    """Return the run as it was after this number of rounds."""
    if _planned_rounds(run) <= rounds:
        return run
    points = {name: [(at, value) for at, value in curve if at < rounds] for name, curve in run.points.items()}
    last = {name: curve[-1][1] for name, curve in points.items() if curve}
    kept = bisect_left(run.logged_rounds, rounds)
    means = {name: fmean(value for _, value in points[name]) for name in TO_HONEST if name in last}
    return replace(
        run,
        config=put(run.config, ROUNDS, rounds),
        state=run.state if run.is_usable else "completed",  # it must have completed these rounds to be continued
        message="",
        metrics=last | means,
        points=points,
        logged={name: values[:kept] for name, values in run.logged.items() if not all(map(isnan, values[:kept]))},
        logged_rounds=run.logged_rounds[:kept],
        evaluations=(*(at for at in run.evaluations if at < rounds - 1), rounds - 1),
        broken=frozenset(),
    )


def _with_final_result(chosen: Run, whole: Run, final: int) -> Run:
    """Give a selected run the result of all its rounds. One that was not continued counts as stopped."""
    reached_final = _planned_rounds(whole) == final
    return replace(
        whole,
        config=put(chosen.config, ROUNDS, final),
        settings=chosen.settings,
        labels=chosen.labels,
        names=chosen.names,
        state=whole.state if reached_final or not whole.is_usable else "stopped",
        message=whole.message if reached_final else f"it was not continued to {final} rounds",
    )
