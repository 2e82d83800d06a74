"""Participants that leave for some rounds, or join late."""

from __future__ import annotations

import numpy as np
import torch

from fedgen.basics.arrays import Array
from fedgen.settings.sections import FaultsSection
from fedgen.streams import Streams

FOREVER = 2**62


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
        # Who can leave depends on all earlier rounds, so these are drawn in order and kept, with a bit per participant.
        self._returning_rounds = self.joining_rounds.copy()
        self._packed_absences: list[Array] = []

    def find_away(self, round: int) -> Array:
        """Return bool[N], the participants that are away in a round or have not joined yet."""
        if not self._faults.churn or round < self._first:
            is_absent: Array = self.joining_rounds > round
            return is_absent
        for next_round in range(self._first + len(self._packed_absences), round + 1):
            self._draw_round(next_round)
        return np.unpackbits(self._packed_absences[round - self._first], count=len(self.joining_rounds)).astype(bool)

    def _draw_round(self, round: int) -> None:
        if round <= self._last:
            uniform = self._streams.uniform("churn", round, torch.arange(len(self.joining_rounds)), 1)[:, 0].numpy()
            leaves = (self._returning_rounds < round) & (uniform < self._faults.churn)
            self._returning_rounds[leaves] = min(round + self._faults.away, FOREVER)
        self._packed_absences.append(np.packbits(self._returning_rounds > round))
