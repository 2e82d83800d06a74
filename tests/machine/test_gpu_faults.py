"""Faults of training and evaluation that only a GPU would show, found on the mock GPU."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pretended
import pytest
import torch
from torch import Tensor, nn
from tracer import Tracer

from fedgen import Experiment, Result
from fedgen.errors import FedgenError, SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy, cross_entropy, token_cross_entropy
from fedgen.evaluation.measure import BLOCK
from fedgen.federation import Federation
from fedgen.federation.defaults.resolve_auto import coordinates_on_host, resolve_device
from fedgen.machine.device import HOST, OutOfMemory
from fedgen.models import chunked_evaluation
from fedgen.models.inspection import find_frozen
from fedgen.models.model import Model

Tiny = Callable[..., Experiment]
RunIn = Callable[..., Result]


def made_for_inference() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.5)).eval()


@pytest.mark.parametrize("settled", [False, True])
def test_a_module_that_is_made_in_evaluation_mode_trains_in_training_mode(settled: bool, gpu: torch.device) -> None:
    model = Model(made_for_inference, cross_entropy, {}, changes_only_weights=settled)
    for placed in (model, model.replace(device=gpu)):
        assert all(part.training for part in placed.scratch.modules())


VOCABULARY, LENGTH = 100, 16


def language_model() -> nn.Module:
    return nn.Sequential(nn.Embedding(VOCABULARY, 4), nn.Linear(4, VOCABULARY))


def evaluated(capacity: int) -> tuple[Tensor, int]:
    """(losses of a block of texts, peak bytes) on a GPU of this size."""
    x = torch.randint(VOCABULARY, (BLOCK, LENGTH), generator=torch.Generator().manual_seed(0))
    with Tracer(capacity=capacity) as tracer, tracer.counting() as counts:
        model = Model(language_model, token_cross_entropy, {}, device=pretended.GPU)
        texts = x.to(pretended.GPU)
        return model.evaluate(model.row_of(model.module), texts, texts)["loss"].cpu(), counts.peak


@pytest.mark.ci
def test_evaluation_holds_the_outputs_of_one_part_and_halves_it_on_a_full_gpu() -> None:
    part_bytes = 4 * VOCABULARY * chunked_evaluation.TOKENS
    losses, peak = evaluated(1 << 30)
    assert peak < 3 * part_bytes < 4 * VOCABULARY * LENGTH * BLOCK
    in_smaller_parts, _ = evaluated(part_bytes)
    torch.testing.assert_close(in_smaller_parts, losses)


def test_a_sample_that_does_not_fit_ends_the_evaluation() -> None:
    sizes = []

    def forward(x: Tensor) -> Tensor:
        sizes.append(len(x))
        raise torch.OutOfMemoryError

    with pytest.raises(OutOfMemory):
        chunked_evaluation.measured_in_parts(forward, lambda outputs, y: {}, torch.zeros(5), torch.zeros(5), 64)
    assert sizes == [5, 2, 1]


def test_a_gpu_evaluates_images_in_parts(gpu: torch.device, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunked_evaluation, "PIXELS_ON_GPU", 40 * 64)
    model = Model(lambda: nn.Sequential(nn.Conv2d(1, 3, 8), nn.Flatten()), cross_entropy, {}, device=gpu)
    sizes: list[int] = []
    model.module.register_forward_pre_hook(lambda module, inputs: sizes.append(len(inputs[0])))
    x, y = torch.rand(100, 1, 8, 8).to(gpu), torch.zeros(100, dtype=torch.int64).to(gpu)
    assert model.evaluate(model.row_of(model.module), x, y)["loss"].shape == (100,)
    assert sizes == [2, 2, 40, 40, 20]


class Reader(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.last = nn.LSTM(8, 6, batch_first=True), nn.Linear(6, 10)

    def forward(self, x: Tensor) -> Tensor:
        self.lstm.flatten_parameters()
        return self.last(self.lstm(x.reshape(-1, 8, 8))[0][:, -1])  # type: ignore[no-any-return]


def flatten_as_cudnn(layer: nn.RNNBase) -> None:
    with torch.no_grad():
        for weight in layer.parameters():
            weight.set_(weight.clone())  # type: ignore[call-overload]


@pytest.mark.release
@pytest.mark.parametrize("training", [{"engine": "sequential"}, {"method": "spsa", "steps": None}])
def test_an_lstm_that_flattens_its_parameters_learns_the_same(
    training: dict[str, Any], tiny: Tiny, run_in: RunIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = tiny(model={"name": Reader}, training=training)
    plain = run_in(experiment, "plain")
    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_as_cudnn)
    assert run_in(experiment, "cudnn").sha256 == plain.sha256


class Tied(nn.Linear):
    def __init__(self) -> None:
        super().__init__(64, 10)
        self.other = nn.Parameter(torch.zeros(10, 64))

    def forward(self, x: Tensor) -> Tensor:
        self.weight.data = self.other.data
        return super().forward(x.flatten(1))


def test_a_module_that_moves_a_parameter_out_of_the_row_is_reported(tiny: Tiny) -> None:
    federation = Federation(tiny(model={"name": Tied}, training={"engine": "sequential"}))
    block = federation.block(torch.arange(1), federation.method.initial_state(0)["model"], {}, 0)
    with pytest.raises(FedgenError, match=r"Tied.*'weight'.*other memory"):
        federation.learner.trainer.train(block)


class RoundsLikeTf32(pretended.PretendedGpu):
    def observe(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        if func is torch.ops.aten.addmm.default and isinstance(result, pretended.OnGpu):
            result.held.view(torch.int32).bitwise_and_(-1 << 13)


@pytest.mark.release
def test_cached_outputs_of_frozen_layers_stay_with_their_device_and_precision(
    tiny: Tiny, run_in: RunIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(find_frozen, "MIN_FROZEN_PARAMETERS", 1)

    def head(folder: str, **training: str) -> Experiment:
        model = {"name": "mlp", "trained": "head"}
        return tiny(model=model, training=training, runtime={"data_dir": str(tmp_path / folder)})

    alone = run_in(head("clean"), "alone")
    with RoundsLikeTf32():
        run_in(head("used", device="cuda"), "float32")
        run_in(head("used", device="cuda", precision="tf32"), "tf32")
    assert run_in(head("used"), "after").sha256 == alone.sha256
    assert len([*(tmp_path / "used").glob("frozen/*.sqlite")]) == 3


@pytest.mark.parametrize("loss", [cross_entropy, WeighedCrossEntropy((0.5, 1.0, 2.0), 0.1)])
def test_a_loss_copies_nothing_from_the_host_and_agrees_with_it(loss: Callable[[Tensor, Tensor], Tensor]) -> None:
    outputs, y = torch.randn(5, 3, requires_grad=True), torch.tensor([0, 2, 1, 1, 0])
    (expected,) = torch.autograd.grad(loss(outputs, y).sum(), outputs)
    with Tracer() as tracer:
        there, targets = outputs.to(pretended.GPU), y.to(pretended.GPU)
        torch.testing.assert_close(loss(there, targets).cpu(), loss(outputs, y))
        with tracer.counting() as counts:
            (gradient,) = torch.autograd.grad(loss(there, targets).sum(), there)
            torch.func.vmap(loss)(there[None], targets[None])
        assert counts.syncs == 0, counts.where("syncs")
        torch.testing.assert_close(gradient.cpu(), expected)


@pytest.mark.ci
def test_a_coordinator_without_a_gpu_builds_a_run_for_gpu_workers(tiny: Tiny) -> None:
    experiment = tiny(training={"device": "cuda"}, runtime={"backend": "ray"})
    coordinator = Federation(experiment)
    assert coordinator.learner.device == HOST
    with pytest.raises(SettingError, match="expected a GPU"):
        Federation(experiment, on_host=False)
    with pretended.PretendedGpu():
        worker = Federation(experiment, on_host=False)
        assert worker.learner.device == pretended.GPU
    assert worker.experiment == coordinator.experiment


def test_auto_follows_the_gpus_of_a_cluster(tiny: Tiny) -> None:
    auto = tiny(training={"device": "auto"})
    assert [resolve_device(auto, gpus).training.device for gpus in (0, 4)] == ["cpu", "cuda"]
    assert resolve_device(tiny(), 4).training.device == "cpu"


@pytest.mark.parametrize(
    ("runtime", "variables", "expected"),
    [
        ({"backend": "auto"}, {}, False),
        ({"backend": "auto", "address": "head:6379"}, {}, True),
        ({"backend": "auto"}, {"RAY_ADDRESS": "head:6379"}, True),
        ({"backend": "serial"}, {"RAY_ADDRESS": "head:6379"}, False),
    ],
)
def test_only_the_coordinator_of_ray_workers_stays_on_the_host(
    runtime: dict[str, str], variables: dict[str, str], expected: bool, tiny: Tiny
) -> None:
    assert coordinates_on_host(tiny(runtime=runtime), variables) == expected
