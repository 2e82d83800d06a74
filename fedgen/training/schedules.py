"""Learning-rate schedules: the factor of the optimiser's lr in a round."""

from __future__ import annotations

from dataclasses import dataclass
from math import cos, pi
from typing import Annotated, Protocol

from pydantic import Field

from fedgen.registry import register

Rounds = Annotated[
    int | None,
    Field(ge=1, description="length of the schedule in rounds, after which the rate is 0; default: the whole run"),
]


class Schedule(Protocol):
    """The interface of the component kind "schedule"."""

    def factor(self, round: int) -> float:
        """Return the factor of the learning rate in round 0, 1, ..."""


@register("schedule", "constant")
@dataclass(frozen=True, kw_only=True)
class Constant:
    """A constant learning rate."""

    def factor(self, round: int) -> float:
        return 1.0


@register("schedule", "exponential")
@dataclass(frozen=True, kw_only=True)
class Exponential:
    """decay ** round."""

    decay: Annotated[float, Field(gt=0, le=1, description="decay factor per round")] = 0.99

    def factor(self, round: int) -> float:
        return float(self.decay**round)


@register("schedule", "step")
@dataclass(frozen=True, kw_only=True)
class Step:
    """decay ** (round // every).

    >>> [Step(every=2, decay=0.5).factor(round) for round in range(5)]
    [1.0, 1.0, 0.5, 0.5, 0.25]
    """

    every: Annotated[int, Field(ge=1, description="rounds between two decays")] = 30
    decay: Annotated[float, Field(gt=0, le=1, description="factor of each decay")] = 0.1

    def factor(self, round: int) -> float:
        return float(self.decay ** (round // self.every))


@register("schedule", "cosine")
@dataclass(frozen=True, kw_only=True)
class Cosine:
    """(1 + cos(pi * round / rounds)) / 2, after `warmup` rounds of linear growth.

    Unless `rounds` is given, the schedule and its warm-up span the `planned_rounds` of the run.
    Source: I. Loshchilov, F. Hutter, SGDR, arXiv 1608.03983 (2017), equation 5, without restarts.

    >>> [round(Cosine(rounds=4).factor(r), 3) for r in range(6)]
    [1.0, 0.854, 0.5, 0.146, 0.0, 0.0]
    """

    rounds: Rounds = None
    warmup: Annotated[int, Field(ge=0, description="rounds of linear warm-up")] = 0
    planned_rounds: int = 100

    def factor(self, round: int) -> float:
        if round < self.warmup:
            return (round + 1) / (self.warmup + 1)
        span = self.rounds or max(1, self.planned_rounds - self.warmup)
        return (1 + cos(pi * min(1.0, (round - self.warmup) / span))) / 2


def standstill(schedule: Schedule, rounds: int) -> int | None:
    """Return the round from which the learning rate stays 0, or None if the run trains to its end.

    >>> standstill(Cosine(rounds=4), 10), standstill(Cosine(planned_rounds=10), 10)
    (4, None)
    >>> standstill(Cosine(planned_rounds=100_000), 100_000) is None
    True
    """
    first = rounds
    while first and schedule.factor(first - 1) < 1e-7:  # of steps that are lost in the rounding of float32 weights
        first -= 1
    return first if rounds - first > rounds // 1000 else None  # every cosine ends with such steps
