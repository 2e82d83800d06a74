"""Finds out whether an app's replies are weights or changes, and whether its model is in their arrays at all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np
from flwr.app import Array as SentArray

from fedgen.errors import SettingError
from fedgen.parameters import Array
from fedgen.plugins.flower.messages import WEIGHTS, arrays_of, decode_array, metrics_of
from fedgen.plugins.flower.server.array_matching import Arrays, MatchedReply, kind_of, projection, size_of

VOTERS = 9
"""The number of replies that are compared with their messages. An app may have attackers of its own."""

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
        self.kind = "weights" if setting == "auto" else setting
        self.is_confirmed = self._is_set = setting != "auto"
        self.was_used = self._has_guess = self._is_doubtful = False
        self._keeps_looking = self._is_first = True
        self._step: LastRoundReplies | None = None
        self._rates: dict[str, float] = {}

    def see_replies(self, matches: Sequence[MatchedReply], averages_weights: bool) -> None:
        """Update `kind`. averages_weights: Whether the strategy is one of Flower's, which expect weights."""
        is_first, self._is_first = self._is_first, False
        if not is_first and not any(match.counterparts for match in matches):
            self.require_setting()
        if self.is_confirmed or not self._keeps_looking:
            return
        ratios = [ratio for match in matches[:VOTERS] if (ratio := projection(match.values, match.start)) is not None]
        if not ratios:
            self._has_guess = True
            return
        ratio = median(ratios)
        if averages_weights:
            self._keeps_looking, self.is_confirmed = False, kind_of(ratio) == "weights" and not self._has_guess
        elif self._has_guess:
            self._is_doubtful |= ratio < 0.6
        else:
            self.kind = "weights" if ratio >= 0.5 else "deltas"
            self._is_doubtful = not kind_of(ratio) or ratio > 2
            self._has_guess, self._keeps_looking = True, ratio > 1.25

    def require_setting(self) -> None:
        """Raise SettingError unless the user has said what the replies are."""
        if not self._is_set:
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
        self._step = LastRoundReplies(matches[0], means)

    def see_step(self, arrays: Mapping[str, SentArray]) -> None:
        """Compare the next model with the last replies. Raises SettingError if a used reading is wrong or unclear."""
        step, self._step = self._step, None
        if step is None:
            return
        votes = {}
        for name, sent in step.match.counterparts.items():
            before, means = step.match.sent[sent], [mean[name] for mean in step.means]
            if (after := _successor(arrays, sent, before)) is None:
                continue
            if before.any():
                votes[_use_of(before, after, means, self._rates.get(name, 1.0))] = name
            elif rate := projection({name: after}, {name: means[0]}):  # both readings imply this server learning rate
                self._rates[name] = rate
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
        tolerance = 1e-4 * length + 4 * np.finfo(before.dtype).eps * np.linalg.norm(start)
        if not length > 100 * tolerance:
            return ""

        def errors(directions: list[Array], scaled: bool) -> float:
            factors = [step @ each / (each @ each) if scaled else rate for each in directions]
            residuals = [np.linalg.norm(step - factor * each) for factor, each in zip(factors, directions, strict=True)]
            return float(np.nanmin([length, *residuals]))

        for scaled in (False, True):
            as_weights = errors([mean.ravel() - start for mean in means], scaled)
            as_deltas = errors([mean.ravel() for mean in means], scaled)
            if min(as_weights, as_deltas) <= tolerance and max(as_weights, as_deltas) > 5 * tolerance:
                return "weights" if as_weights < as_deltas else "deltas"
    return ""


def bypasses_arrays(match: MatchedReply, arrays: Mapping[str, SentArray]) -> bool:
    """Return whether the next model, `arrays`, has changed more in what a reply omitted than the reply covers."""
    changed = 0
    for name, before in match.omitted.items():
        after = _successor(arrays, name, before)
        changed += before.size * (after is None or not np.array_equal(before, after, equal_nan=True))
    return changed >= max(1, size_of(match.values))
