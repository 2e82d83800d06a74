"""Finds out whether an app's replies are weights or changes, and whether its model is in their arrays at all."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Literal

import numpy as np
from flwr.app import Array as SentArray

from fedgen.errors import SettingError
from fedgen.parameters import Array
from fedgen.plugins.flower.messages import WEIGHTS, arrays_of, decode_array, metrics_of
from fedgen.plugins.flower.server.array_matching import Arrays, MatchedReply, kind_of, projection, size_of

VOTERS = 9
"""The number of replies that are compared with their messages. An app may have attackers of its own."""

# The following thresholds are for the `projection` of a reply on the model that was sent. It is near 1 for weights,
# and near 0 for changes.
MIDPOINT = 0.5
"""From here on, the first replies are taken for weights."""

LARGE_GROWTH = 1.25
"""Above this, the model was so small that its changes may resemble it, so later replies are examined too."""

IMPLAUSIBLE_GROWTH = 2.0
"""Above this, the first replies say little about what they are."""

LEAST_FOR_WEIGHTS = 0.6
"""Below this, later replies cast doubt on the guess that they are weights."""

ROUNDING = 1e-4
"""The share of a server step by which it may miss a direction, and still count as following it."""

MODEL_ROUNDINGS = 4
"""How often a server step may have rounded each weight, which adds to that tolerance."""

SHORTEST_STEP, CLEAR_MISS = 100, 5
"""In tolerances: the length from which a step is evidence, and by how much it must miss the other direction."""

ASK = 'set training.method.replies = "weights" or "deltas"'


@dataclass(frozen=True)
class LastRoundReplies:
    """A reply of the last round, and the weighted and the plain mean of the replies that the ServerApp received."""

    match: MatchedReply
    means: tuple[Arrays, ...]


class ReplyKind:
    """The meaning of the model's arrays in the replies.

    The first replies suggest it: weights resemble the arrays that were sent, and changes do not. The next arrays that
    the ServerApp sends confirm or refute it. A model that starts at zero shows nothing in its first round, and in the
    second its changes resemble it too; only the ServerApp's step tells them apart.

    Args:
        setting: The value of `training.method.replies`.

    Attributes:
        kind: "weights" or "deltas".
        is_confirmed: Whether `kind` is final.
        was_used: Whether a result of the attack, admission or the rule has depended on `kind` before it was final.
    """

    def __init__(self, setting: str) -> None:
        self._setting = setting
        self.kind = "weights" if setting == "auto" else setting
        self.is_confirmed = setting != "auto"
        self.was_used = False
        self._exchanges = 0
        self._guess: Literal["none", "provisional", "settled"] = "none"  # from the replies alone
        self._is_doubtful = False  # if so, a guess that was used needs the ServerApp's confirmation
        self._last_replies: LastRoundReplies | None = None
        self._server_rates: dict[str, float] = {}  # by array

    def see_replies(self, matches: Sequence[MatchedReply], averages_weights: bool) -> None:
        """Update `kind`. averages_weights: Whether the strategy is one of Flower's, which expect weights."""
        self._exchanges += 1
        if self._exchanges > 1 and not any(match.counterparts for match in matches):
            self.require_setting()
        if self.is_confirmed or self._guess == "settled":
            return
        ratios = [ratio for match in matches[:VOTERS] if (ratio := projection(match.values, match.start)) is not None]
        if not ratios:  # the model is zero, so its weights are also its changes
            self._guess = "provisional"
            return
        ratio = median(ratios)
        if averages_weights:
            self.is_confirmed = self._guess == "none" and kind_of(ratio) == "weights"
            self._guess = "settled"
        elif self._guess == "provisional":
            self._is_doubtful |= ratio < LEAST_FOR_WEIGHTS
        else:
            self.kind = "weights" if ratio >= MIDPOINT else "deltas"
            self._is_doubtful = not kind_of(ratio) or ratio > IMPLAUSIBLE_GROWTH
            self._guess = "provisional" if ratio > LARGE_GROWTH else "settled"

    def require_setting(self) -> None:
        """Raise SettingError unless the user has said what the replies are."""
        if self._setting == "auto":
            raise SettingError(
                "the training messages hold no floating-point arrays, so fedgen cannot tell whether the replies are "
                f"weights or changes; if they are either, {ASK}, and the attack and the rule take them as they are"
            )

    def expect_step(self, matches: Sequence[MatchedReply]) -> None:
        """Remember the replies to one model, as the ServerApp receives them."""
        if self.is_confirmed or not matches:
            return
        replies = [arrays_of(match.reply.content) for match in matches]
        counts = np.array([metrics_of(match.reply.content).get(WEIGHTS[0], 1) for match in matches], np.float64)
        means: tuple[Arrays, ...] = {}, {}
        with np.errstate(all="ignore"):
            for mean, weights in zip(means, (counts, np.ones_like(counts)), strict=True):
                for name in matches[0].counterparts:
                    terms = (weight * decode_array(each[name]) for weight, each in zip(weights, replies, strict=True))
                    mean[name] = np.asarray(sum(terms) / weights.sum())
        self._last_replies = LastRoundReplies(matches[0], means)

    def see_step(self, arrays: Mapping[str, SentArray]) -> None:
        """Compare the next model with the last replies. Raises SettingError if a used reading is wrong or unclear."""
        last, self._last_replies = self._last_replies, None
        if last is None:
            return
        votes = {}  # a kind -> an array that the server has used so
        for name, sent in last.match.counterparts.items():
            before, means = last.match.sent[sent], [mean[name] for mean in last.means]
            if (after := _successor(arrays, sent, before)) is None:
                continue
            if before.any():
                votes[_use_of(before, after, means, self._server_rates.get(name, 1.0))] = name
            elif rate := projection({name: after}, {name: means[0]}):  # from zero, both kinds imply this rate
                self._server_rates[name] = rate
        votes.pop("", None)
        other = "deltas" if self.kind == "weights" else "weights"
        if other in votes and (self.was_used or self.kind in votes):
            raise SettingError(
                f"the training replies looked like {self.kind}, but the ServerApp uses {votes[other]!r} as {other}; "
                f'set training.method.replies = "{other}" if that holds for all arrays of the model'
            )
        if votes:
            self.kind, self.is_confirmed = next(iter(votes)), True
        elif self._is_doubtful and self.was_used:
            raise SettingError(f"the messages do not show whether the training replies are weights or changes; {ASK}")


def _successor(arrays: Mapping[str, SentArray], name: str, before: Array) -> Array | None:
    """Return the next value of an array that was sent, or None if `arrays` lack it."""
    array = arrays.get(name) or arrays.get(name.partition("/")[2])
    after = None if array is None else decode_array(array)
    return after if after is not None and after.shape == before.shape else None


def _use_of(before: Array, after: Array, means: Sequence[Array], rate: float = 1.0) -> str:
    """Return "weights" if the server stepped to the replies' mean, "deltas" if along it, and "" if it is not evident.

    A step with the server learning rate `rate` decides first, and then one with any rate.

    >>> before, mean = np.array([4.0, 1.0]), np.array([1.0, 1.0])
    >>> _use_of(before, mean, [mean]), _use_of(before, before - 0.1 * mean, [mean]), _use_of(0 * before, mean, [mean])
    ('weights', 'deltas', '')
    """
    with np.errstate(all="ignore"):
        start = before.ravel().astype(np.float64)
        step = after.ravel() - start
        length = np.linalg.norm(step)
        tolerance = ROUNDING * length + MODEL_ROUNDINGS * np.finfo(before.dtype).eps * np.linalg.norm(start)
        if not length > SHORTEST_STEP * tolerance:
            return ""

        def least_error(directions: list[Array], scaled: bool) -> float:
            factors = [step @ each / (each @ each) if scaled else rate for each in directions]
            residuals = [np.linalg.norm(step - factor * each) for factor, each in zip(factors, directions, strict=True)]
            return float(np.nanmin([length, *residuals]))

        for scaled in (False, True):
            as_weights = least_error([mean.ravel() - start for mean in means], scaled)
            as_deltas = least_error([mean.ravel() for mean in means], scaled)
            if min(as_weights, as_deltas) <= tolerance and max(as_weights, as_deltas) > CLEAR_MISS * tolerance:
                return "weights" if as_weights < as_deltas else "deltas"
    return ""


def bypasses_arrays(match: MatchedReply, arrays: Mapping[str, SentArray]) -> bool:
    """Return whether the next model, `arrays`, has changed more in what a reply omitted than the reply covers."""
    changed = 0
    for name, before in match.omitted.items():
        after = _successor(arrays, name, before)
        changed += before.size * (after is None or not np.array_equal(before, after, equal_nan=True))
    return changed >= max(1, size_of(match.values))
