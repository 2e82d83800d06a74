"""Learning-rate schedules: the factor of the optimiser's lr in a round."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import cos, inf, pi
from typing import Annotated, Any, Protocol

from pydantic import Field
from torch.optim.lr_scheduler import LRScheduler

from fedgen.custom.arguments import CONVENTIONS, bind
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.registry import register
from fedgen.settings.choice import Choice, build_nested

RETURN_FACTOR = "return the factor of the learning rate"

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


class FunctionSchedule:
    """A user's function from the round to the factor, as for torch's `LambdaLR`. It may take `planned_rounds`."""

    def __init__(
        self, function: Callable[..., Any], name: str, settings: Mapping[str, object], planned_rounds: int | None
    ) -> None:
        binding = bind(CONVENTIONS["schedule"], name, function, settings)
        self._function = partial(function, **binding.arguments({"planned_rounds": planned_rounds})[1])
        self._name = name
        self.factor(0)

    def factor(self, round: int) -> float:
        try:
            factor = float(self._function(max(round, 0)))
        except Exception as error:
            raise SettingError(
                f"the schedule {self._name!r} gives no number for round {round} ({format_exception(error)})"
            ) from error
        if not 0 <= factor < inf:
            raise SettingError(f"the schedule {self._name!r} gives {factor} for round {round}; {RETURN_FACTOR}")
        return factor


@dataclass(frozen=True)
class ExtendedSchedule:
    """The schedule of a run that was given more rounds. `earlier`, which was planned for fewer, holds until its end."""

    earlier: Schedule
    earlier_rounds: int
    later: Schedule

    def factor(self, round: int) -> float:
        return (self.earlier if round < self.earlier_rounds else self.later).factor(round)


def schedule_of(member: Any) -> Any:
    """Refuse a scheduler of torch, which belongs to one optimiser. Return others unchanged."""
    if issubclass(member if isinstance(member, type) else type(member), LRScheduler):
        raise SettingError(
            f"a scheduler of torch needs an optimiser of its own; use it in training.fit, or {RETURN_FACTOR} from a "
            "function of the round, such as lambda round: 0.9**round"
        )
    return member


def is_stretched(choice: Choice, earlier_rounds: int, rounds: int) -> bool:
    """Return whether a schedule's first `earlier_rounds` change if it is planned for `rounds` instead of those."""
    with suppress(SettingError):  # it is a parameter of a custom component, and no learning-rate schedule
        short, long = (build_nested("schedule", choice, planned_rounds=span) for span in (earlier_rounds, rounds))
        return short != long and any(short.factor(round) != long.factor(round) for round in range(earlier_rounds))
    return False


def first_round_of_zero_rate(schedule: Schedule, rounds: int) -> int | None:
    """Return the round from which the learning rate stays 0, or None if the run trains to its end.

    >>> first_round_of_zero_rate(Cosine(rounds=4), 10), first_round_of_zero_rate(Cosine(planned_rounds=10), 10)
    (4, None)
    >>> first_round_of_zero_rate(Cosine(planned_rounds=100_000), 100_000) is None
    True
    """
    first = rounds
    while first and schedule.factor(first - 1) < 1e-7:  # of steps that are lost in the rounding of float32 weights
        first -= 1
    return first if rounds - first > rounds // 1000 else None  # every cosine ends with such steps
