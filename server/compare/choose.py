"""Selects hyperparameters by a validation metric, so that the test set has no influence on the choice."""

from __future__ import annotations

import re
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf, isclose
from pathlib import Path
from statistics import fmean

from fedgen.errors import SettingError, suggest
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.files.keys import get, put
from fedgen.server.compare.differences import UNSET, is_within, key_of
from fedgen.server.compare.labels import LABEL, heads_of, labels_of, named_value, names_in
from fedgen.server.compare.runs import Run, heads_in, labels_in, with_names, with_settings
from fedgen.server.selection import complaint, deciding
from fedgen.server.store.stored_run import TO_HONEST, Index
from fedgen.server.words import finite, format_count, join_words, states_of

MAX_SENTENCES = 12

MAX_LISTED = 6
"""The maximum number of combinations of several settings that a sentence lists."""

MAX_NAMED = 4
"""The maximum number of conditions that a caption names."""

TIED, AT_END = "The best candidates tie", "A chosen value is at an end of its grid"

Scores = Mapping[int, float]
"""The validation metric of each seed, negated if necessary so that higher is better."""


@dataclass(frozen=True)
class RunSelection:
    """The result of selecting the settings `over` by the metric `on`.

    `runs` are the selected ones, and include those for which nothing could be selected. `tried` are all runs, `others`
    those that were not selected, and `sentences` describe the selection. `weaknesses` sum up its ties, and its values
    at an end of their grid.
    """

    runs: tuple[Run, ...]
    tried: tuple[Run, ...]
    others: tuple[Run, ...]
    on: str
    over: tuple[str, ...]
    sentences: tuple[str, ...]
    weaknesses: tuple[str, ...] = ()


@dataclass(frozen=True)
class TunedSetting:
    """Runs that differ only in their seed, with a description of their settings (`words`) and their score by seed."""

    words: str
    runs: Sequence[Run]
    scores: Scores

    def mean(self, seeds: Collection[int]) -> float:
        return sum(self.scores[seed] for seed in seeds) / len(seeds)


def choice_of(runs: Sequence[Run], on: str, over: Collection[str]) -> RunSelection:
    """Select the best values of `over` by the mean of `on`, for every combination of the other settings.

    Means are over the seeds that all candidates have, and a value that is not finite is the worst.
    """
    if problem := complaint(on):
        raise SettingError(f"select: {problem}")
    known = dict.fromkeys(name for run in runs for name in run.directions)
    if on not in known:
        raise SettingError(
            f"select: {on} is not a metric by which these runs can be selected; {suggest(on, list(known))}"
        )
    lower = next(run.directions[on] for run in runs if on in run.directions)
    columns = _describe_tuned(runs, over)
    words = [", ".join(each) for each in zip(*columns.values(), strict=True)]
    groups: dict[Hashable, dict[Hashable, tuple[str, list[Run]]]] = {}
    for run, setting in zip(runs, words, strict=True):
        split = [_split_setting(key, value, over) for key, value in run.settings.items()]
        compared, tuned = (tuple(map(key_of, part)) for part in zip(*split, strict=True)) if split else ((), ())
        _, runs_of_setting = groups.setdefault(compared, {}).setdefault(tuned, (setting, []))
        runs_of_setting.append(run)
    metric = in_words(on)
    names = ", ".join(columns)
    is_personalised = any(deciding(on, run.metrics) != on for run in runs)
    scored = " of each client's own model, if it has one" if is_personalised else ""
    sentences = [f"{_capitalise(_describe_search(columns, words))} by {metric}{scored}, the mean over the seeds."]
    implied = _implied_by_label(runs, over)
    weak: dict[str, list[str]] = {}
    chosen: list[Run] = []
    undecided = set[Path]()
    fewer_candidates = []  # these remarks come last, as baselines at fixed settings make many of them
    for group in groups.values():
        candidates = [TunedSetting(setting, tried, _scores(tried, on, lower)) for setting, tried in group.values()]
        best, remarks = _best(candidates, metric)
        where = _condition_prefix(best[0].runs[0], [*over, *implied])
        ties, ends = _tie_remarks(candidates, best, metric), _boundary_remarks(candidates, best, over)
        for clause, found in ((TIED, ties), (AT_END, ends)):
            remarks += found
            if found:
                weak.setdefault(clause, []).append(where.removesuffix(": "))
        chosen += [run for candidate in best for run in candidate.runs]
        undecided |= {run.folder for candidate in best for run in candidate.runs if not candidate.scores}
        sentences += [f"{where}{remark}" if where else _capitalise(remark) for remark in remarks]
        if len(candidates) < len({*words}) and not _is_large_search(columns, words):
            tried_values = join_words(candidate.words.removeprefix(f"{names} ") for candidate in candidates)
            fewer_candidates.append(f"{where}only {tried_values} {'was' if len(candidates) == 1 else 'were'} tried.")
    sentences += fewer_candidates
    weaknesses = [f"{clause}{_name_conditions(conditions, len(groups))}." for clause, conditions in weak.items()]
    if len(sentences) > MAX_SENTENCES:
        omitted = format_count(len(sentences) - MAX_SENTENCES, "more remark")
        sentences = [*sentences[:MAX_SENTENCES], f"... and {omitted} on what could not be compared.", *weaknesses]
    chosen_ids = {id(run) for run in chosen}
    others = tuple(run for run in runs if id(run) not in chosen_ids)
    labelled = _label_chosen(runs, chosen, over, undecided)
    return RunSelection(labelled, tuple(runs), others, on, tuple(over), tuple(sentences), tuple(weaknesses))


def _is_large_search(columns: Mapping[str, Sequence[str]], words: Sequence[str]) -> bool:
    return len(columns) > 1 and len({*words}) > MAX_LISTED


def _describe_search(columns: Mapping[str, Sequence[str]], words: Sequence[str]) -> str:
    """List the candidates, or the values of each setting if there are many combinations."""

    def listed(head: str, texts: Sequence[str]) -> str:
        values = [value.removeprefix(f"{head} ") for value in dict.fromkeys(texts)]
        return ("; " if any(", " in value for value in values) else ", ").join(values)

    if _is_large_search(columns, words):
        return f"{join_words(f'{head} ({listed(head, texts)})' for head, texts in columns.items())} chosen"
    return f"{', '.join(columns)} chosen from {listed(', '.join(columns), words)}"


def _implied_by_label(runs: Sequence[Run], over: Collection[str]) -> list[str]:
    """Return the compared settings that the runs' labels determine, so that a sentence need not name them."""
    labels = [run.settings.get(LABEL) for run in runs]
    if not all(isinstance(label, str) and label for label in labels):
        return []

    def values(key: str) -> list[Hashable]:
        return [key_of(_split_setting(key, run.settings[key], over)[0]) for run in runs]

    return [
        key
        for key in runs[0].settings
        if key != LABEL and len({*zip(labels, values(key), strict=True)}) == len({*labels})
    ]


def _name_conditions(conditions: Sequence[str], count: int) -> str:
    """Name some of `count` conditions at the end of a sentence."""
    if len(conditions) == count:
        return " in every case" if count > 1 else ""
    return (
        f" for {'; '.join(conditions)}" if len(conditions) <= MAX_NAMED else f" in {len(conditions)} of {count} cases"
    )


def _capitalise(words: str) -> str:
    """Capitalise the first word of a sentence, unless it is a symbol such as f or ε."""
    return words[:1].upper() + words[1:] if re.match(r"[^\W\d_]{2}", words) else words


def _label_chosen(
    runs: Sequence[Run], chosen: Sequence[Run], over: Collection[str], undecided: set[Path]
) -> tuple[Run, ...]:
    """Label the selected runs with what differs and what was selected, using the labels from all runs."""
    keys = [key for key in runs[0].settings if any(is_within(key, one) for one in over)] if runs else []
    keys += [one for one in over if not any(is_within(key, one) for key in keys)]
    words = {(key, key_of(value)): run.labels[key] for run in runs for key, value in run.settings.items()}
    configs = {(run.folder, get(run.config, LABEL)): run.config for run in chosen}
    shown = []
    for run in with_settings([_with_unset(run, over) if run.folder in undecided else run for run in chosen], keys):
        labels = {key: words.get((key, key_of(run.settings[key])), label) for key, label in run.labels.items()}
        shown.append(replace(run, config=configs[run.folder, get(run.config, LABEL)], labels=labels))
    return tuple(with_names(shown))


def _with_unset(run: Run, over: Collection[str]) -> Run:
    """Return the run with the settings `over` marked as unset."""
    config = run.config
    for path in over:
        config = put(config, path, UNSET)
    return replace(run, config=config)


def _scores(runs: Sequence[Run], on: str, lower: bool) -> Scores:
    """Return the mean of the metric `on` for each seed. A value that is not finite counts as -inf."""
    by_seed: dict[int, list[float]] = {}
    for run in runs:
        known = {*run.metrics, *run.broken}
        # Without personalised models, the clients' validation samples are scored together.
        pooled = str(MetricName.of(on).over("mean")) if MetricName.of(on).of_clients and on not in known else on
        if run.is_usable and (name := deciding(pooled, known)) in known:
            value = run.metrics.get(name)
            by_seed.setdefault(run.seed, []).append(-inf if value is None else -value if lower else value)
    return {seed: sum(values) / len(values) for seed, values in by_seed.items()}


def _best(candidates: Sequence[TunedSetting], metric: str) -> tuple[Sequence[TunedSetting], list[str]]:
    """Return the best candidate, or all if no run has the metric, and remarks on what could not be compared."""
    comparable = [option for option in candidates if option.scores]
    if not comparable:
        return candidates, [f"nothing was chosen, as no run has a {metric}."]
    while not (common := set[int].intersection(*(set(option.scores) for option in comparable))):
        comparable.remove(min(reversed(comparable), key=lambda option: len(option.scores)))
    best = max(comparable, key=lambda option: option.mean(sorted(common)))
    remarks = [
        f"{option.words} was left out, {_why_left_out(option, metric)}."
        for option in candidates
        if not any(option is other for other in comparable)
    ]
    all_seeds = {run.seed for option in comparable for run in option.runs}
    if all_seeds != common:
        gaps = [
            f"{option.words} lacks {_format_seeds(all_seeds - set(option.scores))}"
            for option in comparable
            if all_seeds - set(option.scores)
        ]
        remarks.append(f"compared by {_format_seeds(common)} alone, as {'; '.join(gaps)}.")
    remarks += [
        f"{option.words} counts as the worst: {metric} is not finite."
        for option in comparable
        if -inf in option.scores.values()
    ]
    return [best], remarks


def _tie_remarks(candidates: Sequence[TunedSetting], best: Sequence[TunedSetting], metric: str) -> list[str]:
    """Remark if other candidates have the score of the best one, so that their order has decided."""

    def ties(other: TunedSetting) -> bool:
        seeds = best[0].scores.keys() & other.scores.keys()
        return bool(seeds) and isclose(other.mean(seeds), best[0].mean(seeds), rel_tol=1e-12)

    tied = [candidate.words for candidate in candidates if ties(candidate)]
    if len(tied) < 2:
        return []
    return [f"{join_words(tied)} tie in {metric}, so the choice of {best[0].words} is arbitrary."]


def _boundary_remarks(
    candidates: Sequence[TunedSetting], best: Sequence[TunedSetting], over: Collection[str]
) -> list[str]:
    """Remark if a best number is the largest or, unless it is 0, the smallest one tried."""
    remarks = []
    heads = _heads([run for candidate in candidates for run in candidate.runs], over)
    for key in over if len(best) == 1 else ():
        value = finite(get(best[0].runs[0].config, key))
        numbers = {finite(get(candidate.runs[0].config, key)) for candidate in candidates}
        tried = sorted(number for number in numbers if number is not None)
        if value and len(tried) > 1 and (side := {tried[0]: "smallest", tried[-1]: "largest"}.get(value)):
            words = best[0].words if len(over) == 1 else named_value(heads.get(key, key), f"{value:g}")
            where = f"the {side} that was tried; a better one may lie beyond"
            remarks.append(f"{words} is {where if len(tried) > 2 else 'at an end of its grid of only two values'}.")
    return remarks


def _why_left_out(candidate: TunedSetting, metric: str) -> str:
    """Explain why a candidate was left out of the selection."""
    if candidate.scores:
        return f"as it has {_format_seeds(set(candidate.scores))} alone, which others lack"
    return f"as none of its runs has a {metric} ({states_of(run.state for run in candidate.runs)})"


def _format_seeds(seeds: Collection[int]) -> str:
    return f"{'seed' if len(seeds) == 1 else 'seeds'} {join_words(map(str, sorted(seeds)))}"


def _condition_prefix(run: Run, over: Collection[str]) -> str:
    """Return a sentence prefix with the run's settings other than `over`, or "" if it has none."""
    heads = heads_in([run])
    kept = {key: value for key, value in run.names.items() if not any(is_within(key, name) for name in over)}
    words = ", ".join(named_value(heads[key], name) for key, name in kept.items())
    return f"{words}: " if words else ""


def _heads(runs: Sequence[Run], over: Collection[str]) -> dict[str, str]:
    return heads_of(over, [run.config for run in runs], labels_in(runs))


def _describe_tuned(runs: Sequence[Run], over: Collection[str]) -> dict[str, list[str]]:
    """Return {heading: each run's value} of the settings `over`, such as "learning rate 0.1"."""
    columns = {}
    configs = [run.config for run in runs]
    for key, head in _heads(runs, over).items():
        if inner := [name for name in (runs[0].names if runs else ()) if is_within(name, key)]:
            names = [", ".join(run.names[name] for name in inner) for run in runs]
        else:
            names = names_in(key, labels_of([get(config, key) for config in configs]), configs, labels_in(runs))
        columns[head] = [named_value(head, name) for name in names]
    return columns


def _split_setting(key: str, value: object, over: Collection[str]) -> tuple[object, object]:
    """Split a setting into (compared value, tuned value). Only a component's parameters can be divided between both."""
    if any(is_within(key, name) for name in over):
        return None, value
    inner = {name.removeprefix(f"{key}.") for name in over if name.startswith(f"{key}.")}
    if not inner or not isinstance(value, Mapping):
        return value, None
    return (
        {name: item for name, item in value.items() if name not in inner},
        {name: item for name, item in value.items() if name in inner},
    )


ROUNDS = "federation.rounds"


def choice_in(index: Index, runs: Sequence[Run]) -> RunSelection:
    """Return the runs that a study has selected, with all of their rounds."""
    assert index.select is not None
    selection_rounds = index.base.get(ROUNDS)
    varies = any(ROUNDS in point for point in index.runs.values())
    if varies or not isinstance(selection_rounds, int) or all(rounds_of(run) <= selection_rounds for run in runs):
        return _choice_by_label(index, runs)
    choice = _choice_by_label(index, with_settings([_truncated(run, selection_rounds) for run in runs]))
    final = index.select.get("rounds")
    if final is None:
        return choice
    by_folder = {run.folder: run for run in runs}
    others = {run.folder for run in choice.others}
    summary, *remarks = choice.sentences
    return replace(
        choice,
        runs=tuple(_with_final_result(run, _truncated(by_folder[run.folder], final), final) for run in choice.runs),
        tried=tuple(runs),
        others=tuple(run for run in runs if run.folder in others),
        sentences=(f"{summary.removesuffix('.')}, after {selection_rounds} of {final} rounds.", *remarks),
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
    choice = choice_of(with_settings([*runs, *copies]) if copies else runs, on, over)
    return replace(choice, tried=without_copies(choice.tried), others=without_copies(choice.others))


def rounds_of(run: Run) -> int:
    rounds = get(run.config, ROUNDS)
    return rounds if isinstance(rounds, int) else 0


def _truncated(run: Run, rounds: int) -> Run:
    """Return the run as it was after this number of rounds."""
    if rounds_of(run) <= rounds:
        return run
    points = {name: [(at, value) for at, value in each if at < rounds] for name, each in run.points.items()}
    last = {name: each[-1][1] for name, each in points.items() if each}
    means = {name: fmean(value for _, value in points[name]) for name in TO_HONEST if name in last}
    return replace(
        _with_rounds(run, rounds),
        state=run.state if run.is_usable else "completed",  # it must have completed these rounds to be continued
        message="",
        metrics=last | means,
        points=points,
        broken=frozenset(),
    )


def _with_rounds(run: Run, rounds: int) -> Run:
    return replace(run, config=put(run.config, ROUNDS, rounds))


def _with_final_result(chosen: Run, whole: Run, final: int) -> Run:
    """Give a selected run the result of all its rounds. One that was not continued counts as stopped."""
    reached_final = rounds_of(whole) == final
    return replace(
        _with_rounds(chosen, final),
        state=whole.state if reached_final or not whole.is_usable else "stopped",
        message=whole.message if reached_final else f"it was not continued to {final} rounds",
        metrics=whole.metrics,
        points=whole.points,
        broken=whole.broken,
    )
