"""Adapts an attack to the current global model, as a backdoor does that optimises its trigger."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.basics.scaling import Scalings
from fedgen.contracts import Attack
from fedgen.contracts.attack import GlobalModel
from fedgen.custom.origin import is_custom
from fedgen.custom.seeding import install_seeded_hooks
from fedgen.federation.components import Components
from fedgen.federation.data.evaluation_sets import Evaluation
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.base.model_scaling import folded
from fedgen.models.recurrent import keep_differentiable

ATTACKERS_SAMPLES = 256
"""The largest number of training samples on which an attack adapts."""


@dataclass
class Adaptation:
    """An attack that has adapted to the model row[d], and the held-out sets with its trigger, once they are built."""

    row: Tensor
    attack: Attack
    evaluations: list[Evaluation] | None = None


def adapt_attack(
    components: Components, build_module: Callable[[], nn.Module], is_folded: bool, x: Tensor, y: Tensor
) -> Attack:
    """Adapt the run's attack to the module that `build_module` returns, on the attackers' samples x[s, ...], y[s]."""
    model, hidden_scaling = components.learner.model, components.scaling_hidden_from_attack

    def build() -> nn.Module:
        module = keep_differentiable(build_module()).eval()
        if hidden_scaling and not is_folded:
            return model.for_own_units(module)
        if is_folded and not hidden_scaling and model.has_scaled_samples:  # the attack works on scaled samples
            return folded(module, Scalings(inputs=model.scaling.inputs and model.scaling.inputs.inverse()))
        return module

    def loss(module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        return model.batch_loss(lambda x: module(model.arrange(x)), x, y)

    global_model = GlobalModel(build, loss, model.in_own_units(x) if hidden_scaling else x, y)
    with components.seeded("attack", "adapted"), isolated_rng(), torch.enable_grad():
        seed_rng(model.seed)  # for a module that draws in evaluation too
        attack = components.attack.adapted(global_model)
    if is_custom(attack):
        install_seeded_hooks("attack", attack, components.run_info)
    return attack
