"""PoisonedFL: an untargeted attack that pushes the model in the same random direction in every round."""

from dataclasses import dataclass
from math import sqrt
from statistics import NormalDist
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.attacks.base import AttackerDraws, BaseAttack, Distort, ToUpdates
from fedgen.attacks.free_rider import FakeUpdate
from fedgen.attacks.omniscient import Along
from fedgen.basics.classification import Classification
from fedgen.contracts import AttackContext, Rows
from fedgen.parameters import Tensors
from fedgen.registry import register

SMALLEST_SCALE, SHRINKAGE, SIGNIFICANCE = 0.5, 0.7, 0.01
"""The paper's lower bound of c, its factor beta, and the level of its test."""


@register("attack", "poisoned_fl")
@dataclass(frozen=True, kw_only=True)
class PoisonedFL(BaseAttack):
    """PoisonedFL: sends the same random signs in every round, with magnitudes that imitate the honest updates.

    g_t = c |D| s * v / |v|,  v = abs(D - g_(t-1) |D| / |g_(t-1)|),  D = w_t - w_(t-1),  s in {-1, 1}^d fixed

    Every `window` rounds, a one-sided binomial test at the 1 % level checks whether the signs of the model's change
    since the last test agree with s. If they do not, c is multiplied by 0.7, as long as it stays at least 0.5.

    The attackers read only the global models. They are declared omniscient because only the coordinator keeps an
    attack's memory. If they missed rounds, D is the mean change per round. If they have seen no change yet, D is the
    mean of their own honest updates, whereas the authors' code does not attack in that round. In gossip, w is the mean
    of the attackers' models.

    Source: Y. Xie, M. Fang, N. Z. Gong, Model poisoning attacks to federated learning via multi-round consistency,
    arXiv 2404.15611 (2024).
    """

    scale: Annotated[float, Field(gt=0, description="initial norm c, relative to the last change of the model")] = 8.0
    window: Annotated[int, Field(ge=1, description="rounds between two tests of the attack's success")] = 50
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 0

    display_name = "PoisonedFL"
    classification = Classification("omniscient", free=("scale", "window"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        context, memory = attack_context.context, attack_context.memory
        if not attack_context.byzantine.any():
            return updates, attack_context.weights, memory
        start = None if attack_context.start is None else attack_context.start[attack_context.byzantine]
        model = context.reference if start is None else start.mean(0)
        streams = context.streams.on(model.device)
        signs = streams.uniform("attack.poisoned_fl", 0, torch.tensor([0]), updates.size)[0].sub(0.5).sign()
        signs[context.layout.statistics_slice] = 0
        change = torch.zeros_like(model)
        if memory:
            change = (model - memory["model"]) / max(1, context.round - int(memory["round"]))
        if not (change * signs).any():
            changes = updates.map(ToUpdates(attack_context.start))
            change = changes.map(Along(attack_context.byzantine, 1.0, 0.0)).collect()[0]
        change = change * signs.abs()
        test = self._test_success(model, signs, attack_context)
        sizes = (change - change.norm() * _unit(memory["update"]) if memory else change).abs()
        update = float(test["scale"]) * change.norm() * signs * _unit(sizes)
        replacement = FakeUpdate(
            update if start is None else start + update, 0.0, AttackerDraws.of(attack_context, "poisoned_fl")
        )
        memory = {"model": model, "round": torch.tensor([context.round]), "update": update, **test}
        return updates.map(Distort.of(attack_context, replacement)), attack_context.weights, memory

    def _test_success(self, model: Tensor, signs: Tensor, attack_context: AttackContext) -> Tensors:
        """Return c, and the model and round of the last test, after the test of this round if one is due."""
        memory, round = attack_context.memory, attack_context.context.round
        scale = float(memory["scale"]) if memory else self.scale
        if memory:
            if round - int(memory["tested_round"]) < self.window:
                return {name: memory[name] for name in ("scale", "tested_model", "tested_round")}
            agreement = (model - memory["tested_model"]) * signs
            moved, agreeing = int((agreement != 0).sum()), int((agreement > 0).sum())
            succeeded = agreeing > moved / 2 + NormalDist().inv_cdf(1 - SIGNIFICANCE) * sqrt(moved) / 2
            if not succeeded and scale * SHRINKAGE >= SMALLEST_SCALE:
                scale *= SHRINKAGE
        scales = torch.tensor([scale], dtype=torch.float64)
        return {"scale": scales, "tested_model": model, "tested_round": torch.tensor([round])}


def _unit(vector: Tensor) -> Tensor:
    return torch.nn.functional.normalize(vector, dim=0, eps=torch.finfo(vector.dtype).tiny)
