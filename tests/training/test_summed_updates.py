"""Updates that are added without being written: the sum, the admission and the metrics of written ones."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from compiled import needs_kernels

from fedgen import Experiment
from fedgen.clients import cohort
from fedgen.clients.cohort import BlockClients, ExchangeInputs, TrainedBlock, train_block
from fedgen.clients.reduction import KeepRows, reduction_of
from fedgen.federation import Federation

Tiny = Callable[..., Experiment]
CLIENTS = torch.arange(6)
ENGINES = [pytest.param("native", marks=needs_kernels), "deferred"]


def adding(tiny: Tiny, engine: str, **tables: Any) -> Federation:
    training = {"engine": engine, "batch_size": 4, "epochs": 2, "steps": None, **tables.pop("training", {})}
    return Federation(tiny(model={"name": "mlp"}, training=training, **tables))


def trained(federation: Federation, summed: bool = True) -> TrainedBlock:
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    reduction = reduction_of(federation, broadcast) if summed else KeepRows()
    return train_block(federation, ExchangeInputs(0, broadcast, reduction), BlockClients(CLIENTS, {}))


def written(federation: Federation, monkeypatch: pytest.MonkeyPatch) -> TrainedBlock:
    """What the block returns where every row is written."""
    with monkeypatch.context() as patch:
        patch.setattr(cohort, "_sum_block", lambda *_: None)
        return trained(federation)


def assert_alike(one: TrainedBlock, other: TrainedBlock) -> None:
    assert one.total is not None
    assert other.total is not None
    torch.testing.assert_close(one.total, other.total, rtol=1e-6, atol=1e-6 * float(other.total.abs().max()))
    assert one.report.rejected == other.report.rejected
    assert torch.equal(one.report.clients, other.report.clients)
    assert torch.equal(one.report.weights, other.report.weights)
    assert torch.equal(one.report.metrics["train_loss"], other.report.metrics["train_loss"])


@pytest.mark.covering_set
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("weights", ["samples", "equal"])
@pytest.mark.parametrize("model", [{}, {"dropout": 0.5}], ids=["plain", "dropout"])
def test_the_sum_equals_that_of_materialised_updates(
    weights: str, model: dict[str, Any], engine: str, tiny: Tiny, monkeypatch: pytest.MonkeyPatch
) -> None:
    federation = adding(tiny, engine, aggregation={"weights": weights})
    found = trained(federation)
    assert not found.chunks
    assert_alike(found, written(federation, monkeypatch))


@pytest.mark.ci
@pytest.mark.parametrize("engine", ENGINES)
def test_a_client_is_rejected_as_if_its_update_were_materialised(
    engine: str, tiny: Tiny, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths = trained(adding(tiny, engine), summed=False).chunks
    longest = max(float(torch.cat([chunk.value for chunk in lengths], 1).norm(dim=1).median()), 1e-9)
    federation = adding(tiny, engine, aggregation={"norm_limit": longest})
    found = trained(federation)
    assert 0 < len(found.report.rejected) < len(CLIENTS)
    assert_alike(found, written(federation, monkeypatch))


WRITTEN: dict[str, dict[str, Any]] = {
    "a method that sends other rows": {"training": {"method": "fednova"}},
    "state of clients": {"training": {"optimizer": {"name": "sgd", "momentum": 0.5}, "keep_optimizer": True}},
    "attackers": {"byzantine": {"attack": "sign_flip", "clients": 3}},
    "a release": {"privacy": {"release": {"name": "central", "clip": 0.1, "multiplier": 1.0}}},
    "another engine": {"training": {"engine": "stacked"}},
}


@pytest.mark.covering_set
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("case", WRITTEN)
def test_updates_are_materialised_where_they_are_needed(
    case: str, engine: str, tiny: Tiny, monkeypatch: pytest.MonkeyPatch
) -> None:
    federation = adding(tiny, engine, **WRITTEN[case])
    found = trained(federation)
    expected = written(federation, monkeypatch)
    assert found.total is not None
    assert expected.total is not None
    assert torch.equal(found.total, expected.total)
