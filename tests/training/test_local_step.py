"""A local step of the sequential engine: what it asks of a GPU, gradient accumulation and activation checkpointing."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from tracer import Counts, Tracer

from fedgen import Experiment
from fedgen.contracts import Block
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.models.inspection import find_frozen

Tiny = Callable[..., Experiment]


class Residual(nn.Module):
    def __init__(self, norm: bool = True, dropout: float = 0.0) -> None:
        super().__init__()
        layers = [
            layer
            for _ in range(2)
            for layer in (nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4) if norm else nn.Identity(), nn.Tanh())
        ]
        self.layers = nn.Sequential(*layers, nn.Dropout(dropout))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.layers(x)  # type: ignore[no-any-return]


class ResNet(nn.Sequential):
    def __init__(self, norm: bool = True, dropout: float = 0.0) -> None:
        blocks = (Residual(norm, dropout) for _ in range(8))
        super().__init__(nn.Conv2d(1, 4, 1), *blocks, nn.Flatten(), nn.Linear(256, 10))


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True) for _ in range(2))
        self.last = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        x = x[:, 0]
        for layer in self.layers:
            x = layer(x)
        return self.last(x.flatten(1))  # type: ignore[no-any-return]


def first_block(federation: Federation, clients: int = 1) -> Block:
    return federation.block(torch.arange(clients), federation.method.initial_state(0)["model"], {}, 0)


def plain_step(tracer: Tracer, federation: Federation) -> Counts:
    """Of torch's optimiser with its default for GPUs, on a batch that is there already."""
    trainer = federation.learner.trainer
    module = trainer.model.fresh()
    optimizer = trainer.optimizer.reference([*module.parameters()])
    optimizer.param_groups[0]["foreach"] = True
    block = first_block(federation)
    x, y = block.x[0, : trainer.batch_size], block.y[0, : trainer.batch_size]
    for _ in range(2):
        with tracer.counting() as counts:
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
    return counts


MODELS = {"resnet-18": {"name": "resnet", "depth": 18}, "transformer": {"name": Transformer}}


@pytest.mark.ci
@pytest.mark.release(only=["sgd-resnet-18", "adam-resnet-18"])
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("optimizer", [{}, {"momentum": 0.9}, {"name": "adam"}], ids=["sgd", "momentum", "adam"])
def test_a_step_has_the_syncs_and_launches_of_a_plain_loop(model: str, optimizer: dict[str, Any], tiny: Tiny) -> None:
    training = {"device": "cuda", "engine": "sequential", "batch_size": 4, "optimizer": optimizer}
    with Tracer() as tracer:
        federation = Federation(tiny(model=MODELS[model], training=training))
        block = first_block(federation)
        counted = []
        for steps in (1, 1, 2):  # the first one makes the module
            with tracer.counting() as counts:
                replace(federation.learner.trainer, steps=steps).train(block)
            counted.append(counts)
        plain = plain_step(tracer, federation)
    _, one, two = counted
    assert two.syncs - one.syncs == plain.syncs == 0, two.where("syncs")
    assert two.launches - one.launches <= 1.1 * plain.launches, two.where("launches")


class ChangesItsInput(nn.Linear):
    def __init__(self) -> None:
        super().__init__(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.clamp_(max=0.5).flatten(1))


@pytest.mark.release
@pytest.mark.parametrize("gathered_bytes", [1, 2_500, 1 << 20])
def test_a_gpu_that_gathers_many_batches_at_once_takes_the_steps_of_the_host(
    gathered_bytes: int, tiny: Tiny, gpu: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedgen.training.loader.GATHERED_BYTES", gathered_bytes)
    results = []
    for device in ("cpu", "cuda"):
        training = {"device": device, "engine": "sequential", "batch_size": 4, "steps": 5}
        federation = Federation(tiny(model={"name": ChangesItsInput}, training=training))
        results.append(federation.learner.trainer.train(first_block(federation, 2)))
    torch.testing.assert_close(results[1].rows.cpu(), results[0].rows)
    torch.testing.assert_close(results[1].losses.cpu(), results[0].losses)


def trained(tiny: Tiny, model: dict[str, Any], **training: Any) -> tuple[Tensor, Tensor, int]:
    """(rows, losses, peak bytes) of two clients on the mock GPU."""
    settings = {"device": "cuda", "engine": "sequential", "batch_size": 30, "steps": 2, **training}
    with Tracer() as tracer:
        federation = Federation(tiny(data={"clients": 4}, model=model, training=settings))
        block = first_block(federation, 2)
        before = sum(tracer.allocated.values())
        with tracer.counting() as counts:
            result = federation.learner.trainer.train(block)
        return result.rows.cpu(), result.losses.cpu(), counts.peak - before


@pytest.mark.ci
@pytest.mark.release(unless=["model1"])
@pytest.mark.parametrize("model", [{"name": ResNet, "norm": False}, {"name": Transformer}])
def test_accumulated_gradients_are_those_of_the_whole_batch(model: dict[str, Any], tiny: Tiny) -> None:
    momentum = {"name": "sgd", "lr": 0.01, "momentum": 0.9}
    rows, losses, peak = trained(tiny, model, optimizer=momentum, clip_norm=1.0)
    accumulated = trained(tiny, model, optimizer=momentum, clip_norm=1.0, micro_batch_size=12)
    torch.testing.assert_close(accumulated[:2], (rows, losses))
    assert accumulated[2] < 0.6 * peak


class Normalised(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10))


@pytest.mark.release
def test_no_micro_batch_is_a_single_sample_where_a_module_normalises_over_its_batch(tiny: Tiny) -> None:
    assert trained(tiny, {"name": Normalised}, batch_size=5, micro_batch_size=2)[0].isfinite().all()


@pytest.mark.release
@pytest.mark.parametrize(
    "model",
    [
        {"name": ResNet, "dropout": 0.3},
        {"name": ResNet, "norm": False, "trained": {"name": "names", "patterns": ["2.layers.3*", "10.*"]}},
    ],
    ids=["statistics and dropout", "cached layers"],
)
def test_checkpointed_activations_change_no_bit(
    model: dict[str, Any], tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(find_frozen, "MIN_FROZEN_PARAMETERS", 1)
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path))
    results = []
    for checkpoints in (False, True):
        federation = Federation(tiny(model=model, training={"checkpoint_activations": checkpoints, "steps": 2}))
        assert federation.learner.model.frozen.in_training == ("trained" in model)
        results.append(federation.learner.trainer.train(first_block(federation, 2)))
    torch.testing.assert_close(*((each.rows, each.buffers) for each in results), rtol=0, atol=0)


@pytest.mark.release
def test_checkpointed_activations_save_memory(tiny: Tiny) -> None:
    peaks = [trained(tiny, {"name": ResNet}, checkpoint_activations=each)[2] for each in (False, True)]
    assert peaks[1] < 0.6 * peaks[0]


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"training": {"micro_batch_size": 2, "engine": "vmap"}}, "no effect with training.engine = .vmap"),
        ({"training": {"checkpoint_activations": True, "method": "spsa", "steps": None}}, "computes no gradients"),
        ({"training": {"micro_batch_size": 2}, "privacy": {"epsilon": 1.0, "unit": "sample"}}, "DP-SGD decides itself"),
        ({"training": {"checkpoint_activations": True}}, "has no blocks to recompute"),
        ({"model": {"frozen_dtype": "bfloat16"}}, "no weight matrix is frozen"),
    ],
)
def test_settings_that_cannot_save_memory_are_refused(tables: dict[str, Any], message: str, tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=message):
        Federation(tiny(**tables))
