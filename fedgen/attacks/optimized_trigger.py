"""Optimises the values of a backdoor's trigger against the global model, and against a copy that has unlearned it.

Source: H. Zhang, J. Jia, J. Chen, L. Lin, D. Wu, A3FL: Adversarially adaptive backdoor attacks to federated learning,
NeurIPS 2023. A3FL continues from the last round's trigger. Here every search starts anew, so that the trigger is a
function of the model.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle, islice

import torch
from torch import Tensor, nn

from fedgen.attacks.triggers import Patch
from fedgen.contracts.attack import GlobalModel

BATCH_SIZE = 32

ADAPTATION_WEIGHT, UNLEARNING_LR = 0.01, 0.01
"""The weight of the unlearned copy's loss, and the learning rate of its SGD, as in the code of A3FL."""


def optimized_patch(patch: Patch, target: int, steps: int, model: GlobalModel) -> Patch:
    """Return the patch with the values, between 0 and its own, that lead the model to the target class.

    v <- clip(v - (2 / steps) sign(gradient of L(model) + 0.01 cos(model, copy) L(copy)), 0, 1), starting at v = 1/2

    v is the fraction of each value, and L the loss of a triggered batch with the label `target`. The copy joins for
    the second half of the steps, after training on the trigger so far with the true labels.
    """
    full = patch.values.to(model.x.device)
    patch = replace(patch, unit=patch.unit.to(full.device))
    fractions = torch.full_like(full, 0.5)
    batches = list(islice(cycle(zip(model.x.split(BATCH_SIZE), model.y.split(BATCH_SIZE), strict=True)), steps))
    weighted: list[tuple[nn.Module, Tensor | float]] = [(model.build(), 1.0)]
    for step, (x, y) in enumerate(batches):
        if step == (steps + 1) // 2:
            copy = _unlearned(model, replace(patch, values=fractions * full), batches[:step])
            weighted.append((copy, ADAPTATION_WEIGHT * _similarity(weighted[0][0], copy)))
        stamped = replace(patch, values=fractions.requires_grad_() * full).stamp(x)
        losses = [weight * model.loss(module, stamped, torch.full_like(y, target)) for module, weight in weighted]
        (gradient,) = torch.autograd.grad(torch.stack(losses).sum(), fractions)
        fractions = (fractions.detach() - 2 / steps * gradient.nan_to_num().sign()).clamp(0, 1)
    return replace(patch, values=fractions * full)


def _unlearned(model: GlobalModel, patch: Patch, batches: Sequence[tuple[Tensor, Tensor]]) -> nn.Module:
    module = model.build()
    optimizer = torch.optim.SGD(_trained(module), UNLEARNING_LR, momentum=0.9)
    for x, y in batches:
        optimizer.zero_grad()
        torch.autograd.backward(model.loss(module, patch.stamp(x), y))
        optimizer.step()
    return module


def _similarity(module: nn.Module, other: nn.Module) -> Tensor:
    """Return the cosine of the trained parameters of two modules."""
    first, second = (torch.cat([each.detach().flatten() for each in _trained(one)]) for one in (module, other))
    return torch.cosine_similarity(first, second, dim=0)


def _trained(module: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]
