"""Adapts a stress test to a Flower app, whose cohorts and rounds are known only from its attack-free runs.

An unset f becomes the most attackers that any round samples, or the most that the rule tolerates in the smallest
cohort. The result's "mean" is the app's own strategy.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Any

import torch

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.compare.runs import Run
from fedgen.server.formatting import format_count
from fedgen.server.store.logs import read_events
from fedgen.settings.conflicts import check_situation
from fedgen.settings.experiment import Experiment, with_values


def find_note_about(subject: str, runs: Sequence[Run]) -> str:
    """Return the last note about `subject`, from the first of these runs that has such a note, or ""."""
    for run in runs:
        for event in reversed(read_events(run.folder)):
            if event.get("about") == subject:
                return str(event["reason"])
    return ""


def find_failure_reason(run: Run, kind: str) -> str:
    """Return the reason of a failed run's last event of this kind ("refused" or "failed"), or ""."""
    events = read_events(run.folder) if run.state == "failed" else []
    return next((str(event["reason"]) for event in reversed(events) if event["event"] == kind), "")


def _is_training_round(event: Mapping[str, Any]) -> bool:
    """Return whether an event reports a round in which clients have replied with trained models."""
    return event["event"] == "admitted" and bool(event["clients"]) and bool(_replies_per_model(event))


def _replies_per_model(event: Mapping[str, Any]) -> list[int]:
    """Return the number of replies to each model of a round. An app may send different ones to different clients."""
    all_to_one_model = [len(event["clients"])]
    return list(event.get("models", all_to_one_model))


@dataclass(frozen=True)
class CohortSchedule:
    """The clients that train in each round of an app's attack-free runs.

    Attributes:
        cohorts: Seed -> round -> the clients that trained a model.
        rounds: The number of rounds.
        min_replies: The smallest number of replies to one model in any round.
        has_statistics: Whether the replies have running statistics.
    """

    cohorts: Mapping[int, Mapping[int, Sequence[int]]]
    rounds: int
    min_replies: int
    has_statistics: bool

    @classmethod
    def of(cls, runs: Sequence[Run], experiment: Experiment) -> CohortSchedule:
        """Read the runs. Raises SettingError if their replies hold no model."""
        cohorts = {}
        training_events = []
        for run in runs:
            trained = [event for event in read_events(run.folder) if _is_training_round(event)]
            cohorts[run.seed] = {event["round"]: event["clients"] for event in trained}
            training_events += trained
        if not training_events:  # raise the error that any attack on this app would get
            check_situation(with_values(experiment, byzantine={"attack": "sign_flip"}), replies_without_model=True)
        reply_counts = []
        for event in training_events:
            reply_counts += _replies_per_model(event)
        return cls(
            cohorts,
            rounds=max(len(run.skipped) for run in runs),  # `skipped` has a flag for every round
            min_replies=min(reply_counts),
            has_statistics=any(event.get("statistics") for event in training_events),
        )

    @property
    def cohort(self) -> int:
        """The usual number of clients in a round."""
        return median_low(len(clients) for rounds in self.cohorts.values() for clients in rounds.values())

    def max_attackers(self, experiment: Experiment) -> int:
        """Return the largest number of attackers in any round. Raises SettingError if a run would have none."""
        max_by_seed = []
        for seed, rounds in self.cohorts.items():
            federation = build_on_host(with_values(experiment, experiment={"seed": seed}))
            counts = (
                federation.participants.scheduled_attackers(torch.tensor(clients), round).sum()
                for round, clients in rounds.items()
            )
            max_by_seed.append(int(max(counts, default=0)))
        if not all(max_by_seed):
            raise SettingError(
                f"no attacker would train in an attacked one of the app's {format_count(self.rounds, 'round')}; lower "
                "byzantine.start, raise byzantine.clients or run more rounds"
            )
        return max(max_by_seed)

    def choose_f(self, label: str, experiment: Experiment, attackers: int) -> int:
        """Return the number f of attackers that the rule named `label` is told to tolerate. Raises SettingError.

        It is `aggregation.f` if that is set, or else the largest f up to `attackers` for which every round has the
        minimum number of updates that the rule needs.
        """
        rule = build_on_host(experiment).rule
        section = experiment.aggregation
        is_unset = section.has_default_f or (section.rule.name == "auto" and not section.f)
        f = attackers if is_unset else section.f
        while is_unset and f > 1 and rule.minimum(f) > self.min_replies:
            f -= 1
        if rule.minimum(f) <= self.min_replies:
            return f
        raise SettingError(
            f"{label} needs {rule.minimum(f)} updates for f = {f}, but the app has a cohort of only "
            f"{self.min_replies} for a model in a round; let it sample more clients, lower aggregation.f "
            "or choose another rule"
        )


def build_on_host(experiment: Experiment) -> Federation:
    """Build an experiment's components on the CPU, to inspect them without training."""
    with restoring_torch_settings():
        return Federation(experiment, on_host=True)
