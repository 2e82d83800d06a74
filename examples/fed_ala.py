"""FedALA (Zhang et al., AAAI 2023, arXiv 2212.01197) as two functions; study-personalised.toml runs it.

A client starts each round from its own model plus W * (global model - own model). It learns the weights W in [0, 1] for
each element of the last layers, and takes the global model's other layers. It is evaluated at that point.
"""

from copy import deepcopy
from statistics import pstdev

import torch
from torch.func import functional_call
from torch.nn.functional import cross_entropy

TENSORS = 2  # the weight and the bias of the last layer: p = 1
RATE, SHARE = 1.0, 0.8  # eta and s
WINDOW, THRESHOLD = 10, 0.1  # W has converged if the deviation of so many losses is below the threshold


def personalise(model, loader, context):
    """Turn the global model into the client's starting point (algorithm 1, lines 6 to 14)."""
    if context.personal_model is None:
        return
    own = {name: each.detach() for name, each in [*context.personal_model.named_parameters()][-TENSORS:]}
    change = {name: model.get_parameter(name).detach() - each for name, each in own.items()}
    is_first = "weights" not in context.state
    weights = context.state.setdefault("weights", {name: torch.ones_like(each) for name, each in own.items()})

    def mixed():
        return {name: own[name] + weights[name] * change[name] for name in own}

    batches, losses = [*loader][: max(1, round(SHARE * len(loader)))], []
    while not losses or (is_first and (len(losses) <= WINDOW or pstdev(losses[-WINDOW:]) >= THRESHOLD)):
        for x, y in batches:
            layers = {name: each.requires_grad_() for name, each in mixed().items()}
            loss = cross_entropy(functional_call(model, layers, x), y)
            for name, gradient in zip(layers, torch.autograd.grad(loss, [*layers.values()]), strict=True):
                weights[name] = (weights[name] - RATE * gradient * change[name]).clamp(0, 1)
        losses.append(loss.nan_to_num(0, 0).item())
    model.load_state_dict(mixed(), strict=False)


def fit(model, loader, context):
    """Train from that starting point, and keep the result as the client's own model."""
    personalise(model, loader, context)
    optimizer, losses = context.optimizer(model), []
    for _ in range(context.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            loss = cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            losses.append(loss.detach())
    context.personal_model = deepcopy(model)
    return torch.stack(losses).mean()
