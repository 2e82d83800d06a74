"""The native engine: against the reference engine on networks of any form, the same bits in any block, and what it
refuses."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from compiled import needs_kernels
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from fedgen import Experiment
from fedgen.contracts import Block, Samples
from fedgen.contracts.samples import Change
from fedgen.errors import SettingError
from fedgen.evaluation.losses import cross_entropy
from fedgen.federation import Federation
from fedgen.machine.native import library, perceptron
from fedgen.models.model import Model
from fedgen.streams import Streams
from fedgen.training.batches import draw_batches
from fedgen.training.engine_interface import Task, Trained, optimizer_steps_of
from fedgen.training.engines import native
from fedgen.training.engines.native import Native
from fedgen.training.engines.reference import Reference
from fedgen.training.optimizers import Adam, Adjustment, MaskedOptimizer, Optimizer, Sgd

CLASSES = 3
TOLERANCE = 1e-4
"""Most that a row may be off the reference engine's, relative to how far its client has moved (float32)."""


@st.composite
def networks(draw: Callable[..., Any]) -> list[nn.Module]:
    """Linear layers with and without bias, ReLU and dropout, in any order and number; widths around whole vectors."""
    widths = [*draw(st.lists(st.sampled_from([1, 3, 7, 8, 15, 16, 17, 33]), min_size=1, max_size=3)), CLASSES]
    between = st.lists(st.sampled_from([nn.ReLU(), nn.Dropout(0.3), nn.Dropout(0.0), nn.Flatten()]), max_size=3)
    layers: list[nn.Module] = [nn.Flatten(), *([nn.Dropout(0.2)] if draw(st.booleans()) else [])]
    for inner, outer in pairwise(widths):
        layers += [nn.Linear(inner, outer, bias=draw(st.booleans())), *draw(between)]
    return layers


OPTIMIZERS = st.builds(
    Sgd,
    lr=st.just(0.03),
    momentum=st.sampled_from([0.0, 0.9]),
    nesterov=st.booleans(),
    weight_decay=st.sampled_from([0.0, 0.1]),
) | st.builds(Adam, lr=st.just(0.01), epsilon=st.just(1e-3), weight_decay=st.sampled_from([0.0, 0.1]))

ADJUSTMENTS = st.builds(
    Adjustment, proximal=st.sampled_from([0.0, 0.1]), clip_norm=st.none() | st.sampled_from([0.1, 10.0])
)
COUNTS = st.lists(st.integers(1, 20), min_size=1, max_size=5)


def task_of(
    layers: list[nn.Module],
    counts: list[int],
    optimizer: Optimizer,
    adjustment: Adjustment | None = None,
    batch_size: int = 4,
    common: bool = False,
    control: bool = False,
) -> Task:
    """Two epochs of clients with `counts` samples; start rows and state are random, or one row for all."""
    model = Model(lambda: nn.Sequential(*layers), cross_entropy, {})
    n, m, d = len(counts), max(counts), model.layout.size
    inputs = next(layer.in_features for layer in layers if isinstance(layer, nn.Linear))
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(n, m, inputs, generator=generator)
    y = torch.randint(0, CLASSES, (n, m), generator=generator)
    start = 0.2 * torch.randn(1 if common else n, d, generator=generator).expand(n, -1)
    block = Block(torch.arange(n), start, Samples.of(x, y), torch.tensor(counts), {}, 4, Streams(0))
    state = {name: torch.rand(value.shape, generator=generator) / 10 for name, value in optimizer.state(start).items()}
    if "steps" in state:
        state["steps"] = torch.arange(1.0, n + 1)[:, None]
    added = 0.1 * torch.randn(n, d, generator=generator) if control else None
    return Task(
        model=model,
        start=start,
        samples=block.samples,
        batches=draw_batches(block, batch_size, 2, None),
        optimizer_steps=optimizer_steps_of(model, optimizer),
        optimizer_state=state,
        adjustment=replace(adjustment or Adjustment(), control=added),
        seeds=torch.arange(n),
    )


def assert_close(fast: Trained, slow: Trained, start: Tensor) -> None:
    moved = (slow.rows - start).norm(dim=1)
    assert ((fast.rows - slow.rows).norm(dim=1) <= TOLERANCE * moved + 1e-7).all()
    torch.testing.assert_close(fast.losses, slow.losses, rtol=TOLERANCE, atol=TOLERANCE)
    for name, value in slow.optimizer_state.items():
        torch.testing.assert_close(fast.optimizer_state[name], value, rtol=1e-3, atol=1e-5)


@pytest.mark.ci
@needs_kernels
@given(networks(), COUNTS, OPTIMIZERS, ADJUSTMENTS, st.integers(1, 17), st.booleans(), st.booleans())
@settings(max_examples=20)
def test_the_native_engine_matches_the_reference(
    layers: list[nn.Module],
    counts: list[int],
    optimizer: Optimizer,
    adjustment: Adjustment,
    batch_size: int,
    common: bool,
    control: bool,
) -> None:
    task = task_of(layers, counts, optimizer, adjustment, batch_size, common, control)
    assert_close(Native().train(task), Reference().train(task), task.start)


LAYERS = [nn.Flatten(), nn.Linear(300, 40), nn.ReLU(), nn.Dropout(0.5), nn.Linear(40, CLASSES)]
"""More inputs than a product takes at a time."""


@needs_kernels
@pytest.mark.parametrize("optimizer", [Sgd(), Sgd(momentum=0.9), Adam()], ids=["sgd", "momentum", "adam"])
@pytest.mark.parametrize("common", [True, False])
def test_a_client_has_the_same_bits_in_any_block(
    optimizer: Optimizer, common: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = task_of(LAYERS, [9, 1, 14, 3, 7], optimizer, common=common)
    whole = Native().train(task)
    monkeypatch.setattr(native, "KEPT_BYTES", 1)  # dropout has each client train in a call of its own
    for cut in (1, 2, 5):
        parts = [Native().train(part) for part in task.parts(cut)]
        assert torch.equal(torch.cat([part.rows for part in parts]), whole.rows)
        assert torch.equal(torch.cat([part.losses for part in parts]), whole.losses)
        for name, value in whole.optimizer_state.items():
            assert torch.equal(torch.cat([part.optimizer_state[name] for part in parts]), value)


@needs_kernels
def test_frozen_parameters_stay_unchanged() -> None:
    """As FedRep trains the head alone, with weight decay and momentum."""
    columns = torch.arange(0, 500, 3)
    task = task_of(LAYERS, [9, 4], MaskedOptimizer(inner=Sgd(momentum=0.9, weight_decay=0.1), columns=columns))
    trained = Native().train(task)
    assert_close(trained, Reference().train(task), task.start)
    assert torch.equal(trained.rows[:, columns], task.start[:, columns])


@needs_kernels
def test_samples_that_an_attack_has_changed_are_trained_on() -> None:
    task = task_of(LAYERS, [9, 4], Sgd())
    chosen = torch.arange(9).expand(2, -1) % 2 == 0
    change = Change(x=lambda x, places: 2 * x, y=lambda y, places: (y + 1) % CLASSES)
    changed = replace(task, samples=task.samples.changed(chosen, change))
    assert_close(Native().train(changed), Reference().train(changed), task.start)
    assert not torch.equal(Native().train(changed).rows, Native().train(task).rows)


@needs_kernels
def test_a_diverging_client_becomes_non_finite_and_affects_no_other() -> None:
    task = task_of(LAYERS, [9, 9], Sgd())
    start = task.start.clone()
    start[0] *= 1e30
    trained = Native().train(replace(task, start=start))
    assert not trained.rows[0].isfinite().all()
    assert torch.equal(trained.rows[1], Native().train(task).rows[1])


@needs_kernels
@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"index": np.full((2, 6, 4), 9)}, "a sample that its client does not hold"),
        ({"client_samples": np.full((2, 9), 18)}, "a sample that its client does not hold"),
        ({"sizes": np.full((2, 6), 5)}, "a sample that its client does not hold"),
        ({"y": np.full(18, CLASSES)}, "none of the classes"),
        ({"y": np.full(17, 0)}, r"takes whole arrays <f4\[17, 300\], not <f4\[18, 300\]"),
        ({"start": np.zeros((2, 5), np.float32)}, r"takes whole arrays <f4\[2, 12163\], not <f4\[2, 5\]"),
        ({"x": np.zeros((300, 18), np.float32).T}, "takes whole arrays <f4"),
    ],
    ids=["index", "place", "batch", "class", "samples", "columns", "order"],
)
def test_no_address_beyond_an_array_is_read(change: dict[str, Any], why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    task = task_of(LAYERS, [9, 9], Sgd())
    train = perceptron.train
    monkeypatch.setattr(native, "train", lambda layers, by, work, out: train(layers, by, replace(work, **change), out))
    with pytest.raises(ValueError, match=why):
        Native().train(task)


# What an experiment may ask for.


REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "layer": ({"model": {"name": "mlp", "norm": "layer"}}, "it has LayerNorm, and 'native' only Flatten, Linear, ReLU"),
    "loss": ({"model": {"loss": "own_loss:squares"}}, "its loss is not cross_entropy"),
    "statistics": ({"model": {"name": "mlp", "norm": "batch"}}, "it has running statistics"),
}


@needs_kernels
@pytest.mark.parametrize("case", REFUSED)
def test_unsupported_settings_are_refused_by_name(
    case: str, tiny: Callable[..., Experiment], user_module: Callable[[str, str], object]
) -> None:
    user_module("own_loss", "def squares(outputs, targets):\n    return (outputs**2).mean(1)\n")
    tables, why = REFUSED[case]
    with pytest.raises(SettingError, match=f"^training.engine 'native' .*{why}.*; use 'auto'$"):
        Federation(tiny(**{**tables, "training": {"engine": "native", **tables.get("training", {})}}))


@needs_kernels
def test_a_custom_optimiser_is_refused(
    tiny: Callable[..., Experiment], user_module: Callable[[str, str], object]
) -> None:
    user_module("own_steps", "from fedgen.training.optimizers import Sgd\n\n\nclass Slow(Sgd):\n    pass\n")
    with pytest.raises(SettingError, match=r"'native'.*Slow.*'auto'"):
        Federation(tiny(training={"engine": "native", "optimizer": {"name": "own_steps:Slow"}}))


@needs_kernels
def test_kernels_of_another_version_are_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """As after an update without a new installation; the arguments may have changed."""
    monkeypatch.setattr(library, "VERSION", library.VERSION + 1)
    assert library.library.__wrapped__() is None
