"""Adapts an attack to the current global model, as a backdoor does that optimises its trigger."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from fedgen.basics.lazy import lazy_property
from fedgen.contracts import Attack
from fedgen.contracts.attack import GlobalModel
from fedgen.custom.origin import is_custom
from fedgen.custom.seeding import seed_hooks
from fedgen.federation.components import Components
from fedgen.federation.evaluation_sets import Evaluation
from fedgen.machine.generator import isolated_rng, seed_rng
from fedgen.models.recurrent import keep_differentiable

ATTACKERS_SAMPLES = 256
"""The largest number of training samples on which an attack adapts."""


@dataclass(frozen=True)
class Adaptation:
    """The attack of a run against the model of which `build` returns a new module.

    x[s, ...] and y[s] are samples of the attackers. `build_evaluations` builds the evaluation sets for an attack.
    """

    components: Components = field(repr=False)
    build: Callable[[], nn.Module]
    x: Tensor
    y: Tensor
    build_evaluations: Callable[[Attack], list[Evaluation]]

    @lazy_property
    def attack(self) -> Attack:
        model = self.components.learner.model

        def loss(module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
            return model.batch_loss(lambda x: module(model.arrange(x)), x, y)

        global_model = GlobalModel(lambda: keep_differentiable(self.build()).eval(), loss, self.x, self.y)
        with self.components.seeded("attack", "adapted"), isolated_rng(), torch.enable_grad():
            seed_rng(model.seed)  # for a module that draws in evaluation too
            attack = self.components.attack.adapted(global_model)
        if is_custom(attack):
            seed_hooks("attack", attack, self.components.run_info)
        return attack

    @lazy_property
    def evaluations(self) -> list[Evaluation]:
        return self.build_evaluations(self.attack)
