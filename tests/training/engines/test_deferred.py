"""The deferred engine: against plain steps, its sums against its rows, and where it is chosen."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from training_tasks import COUNTS, TOLERANCE, assert_close, task_of

from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.training.engine_interface import Task
from fedgen.training.engines import deferred
from fedgen.training.engines.deferred import Deferred
from fedgen.training.engines.reference import Reference
from fedgen.training.engines.stacked import Stacked
from fedgen.training.optimizers import Adam, Sgd

FEW = st.tuples(st.none(), st.integers(1, 5)) | st.tuples(st.integers(1, 3), st.none())
NAMES = ["logistic", "mlp", "mlp with dropout"]


def plain(name: str, counts: list[int], batch_size: int, length: tuple[Any, Any], seed: int, common: bool) -> Task:
    """Steps of SGD alone, from one start row or from one for each client."""
    task = task_of(name, counts, Sgd(lr=0.03), batch_size, length, seed)
    return replace(task, start=task.start[:1].expand(len(counts), -1)) if common else task


@pytest.mark.ci
@pytest.mark.parametrize("name", NAMES)
@given(COUNTS, st.integers(1, 5), FEW, st.integers(0, 9), st.booleans())
@settings(max_examples=30)
def test_updates_equal_those_of_the_reference_engine(
    name: str, counts: list[int], batch_size: int, length: tuple[int | None, int | None], seed: int, common: bool
) -> None:
    task = plain(name, counts, batch_size, length, seed, common)
    assert_close(Deferred().train(task), Reference().train(task), task.start)


@pytest.mark.ci
@pytest.mark.parametrize("name", NAMES)
@given(COUNTS, st.integers(1, 5), FEW, st.integers(0, 9))
@settings(max_examples=30)
def test_sum_and_norms_equal_those_of_the_reference_updates(
    name: str, counts: list[int], batch_size: int, length: tuple[int | None, int | None], seed: int
) -> None:
    task = plain(name, counts, batch_size, length, seed, common=True)
    shares = torch.tensor(counts, dtype=torch.float64)
    found = Deferred().add(task, shares)
    assert found is not None
    changes = (Reference().train(task).rows - task.start).double()
    largest = float((shares @ changes.abs()).max())
    torch.testing.assert_close(found.total, shares @ changes, rtol=TOLERANCE, atol=TOLERANCE * largest)
    torch.testing.assert_close(found.norms, changes.norm(dim=1), rtol=TOLERANCE, atol=0)


def test_a_diverging_client_is_detected_by_its_norm() -> None:
    task = plain("mlp", [4, 4], 2, (None, 3), 0, common=True)
    task.samples.pool_x[:4] *= 1e30
    found = Deferred().add(task, torch.ones(2, dtype=torch.float64))
    assert found is not None
    assert found.norms.isfinite().tolist() == [False, True]


@pytest.mark.parametrize("case", ["many samples", "another optimiser", "momentum"])
def test_other_steps_have_the_bits_of_the_stacked_engine(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    optimizer = {"another optimiser": Adam(), "momentum": Sgd(momentum=0.5)}.get(case, Sgd())
    if case == "many samples":
        monkeypatch.setattr(deferred, "TOGETHER", 5)
    task = task_of("mlp", [4, 2], optimizer, 2, (None, 3), 0)
    assert torch.equal(Deferred().train(task).rows, Stacked().train(task).rows)
    assert Deferred().add(task, torch.ones(2)) is None


WIDE = {"name": "mlp", "hidden": (600, 400)}


@pytest.mark.parametrize(
    ("tables", "engine"),
    [
        ({"model": WIDE}, "deferred"),
        ({"model": {"name": "mlp", "hidden": (600,)}, "training": {"optimizer": "adamw"}}, "stacked"),
        ({"model": {"name": "cnn", "hidden": 2_000, "padding": 1}}, "stacked"),
        ({"model": WIDE, "training": {"method": "spsa", "steps": None}}, "stacked"),
    ],
    ids=["wide", "narrow", "convolutions", "no gradients"],
)
def test_auto_chooses_deferred_for_wide_networks_of_linear_layers(
    tables: dict[str, Any], engine: str, tiny: Callable[..., Experiment]
) -> None:
    assert Federation(tiny(**tables)).engine == engine
