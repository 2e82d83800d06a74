"""Describes a selection of hyperparameters: what was tried, what could not be compared, and what is weak."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf

from fedgen.evaluation.metric_names import in_words
from fedgen.files.keys import get
from fedgen.server.compare.differences import SEED, is_within
from fedgen.server.compare.labels import (
    LABEL,
    column_headings,
    follows_labels,
    format_distinctly,
    named_value,
    names_in,
)
from fedgen.server.compare.runs import Run, heads_in, labels_in
from fedgen.server.compare.selection.candidates import Candidate, Comparison, split_setting
from fedgen.server.early_stopping import deciding
from fedgen.server.formatting import finite, format_count, join_words, states_of

MAX_SENTENCES = 12

MAX_LISTED = 6
"""The maximum number of combinations of several settings that a sentence lists."""

MAX_NAMED = 4
"""The maximum number of conditions that a caption names."""

TIED, AT_END = "The best candidates tie", "A chosen value is at an end of its grid"
FAILED = "A candidate with a failed seed was left out"
FEWER = "Fewer candidates were tried"


class ChoiceText:
    """Words the `comparisons` of `runs`, which select the settings `over` by the metric `on`, `at` some values.

    A condition is what the candidates of one comparison have in common, such as "rule median".
    """

    def __init__(
        self,
        runs: Sequence[Run],
        on: str,
        over: Collection[str],
        comparisons: Sequence[Comparison],
        at: Mapping[str, Sequence[object]],
    ) -> None:
        self._over, self._comparisons = over, comparisons
        self._metric = in_words(on)
        self._is_personalised = any(deciding(on, run.metrics) != on for run in runs)
        self._not_in_conditions = [*over, *_implied_by_label(runs, over)]
        self._place = _describe_place(at, runs)
        self._columns = _tuned_columns(runs, over)
        self._heading = ", ".join(self._columns)
        rows = zip(*self._columns.values(), strict=True)
        self._name_of_run = {id(run): ", ".join(row) for run, row in zip(runs, rows, strict=True)}
        self._combinations = len({*self._name_of_run.values()})
        self._is_large_search = len(self._columns) > 1 and self._combinations > MAX_LISTED

    def sentences(self) -> list[str]:
        """Return a summary and the remarks on each comparison. If there are too many, the weaknesses end the list."""
        sentences = [self._summary()]
        for comparison in self._comparisons:
            condition = self._condition(comparison)
            remarks = [*self._on_missing_scores(comparison), *self._on_ties(comparison), *self._on_ends(comparison)]
            sentences += [f"{condition}: {remark}" if condition else _capitalise(remark) for remark in remarks]
        # These come last, as baselines at fixed settings make many of them.
        sentences += [remark for comparison in self._comparisons for remark in self._on_fewer_candidates(comparison)]
        if len(sentences) <= MAX_SENTENCES:
            return sentences
        omitted = format_count(len(sentences) - MAX_SENTENCES, "more remark")
        return [*sentences[:MAX_SENTENCES], f"... and {omitted} on what could not be compared.", *self.weaknesses()]

    def weaknesses(self) -> list[str]:
        """Return one sentence each on all ties, failed or missing candidates, and values at an end of their grid."""
        conditions = defaultdict[str, list[str]](list)
        for comparison in self._comparisons:
            if self._on_ties(comparison):
                conditions[TIED].append(self._condition(comparison))
            if any(each.has_failed_seed for each in comparison.candidates if each not in comparison.compared):
                conditions[FAILED].append(self._condition(comparison))
            if self._on_ends(comparison):
                conditions[AT_END].append(self._condition(comparison))
            if self._on_fewer_candidates(comparison):
                conditions[FEWER].append(self._condition(comparison))
        return [f"{clause}{_name_conditions(names, len(self._comparisons))}." for clause, names in conditions.items()]

    def _name(self, candidate: Candidate) -> str:
        """Return the candidate's tuned settings, such as "learning rate 0.1"."""
        return self._name_of_run[id(candidate.runs[0])]

    def _condition(self, comparison: Comparison) -> str:
        run = comparison.chosen_runs[0]
        heads = heads_in([run])
        keys = [key for key in run.names if not is_within(key, *self._not_in_conditions)]
        if comparison.winner:  # with `select.at`, its runs differ
            keys = [key for key in keys if all(each.names[key] == run.names[key] for each in comparison.chosen_runs)]
        return ", ".join(named_value(heads[key], run.names[key]) for key in keys)

    def _summary(self) -> str:
        """List the candidates, or the values of each setting if there are many combinations."""
        if self._is_large_search:
            settings = [f"{head} ({_list_values(head, cells)})" for head, cells in self._columns.items()]
            search = f"{join_words(settings)} chosen"
        else:
            search = f"{self._heading} chosen from {_list_values(self._heading, self._name_of_run.values())}"
        models = " of each client's own model, if it has one" if self._is_personalised else ""
        return f"{_capitalise(search)} by {self._metric}{models}{self._place}."

    def _on_missing_scores(self, comparison: Comparison) -> list[str]:
        """Remark on candidates and seeds that were left out, and on scores that are not finite."""
        if comparison.winner is None:
            return [f"nothing was chosen, as no run has a {self._metric}."]
        compared = comparison.compared
        left_out = [candidate for candidate in comparison.candidates if candidate not in compared]
        remarks = [f"{self._name(candidate)} was left out, {self._why_left_out(candidate)}." for candidate in left_out]
        all_seeds = {run.seed for candidate in compared for run in candidate.runs}
        if all_seeds != comparison.seeds:
            lacking = {candidate: all_seeds - candidate.scores.keys() for candidate in compared}
            gaps = [f"{self._name(each)} lacks {_format_seeds(seeds)}" for each, seeds in lacking.items() if seeds]
            remarks.append(f"compared by {_format_seeds(comparison.seeds)} alone, as {'; '.join(gaps)}.")
        for candidate in compared:
            if -inf in candidate.scores.values():
                remarks.append(f"{self._name(candidate)} counts as the worst: {self._metric} is not finite.")
        return remarks

    def _why_left_out(self, candidate: Candidate) -> str:
        if candidate.scores and candidate.has_failed_seed:
            return f"as {_format_seeds([run.seed for run in candidate.runs if not run.is_usable])} failed"
        if candidate.scores:
            return f"as it has {_format_seeds(candidate.scores)} alone, which others lack"
        return f"as none of its runs has a {self._metric} ({states_of(run.state for run in candidate.runs)})"

    def _on_ties(self, comparison: Comparison) -> list[str]:
        """Remark if other candidates have the score of the winner, so that their order has decided."""
        if (winner := comparison.winner) is None:
            return []
        tied = [self._name(candidate) for candidate in comparison.compared if winner.ties_with(candidate)]
        if len(tied) < 2:
            return []
        return [f"{join_words(tied)} tie in {self._metric}, so the choice of {self._name(winner)} is arbitrary."]

    def _on_ends(self, comparison: Comparison) -> list[str]:
        """Remark if a chosen number is the largest or, unless it is 0, the smallest one tried."""
        if (winner := comparison.winner) is None:
            return []
        heads = _heads([run for candidate in comparison.candidates for run in candidate.runs], self._over)
        remarks = []
        for key in self._over:
            value = finite(get(winner.runs[0].config, key))
            numbers = {finite(get(candidate.runs[0].config, key)) for candidate in comparison.candidates}
            tried = sorted(number for number in numbers if number is not None)
            if not value or len(tried) < 2 or value not in (tried[0], tried[-1]):
                continue
            name = self._name(winner) if len(self._over) == 1 else named_value(heads.get(key, key), f"{value:g}")
            if len(tried) == 2:
                remarks.append(f"{name} is at an end of its grid of only two values.")
            else:
                end = "smallest" if value == tried[0] else "largest"
                remarks.append(f"{name} is the {end} that was tried; a better one may lie beyond.")
        return remarks

    def _on_fewer_candidates(self, comparison: Comparison) -> list[str]:
        """Remark if a condition has only some of the candidates that the summary lists."""
        candidates = comparison.candidates
        if len(candidates) >= self._combinations or self._is_large_search:
            return []
        values = join_words(self._name(candidate).removeprefix(f"{self._heading} ") for candidate in candidates)
        remark = f"only {values} {'was' if len(candidates) == 1 else 'were'} tried."
        return [f"{condition}: {remark}" if (condition := self._condition(comparison)) else remark]


def _describe_place(at: Mapping[str, Sequence[object]], runs: Sequence[Run]) -> str:
    """Say which runs have decided, as in " with attack ALIE and seed 0 only"."""
    places = []
    for key, head in _heads(runs, at).items():
        labels = format_distinctly(at[key])
        places.append(f"{head} {join_words(names_in(key, labels, [{}] * len(labels), labels_in(runs)))}")
    place = f" with {join_words(places)} only" if places else ""
    return place if SEED in at else f"{place}, the mean over the seeds"


def _tuned_columns(runs: Sequence[Run], over: Collection[str]) -> dict[str, list[str]]:
    """Return {heading: each run's value} of the settings `over`, such as "learning rate 0.1"."""
    columns = {}
    configs = [run.config for run in runs]
    for key, head in _heads(runs, over).items():
        if inner_keys := [name for name in runs[0].names if is_within(name, key)]:
            names = [", ".join(run.names[name] for name in inner_keys) for run in runs]
        else:
            labels = format_distinctly([get(config, key) for config in configs])
            names = names_in(key, labels, configs, labels_in(runs))
        columns[head] = [named_value(head, name) for name in names]
    return columns


def _heads(runs: Sequence[Run], over: Collection[str]) -> dict[str, str]:
    return column_headings(over, [run.config for run in runs], labels_in(runs))


def _implied_by_label(runs: Sequence[Run], over: Collection[str]) -> list[str]:
    """Return the compared settings that the runs' labels determine, so that a sentence need not name them."""
    labels = [str(run.settings.get(LABEL, "")) for run in runs]
    implied = []
    for key in runs[0].settings:
        values = [split_setting(key, run.settings[key], over).compared for run in runs]
        if key != LABEL and follows_labels(values, labels):
            implied.append(key)
    return implied


def _list_values(head: str, cells: Iterable[str]) -> str:
    """List the distinct cells of a column without its heading."""
    values = [cell.removeprefix(f"{head} ") for cell in dict.fromkeys(cells)]
    separator = "; " if any(", " in value for value in values) else ", "
    return separator.join(values)


def _name_conditions(conditions: Sequence[str], count: int) -> str:
    """Name some of `count` conditions at the end of a sentence."""
    if len(conditions) == count:
        return " in every case" if count > 1 else ""
    if len(conditions) <= MAX_NAMED:
        return f" for {'; '.join(conditions)}"
    return f" in {len(conditions)} of {count} cases"


def _capitalise(words: str) -> str:
    """Capitalise the first word of a sentence, unless it is a symbol such as f or ε."""
    return words[:1].upper() + words[1:] if re.match(r"[^\W\d_]{2}", words) else words


def _format_seeds(seeds: Collection[int]) -> str:
    return f"{'seed' if len(seeds) == 1 else 'seeds'} {join_words(map(str, sorted(seeds)))}"
