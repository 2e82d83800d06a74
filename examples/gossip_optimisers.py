"""Two decentralised optimisers for skewed data, each as a `training.fit`: quasi-global momentum and gradient tracking.

Run `python examples/gossip_optimisers.py` to compare them with plain gossip and exact diffusion on a ring.
"""

import tempfile

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedgen


def weights_of(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach()


def local_steps(model: nn.Module, loader, lr: float, correction: Tensor) -> int:
    """Run SGD with a correction added to each gradient, and return the number of steps."""
    steps = 0
    for x, y in loader:
        gradient = parameters_to_vector(torch.autograd.grad(cross_entropy(model(x), y), [*model.parameters()]))
        vector_to_parameters(weights_of(model) - lr * (gradient + correction), model.parameters())
        steps += 1
    return steps


def quasi_global_momentum(model: nn.Module, loader, context, beta: float = 0.9) -> None:
    """Momentum of the model's whole movement, merges included (T. Lin et al., arXiv 2102.04761)."""
    state, start = context.state, weights_of(model)
    momentum = torch.zeros_like(start)
    if state:
        momentum = beta * state["momentum"] + (1 - beta) * (state["start"] - start) / state["distance"]
    steps = local_steps(model, loader, context.lr, beta * momentum)
    state.update(momentum=momentum, start=start, distance=context.lr * steps)


def gradient_tracking(model: nn.Module, loader, context) -> None:
    """Peers also average their last directions, and correct theirs by the difference (Y. Liu et al., arXiv 2301.01313).

    The model needs a buffer `direction` that is aggregated, so messages are twice as large.
    """
    state, start = context.state, weights_of(model)
    correction = torch.zeros_like(start)
    if state:
        correction = state["correction"] + model.direction - state["direction"]
    steps = local_steps(model, loader, context.lr, correction)
    direction = (start - weights_of(model)) / (context.lr * steps)
    model.direction.copy_(direction)
    state.update(correction=correction, direction=direction)


def network(tracking: bool = False) -> nn.Module:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 24), nn.ReLU(), nn.Linear(24, 10))
    if tracking:
        model.register_buffer("direction", torch.zeros_like(weights_of(model)))
    return model


OPTIMISERS = {
    "plain gossip": {},
    "quasi-global momentum": {"training": {"fit": quasi_global_momentum}},
    "gradient tracking": {
        "training": {"fit": gradient_tracking},
        "model": {"name": network, "tracking": True, "aggregated_tensors": ["direction"]},
    },
    "exact diffusion": {"training": {"method": "exact_diffusion"}},
}


def accuracy(optimiser: str, rounds: int = 40) -> float:
    """Return the peers' mean accuracy on a ring of 16, where each has about two classes."""
    experiment = fedgen.Experiment(
        data={"clients": 16, "partition": {"name": "shards", "per_client": 2}, "standardise": True},
        model={"name": network},
        training={"steps": 3, "batch_size": 16, "optimizer": {"lr": 0.1}},
        federation={"mode": "gossip", "rounds": rounds, "evaluate_every": rounds},
        gossip={"topology": "ring"},
        runtime={"backend": "serial"},
        tracking={"report": False},
    ).replace(**OPTIMISERS[optimiser])
    with tempfile.TemporaryDirectory() as folder:
        return fedgen.run(experiment, f"{folder}/run").metrics["accuracy"]


if __name__ == "__main__":
    for name in OPTIMISERS:
        print(f"{name}: {100 * accuracy(name):.1f} %")
