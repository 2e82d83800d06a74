"""Participants that leave for some rounds, or join late."""

import numpy as np
import torch

from fedgen.basics.arrays import Array
from fedgen.settings.sections import FaultsSection
from fedgen.streams import Streams

FOREVER = 2**62

REMEMBERED_ROUNDS = 4
"""A loop also asks about the round before its current one, and may prepare the next."""


class Churn:
    """The absences that [faults] describes.

    A participant that was present in the previous round leaves with the probability `faults.churn`, and returns after
    exactly `faults.away` rounds. The newcomers are the participants with the highest numbers.

    Attributes:
        joining_rounds: int64[N], each participant's first round; far in the past for those that are no newcomers.
    """

    def __init__(self, faults: FaultsSection, participants: int, streams: Streams) -> None:
        self._faults = faults
        self._streams = streams
        self._first, self._last = faults.churn_rounds or (0, FOREVER)
        newcomers = sorted(faults.newcomers or ())
        self.joining_rounds = np.full(participants, -FOREVER)
        self.joining_rounds[participants - len(newcomers) :] = newcomers
        self._recent: dict[int, Array] = {}  # round -> `returning_rounds`

    def find_away(self, round: int) -> Array:
        """Return bool[N], the participants that are away in a round or have not joined yet."""
        is_away: Array = self.returning_rounds(round) > round
        return is_away

    def returning_rounds(self, round: int) -> Array:
        """Return int64[N], the end of each participant's last absence that has begun by this round.

        Who can leave depends on all earlier rounds. So they are drawn in order, from the latest one that is known.
        """
        round = min(round, self._last)
        if not self._faults.churn or round < self._first:
            return self.joining_rounds
        known_round = max((each for each in self._recent if each <= round), default=self._first - 1)
        returning = self._recent.get(known_round, self.joining_rounds)
        for next_round in range(known_round + 1, round + 1):
            returning = self._draw_round(next_round, returning)
            self.remember(next_round, returning)
        return returning

    def remember(self, round: int, returning: Array) -> None:
        """Keep the `returning_rounds` of a round, such as those of a checkpoint, so that later rounds start there."""
        if round >= self._first:
            self._recent[min(round, self._last)] = returning
        if len(self._recent) > REMEMBERED_ROUNDS:
            del self._recent[next(iter(self._recent))]

    def _draw_round(self, round: int, returning: Array) -> Array:
        uniform = self._streams.uniform("churn", round, torch.arange(len(returning)), 1)[:, 0].numpy()
        leaves = (returning < round) & (uniform < self._faults.churn)
        return np.where(leaves, min(round + self._faults.away, FOREVER), returning)
