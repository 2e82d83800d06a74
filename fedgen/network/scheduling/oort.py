"""Oort: client selection by statistical utility and speed."""

from dataclasses import dataclass
from math import log
from typing import Annotated, ClassVar

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.classification import Classification
from fedgen.network.scheduling.selection import Candidates, Selection
from fedgen.parameters import Tensors
from fedgen.registry import register

Fraction = Annotated[float, Field(ge=0, le=1)]
SHORTEST_S = 1e-9


@register("selection", "oort")
@dataclass(frozen=True, kw_only=True)
class Oort(Selection):
    """Oort: prefers clients that had a high loss and are fast, and explores untried clients by their speed.

    U_i = n_i sqrt(mean of loss^2), measured in the client's last round L_i
    score_i = (U_i + sqrt(0.1 log R / L_i)) min(1, T / D_i)^penalty, in round R = 1, 2, ..., for its duration D_i

    Tried clients are sampled by score, among those above `cutoff` times the lowest score that would win a place. As in
    the authors' code, U is clipped at its 95th percentile and scaled to 0 .. 1, and the preferred duration T is a
    quantile of the durations. The pacer raises that quantile whenever a window of rounds had less utility than the
    one before. No client is excluded for having been selected often.

    Source: F. Lai et al., Oort, OSDI 2021, algorithm 1.
    """

    exploration: Annotated[Fraction, Field(description="initial fraction of untried clients in a cohort")] = 0.9
    exploration_decay: Annotated[Fraction, Field(description="factor by which that fraction falls per round")] = 0.98
    exploration_min: Annotated[Fraction, Field(description="value at which it stops falling")] = 0.2
    penalty: Annotated[float, Field(ge=0, description="straggler penalty (alpha); 0 ignores the speed")] = 2.0
    cutoff: Annotated[Fraction, Field(description="confidence bound (c) on the score")] = 0.95
    quantile: Annotated[Fraction, Field(description="initial quantile of the durations that has no penalty")] = 0.3
    pacer_step: Annotated[Fraction, Field(description="amount by which the pacer raises that quantile")] = 0.05
    pacer_rounds: Annotated[int, Field(ge=1, description="rounds in a window of the pacer")] = 20
    uses_losses: ClassVar[bool] = True

    display_name = "Oort"
    classification = Classification(
        "simulation",
        free=(
            "exploration",
            "exploration_decay",
            "exploration_min",
            "penalty",
            "cutoff",
            "quantile",
            "pacer_step",
            "pacer_rounds",
        ),
    )

    def select(self, candidates: Candidates, count: int) -> Tensor:
        clients, memory = candidates.clients, self._memory(candidates)
        tried = memory["last"][clients] > 0
        seconds = candidates.seconds(clients).clamp_min(SHORTEST_S)
        floor = min(self.exploration, self.exploration_min)
        fraction = max(self.exploration * self.exploration_decay**candidates.round, floor)
        # Stochastic rounding, because an asynchronous server selects one client at a time.
        rounding = float(candidates.streams.uniform("oort", candidates.round, torch.tensor([len(clients)]), 1))
        explored = min(max(int(fraction * count + rounding), count - int(tried.sum())), int((~tried).sum()))
        new = candidates.draw(clients[~tried], explored, 1 / seconds[~tried])
        if explored == count:
            return new
        utility = memory["utility"][clients[tried]]
        utility = utility.clamp_max(float(np.quantile(utility.numpy(), 0.95))) - utility.min()
        bonus = (0.1 * log(candidates.round + 1) / memory["last"][clients[tried]]).sqrt()
        preferred = float(np.quantile(seconds.numpy(), min(1.0, float(memory["quantile"]))))
        scores = utility / utility.max().clamp_min(1e-12) + bonus
        scores *= (preferred / seconds[tried]).clamp_max(1) ** self.penalty
        above = scores >= self.cutoff * scores.topk(count - explored).values[-1]
        return torch.cat([candidates.draw(clients[tried][above], count - explored, scores[above]), new])

    def remember(self, admitted: Candidates) -> Tensors:
        memory = {name: value.clone() for name, value in self._memory(admitted).items()}
        clients, round = admitted.clients, admitted.round + 1
        roots = torch.tensor([float(each.square().mean().sqrt()) for each in admitted.losses(clients)]).double()
        utility = admitted.samples[clients] * roots.nan_to_num(0.0, 0.0)
        memory["utility"][clients], memory["last"][clients] = utility, round
        windows = memory["windows"]
        windows[1] += utility.sum()
        if round % self.pacer_rounds == 0:
            memory["quantile"] += self.pacer_step * bool(windows[0] > windows[1])
            windows[0], windows[1] = float(windows[1]), 0
        return memory

    def _memory(self, candidates: Candidates) -> Tensors:
        """Return U and L of all clients, the quantile, and the utility of the last and the current window."""
        zeros = torch.zeros(len(candidates.samples), dtype=torch.float64)
        quantile = zeros.new_tensor([self.quantile])
        return candidates.memory or {
            "utility": zeros,
            "last": zeros,
            "quantile": quantile,
            "windows": zeros.new_zeros(2),
        }
