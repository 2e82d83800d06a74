"""The versioned suite of attacks of `fedgen stress`, and the types that describe a test."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from fedgen.basics.json_types import Table
from fedgen.data.hub_models import without_loading_large_models
from fedgen.errors import SettingError
from fedgen.federation.defaults.byzantine_bound import attackers_per_round
from fedgen.federation.scheduling import resampled_by
from fedgen.server.study.stress_test.flower_app import CohortSchedule, build_on_host
from fedgen.settings.experiment import Experiment, with_values

VERSION = 4
"""The version of the suite. Any change to `SUITE`, to `QUICK_ROUNDS` or to the two baselines needs a new one."""

OLDEST_VERSION = 3
"""The oldest version that can still be run. Later ones have only added attacks."""

WHOLE_SUITE = "suite"
"""Stands for all attacks of the suite, so that custom ones can be named beside them."""

QUICK_ROUNDS = 60
"""The largest number of rounds of a quick test."""


@dataclass(frozen=True)
class AttackSpec:
    """An attack with its parameters.

    Attributes:
        quick: Whether a quick test includes it.
        boosted: Whether the attackers scale their updates by cohort size / attackers, and so replace the model.
        since: The first version of the suite that has it.
    """

    attack: str
    parameters: Mapping[str, object] = field(default_factory=dict)
    quick: bool = False
    boosted: bool = False
    since: int = OLDEST_VERSION


SUITE: Mapping[str, AttackSpec] = {
    "alie": AttackSpec("alie", {"optimize": True}, quick=True),
    "ipm": AttackSpec("ipm", {"optimize": True}, quick=True),
    "veiled": AttackSpec("veiled", {"optimize": True}, quick=True),
    "drift": AttackSpec("drift", {"strength": 2.0, "window": 30}),
    "gradient_ascent": AttackSpec("gradient_ascent", {"strength": 1.0, "samples": 16}, quick=True, since=4),
    "min_max": AttackSpec("min_max", {"perturbation": "std"}),
    "fang_trimmed_mean": AttackSpec("fang_trimmed_mean", {"b": 2.0}),
    "poisoned_fl": AttackSpec("poisoned_fl", {"scale": 8.0, "window": 50}, quick=True),
    "sign_flip": AttackSpec("sign_flip", {"scale": 1.0}),
    "label_flip": AttackSpec("label_flip"),
    "uniform": AttackSpec("uniform", {"low": 0.0, "high": 1.0}, quick=True),
    "statistics": AttackSpec("statistics", {"scale": -100.0}, quick=True),
    "backdoor": AttackSpec("backdoor", {"share": 0.5}),
    "model_replacement": AttackSpec("backdoor", {"share": 0.5}, boosted=True),
    "constrained_backdoor": AttackSpec("constrained_backdoor", {"share": 0.5, "radius": 1.0, "noise": 1.5}, quick=True),
    "adaptive_backdoor": AttackSpec("constrained_backdoor", {"share": 0.5, "optimize": True}, quick=True),
    "neurotoxin": AttackSpec("neurotoxin", {"share": 0.5, "avoided": 0.05}, boosted=True),
    "dba": AttackSpec("dba", {"share": 0.5, "parts": 4}),
    "optimized_trigger": AttackSpec("backdoor", {"share": 0.5, "pattern": "optimized"}),
    "neuron_backdoor": AttackSpec("neuron_backdoor", {"share": 0.5}),
}

Split = Literal["test", "validation"]

Case = tuple[str, str]
"""The (rule, attack) of a run."""

NO_RULE = ""
"""Takes the place of a rule for the mean without any defence."""

MEAN_SETTINGS: Table = {"aggregation.rule": "mean", "aggregation.wrappers": [], "aggregation.f": 0}

UNATTACKED = "no attackers"
"""Takes the place of a rule in the runs that measure an attack's success on a clean model."""


@dataclass(frozen=True)
class StressRequest:
    """The arguments of `stress` that decide what is run and shown."""

    rules: Sequence[object]
    attacks: Sequence[object]
    seeds: int | Sequence[int] | None
    split: Split
    quick: bool
    overrides: Mapping[str, object]
    out: str | Path | None
    metric: str = ""


@dataclass(frozen=True)
class Threat:
    """The attackers of a stress test.

    Attributes:
        clients: Their number or a list of them, as in `byzantine.clients`.
        per_round: How many of them a round has, perhaps only on average.
        per_cohort: The same number if every cohort is sampled to have exactly so many, and otherwise None.
    """

    clients: int | list[int | str]
    per_round: int
    per_cohort: int | None

    @classmethod
    def of(cls, experiment: Experiment, schedule: CohortSchedule | None = None) -> Threat:
        """Take the experiment's attackers. If it has none, `aggregation.f` clients of a round attack, or else a fifth.

        Only a Flower app has a `schedule`, the cohorts that it chooses.
        """
        section = experiment.byzantine
        client_count = experiment.data.clients
        cohort = experiment.cohort_size if schedule is None else schedule.cohort
        if section.clients:
            return cls(section.clients, attackers_per_round(experiment, cohort), section.per_cohort)
        if cohort < 3:
            raise SettingError(f"a stress test needs at least 3 clients in a round, not {cohort}; raise the cohort")
        per_round = experiment.aggregation.f or max(1, cohort // 5)
        can_fix_per_cohort = cohort < client_count and schedule is None and not _has_own_sampling(experiment)
        return cls(
            clients=per_round * client_count // cohort,
            per_round=per_round,
            per_cohort=per_round if can_fix_per_cohort else None,
        )

    @property
    def settings(self) -> Table:
        settings: Table = {"byzantine.clients": self.clients}
        if self.per_cohort is not None:
            settings["byzantine.per_cohort"] = self.per_cohort
        return settings

    def describe(self, client_count: int, cohort: int) -> str:
        count = len(set(self.clients)) if isinstance(self.clients, list) else self.clients
        words = f"{count} of {client_count} clients attack"
        if cohort < client_count:
            about = "about " if self.per_cohort is None else ""
            words += f", {about}{self.per_round} in a cohort of {cohort}"
        return words


def _has_own_sampling(experiment: Experiment) -> bool:
    """Return whether privacy, a client selection, a buffer or the clients' availability decides who is sampled."""
    if experiment.privacy.epsilon is not None:  # Poisson sampling
        return True
    sampling_key = experiment.resampled_by
    if sampling_key.startswith("virtual_time."):  # only the simulated devices show whether any client goes offline
        with without_loading_large_models():
            federation = build_on_host(with_values(experiment, byzantine={"attack": "none"}))
        sampling_key = resampled_by(experiment, federation.devices)
    return bool(sampling_key)


@dataclass(frozen=True)
class StressPlan:
    """What a stress test runs.

    Attributes:
        settings: The dotted settings of each case, without the seed.
        skipped: The attacks that do not apply, each with the reason.
        threat: The attackers.
        schedule: For a Flower app, the cohorts that it chooses.
        version: The version of the suite.
    """

    settings: dict[Case, Table]
    skipped: dict[str, str]
    threat: Threat
    schedule: CohortSchedule | None = None
    version: int = VERSION
