"""Models and blocks of clients for tests of the training engines."""

from typing import Any

import torch
from hypothesis import strategies as st
from torch import Tensor

from fedgen import registry
from fedgen.contracts import Block, Samples
from fedgen.evaluation.losses import cross_entropy
from fedgen.models.model import Model
from fedgen.streams import Streams
from fedgen.training.batches import draw_batches
from fedgen.training.engine_interface import Task, Trained, optimizer_steps_of
from fedgen.training.optimizers import Adjustment, Optimizer

TOLERANCE = 1e-4
"""Most that an engine's rows may be off the reference engine's, relative to how far the client has moved (float32)."""

CLASSES = 3

MODELS: dict[str, tuple[dict[str, Any], tuple[int, ...]]] = {
    "logistic": ({}, (5,)),
    "mlp": ({"hidden": (6, 4)}, (2, 3)),
    "cnn": ({"channels": (3,), "hidden": 5}, (2, 6, 6)),
    "mlp with dropout": ({"hidden": (6, 4), "dropout": 0.4}, (2, 3)),
}
"""Model -> its parameters, and the shape of the inputs it is tried on."""


def model_of(name: str) -> Model:
    parameters, shape = MODELS[name]
    network = registry.build("model", name.split()[0], parameters)
    return Model(lambda: network.module(shape, CLASSES), cross_entropy, {}, channels_last=name == "cnn")


def block_of(
    counts: list[int], shape: tuple[int, ...] = (1,), clients: list[int] | None = None, seed: int = 0
) -> Block:
    """Clients that hold `counts` random samples, padded with zeros; each client's data depends on its number only."""
    numbers = clients if clients is not None else list(range(len(counts)))
    x, y = torch.zeros(len(counts), max(counts), *shape), torch.zeros(len(counts), max(counts), dtype=torch.int64)
    for row, (client, count) in enumerate(zip(numbers, counts, strict=True)):
        generator = torch.Generator().manual_seed(1000 * seed + client)
        x[row, :count] = torch.randn(count, *shape, generator=generator)
        y[row, :count] = torch.randint(0, CLASSES, (count,), generator=generator)
    held = Samples.of(x, y)
    return Block(torch.tensor(numbers), torch.zeros(len(counts), 1), held, torch.tensor(counts), {}, 4, Streams(seed))


COUNTS = st.lists(st.integers(1, 9), min_size=1, max_size=5)


def task_of(
    name: str,
    counts: list[int],
    optimizer: Optimizer,
    batch_size: int,
    length: tuple[Any, Any],
    seed: int,
    adjusted: bool = False,
) -> Task:
    """A block of clients with random start rows and, where the optimiser keeps any, random optimiser state.

    Weights and state are small enough that nothing diverges: rounding would then grow without bound in every engine.
    """
    model = model_of(name)
    generator = torch.Generator().manual_seed(seed)
    block = block_of(counts, MODELS[name][1], seed=seed)
    start = 0.2 * torch.randn(len(counts), model.layout.size, generator=generator)
    state = {key: torch.rand(value.shape, generator=generator) / 10 for key, value in optimizer.state(start).items()}
    if "steps" in state:
        state["steps"] = torch.arange(1.0, len(counts) + 1)[:, None]
    control = 0.1 * torch.randn(start.shape, generator=generator)
    adjustment = Adjustment(proximal=0.1, clip_norm=1.0, control=control) if adjusted else Adjustment()
    batches = draw_batches(block, batch_size, *length)
    seeds = 100 * seed + torch.arange(len(counts))
    return Task(model, start, block.samples, batches, optimizer_steps_of(model, optimizer), state, adjustment, seeds)


def assert_close(fast: Trained, slow: Trained, start: Tensor) -> None:
    """Rows within TOLERANCE of how far each client moved, losses and optimiser state within TOLERANCE of their size."""
    moved = (slow.rows - start).norm(dim=1)
    assert (moved > 0).all()
    assert ((fast.rows - slow.rows).norm(dim=1) <= TOLERANCE * moved).all()
    torch.testing.assert_close(fast.losses, slow.losses, rtol=TOLERANCE, atol=TOLERANCE)
    assert fast.optimizer_state.keys() == slow.optimizer_state.keys()
    for name, value in slow.optimizer_state.items():
        assert ((fast.optimizer_state[name] - value).norm(dim=1) <= TOLERANCE * value.norm(dim=1)).all()
