"""Groups runs into candidates for a selection, and finds the best candidate of each group."""

from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from math import inf, isclose
from typing import Literal, NamedTuple

from fedgen.evaluation.metric_names import MetricName
from fedgen.server.compare.differences import as_hashable, is_within
from fedgen.server.compare.grouping import group_by
from fedgen.server.compare.runs import Run
from fedgen.server.early_stopping import deciding
from fedgen.server.store.stored_run import Role


@dataclass(frozen=True, eq=False)
class Candidate:
    """Runs that differ only in their seed, or in the settings of `select.at`.

    Attributes:
        scores: The validation metric of each seed that has it, negated if necessary so that higher is better.
        everywhere: With `select.at`, all of its runs, of which `runs` are only the trials.
        number: That of its `Role`.
    """

    runs: Sequence[Run]
    scores: Mapping[int, float]
    everywhere: Sequence[Run] = ()
    number: int | None = None

    @property
    def has_failed_seed(self) -> bool:
        return any(run.state in ("failed", "killed", "refused") for run in self.runs)

    def mean(self, seeds: Collection[int]) -> float:
        return sum(self.scores[seed] for seed in seeds) / len(seeds)

    def ties_with(self, other: Candidate) -> bool:
        seeds = self.scores.keys() & other.scores.keys()
        return bool(seeds) and isclose(self.mean(seeds), other.mean(seeds), rel_tol=1e-12)


@dataclass(frozen=True)
class Comparison:
    """Candidates that differ only in the tuned settings.

    Attributes:
        compared: Those that have a score for all of `seeds`.
        winner: The best of these, or None if no run has the metric.
    """

    candidates: Sequence[Candidate]
    compared: Sequence[Candidate]
    seeds: frozenset[int]
    winner: Candidate | None

    @property
    def chosen_runs(self) -> list[Run]:
        """The runs of the winner, or all runs if there is none."""
        chosen = self.candidates if self.winner is None else [self.winner]
        return [run for candidate in chosen for run in candidate.everywhere or candidate.runs]


class SplitSetting(NamedTuple):
    """The part of a setting that a study compares, and the part that it tunes."""

    compared: object
    tuned: object


def split_setting(key: str, value: object, over: Collection[str]) -> SplitSetting:
    """Split a setting by the tuned keys `over`. Only a component's parameters can be divided between both parts."""
    if is_within(key, *over):
        return SplitSetting(compared=None, tuned=value)
    tuned_parameters = {name.removeprefix(f"{key}.") for name in over if name.startswith(f"{key}.")}
    if not tuned_parameters or not isinstance(value, Mapping):
        return SplitSetting(compared=value, tuned=None)
    return SplitSetting(
        compared={name: item for name, item in value.items() if name not in tuned_parameters},
        tuned={name: item for name, item in value.items() if name in tuned_parameters},
    )


def compare_candidates(runs: Sequence[Run], on: str, over: Collection[str]) -> list[Comparison]:
    """Compare the values of `over` by the metric `on`, once for each combination of the other settings."""
    lower_is_better = next(run.directions[on] for run in runs if on in run.directions)
    comparisons = []
    for group in _group_by_part(runs, over, "compared"):
        runs_by_candidate = _group_by_part(group, over, "tuned")
        candidates = [Candidate(seeds, _scores(seeds, on, lower_is_better)) for seeds in runs_by_candidate]
        comparisons.append(_compare(candidates))
    return comparisons


def compare_trials(roles: Sequence[tuple[Run, Role]], on: str) -> list[Comparison]:
    """Compare the candidates of each group of `select.at` by the metric `on` of their trials."""
    lower_is_better = next(run.directions[on] for run, _ in roles if on in run.directions)
    comparisons = []
    for group in group_by(roles, lambda pair: pair[1].group).values():
        candidates = []
        for number, pairs in group_by(group, lambda pair: pair[1].candidate).items():
            trials = [run for run, role in pairs if role.is_trial]
            everywhere = [run for run, _ in pairs]
            candidates.append(Candidate(trials, _scores(trials, on, lower_is_better), everywhere, number))
        comparisons.append(_compare(candidates))
    return comparisons


def _group_by_part(runs: Sequence[Run], over: Collection[str], part: Literal["compared", "tuned"]) -> list[list[Run]]:
    """Group the runs that agree in this part of all their settings, in the order of their first runs."""

    def part_of(run: Run) -> Hashable:
        return as_hashable([getattr(split_setting(key, value, over), part) for key, value in run.settings.items()])

    return list(group_by(runs, part_of).values())


def _scores(runs: Sequence[Run], on: str, lower_is_better: bool) -> dict[int, float]:
    """Return the mean of the metric `on` for each seed. A value that is not finite counts as -inf."""
    metric, sign = MetricName.of(on), -1 if lower_is_better else 1
    by_seed = defaultdict[int, list[float]](list)
    for run in runs:
        known = {*run.metrics, *run.broken}
        # Without personalised models, the clients' validation samples are scored together.
        is_pooled = metric.of_clients and on not in known
        name = deciding(str(metric.over("mean")) if is_pooled else on, known)
        if run.is_usable and name in known:
            value = run.metrics.get(name)
            by_seed[run.seed].append(-inf if value is None else sign * value)
    return {seed: sum(values) / len(values) for seed, values in by_seed.items()}


def _compare(candidates: Sequence[Candidate]) -> Comparison:
    """Compare by the seeds that all have. While there is none, the candidate with the fewest seeds is left out.

    Candidates with a failed seed compete only if all have one.
    """
    scored = [candidate for candidate in candidates if candidate.scores]
    compared = [candidate for candidate in scored if not candidate.has_failed_seed] or scored
    if not compared:
        return Comparison(candidates, compared=[], seeds=frozenset(), winner=None)
    while not (seeds := frozenset.intersection(*(frozenset(candidate.scores) for candidate in compared))):
        compared.remove(min(reversed(compared), key=lambda candidate: len(candidate.scores)))
    winner = max(compared, key=lambda candidate: candidate.mean(sorted(seeds)))
    return Comparison(candidates, compared, seeds, winner)
