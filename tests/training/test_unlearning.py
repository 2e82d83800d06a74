"""Backdoor unlearning: its parts against plain implementations, and runs that use it."""

import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from killed import Acting
from paths import ROOT
from scipy.optimize import brentq
from torch import Tensor, nn

from fedgen import Experiment, Result, resume, run
from fedgen.contracts.outputs import OutputForm
from fedgen.contracts.targets import Targets
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.machine.random_generator import DeviceNoise
from fedgen.models.model import Model
from fedgen.server.compare.reading import read_runs
from fedgen.server.run.result import RunStopped
from fedgen.server.run.trained.trained_model import trained_model
from fedgen.server.screen.run_view import view_for
from fedgen.server.store.stored_run import StoredRun
from fedgen.server.study.stress_test.cases import plan_cases
from fedgen.training import unlearning
from fedgen.training.unlearning import (
    MARGIN,
    Triggers,
    best_squares,
    invert_triggers,
    unlearn_backdoors,
    unlearning_loss,
    within_area,
)

Tiny = Callable[..., Experiment]
RunIn = Callable[..., Result]
ON = {"aggregation": {"unlearning_samples": 100}, "data": {"validation": 0.2}}


@pytest.fixture
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unlearning, "INVERSION_STEPS", 2)
    monkeypatch.setattr(unlearning, "TRAINING_STEPS", 2)


@pytest.mark.parametrize("area", [1 / 64, 0.25])
def test_the_projection_of_masks_is_that_of_a_root_finder(area: float) -> None:
    masks = 2 * DeviceNoise(0).normal(4, 1, 6, 9)
    for mask, projected in zip(masks, within_area(masks, area), strict=True):
        threshold = brentq(lambda t, mask=mask: float((mask - t).clamp(0, 1).mean()) - area, -20, 20)
        torch.testing.assert_close(projected, (mask - threshold).clamp(0, 1), atol=1e-4, rtol=0)


def test_the_loss_is_its_formula_sample_by_sample() -> None:
    noise = DeviceNoise(1)
    weights, old = noise.normal(2, 32, 3)
    images, y, chosen = noise.uniform(4, 2, 4, 4), torch.tensor([0, 2, 1, 1]), torch.tensor([1, 0, 0, 1])
    triggers = Triggers(noise.uniform(2, 1, 4, 4), noise.uniform(2, 2, 4, 4), torch.tensor([2, 1]), torch.zeros(2))
    total = torch.zeros(())
    for image, label, k in zip(images, y, chosen, strict=True):
        wanted = (image.flatten() @ old).softmax(0) / 2
        wanted[label] += 0.5
        stamped = ((1 - triggers.masks[k]) * image + triggers.masks[k] * triggers.patterns[k]).flatten() @ weights
        stamped[triggers.targets[k]] += MARGIN
        total -= wanted @ ((image.flatten() @ weights).log_softmax(0) + stamped.log_softmax(0))
    loss = unlearning_loss(lambda x: x.flatten(1) @ weights, lambda x: x.flatten(1) @ old, images, y, triggers, chosen)
    torch.testing.assert_close(loss, total / 8)


def test_the_grid_search_finds_a_trigger_that_has_no_gradient() -> None:
    def classify(x: Tensor) -> Tensor:
        corner = x[:, :, -3:, :3].mean((2, 3))
        return torch.stack([torch.zeros(len(x)), 5.0 * ((corner[:, 0] > 0.99) & (corner[:, 1] < 0.01))], 1)

    masks, colours = best_squares(classify, DeviceNoise(2).uniform(20, 2, 12, 16), 9 / 192, DeviceNoise(3))
    assert masks[1].sum() == masks[1, 0, -3:, :3].sum() == 9
    assert colours[1].flatten().tolist() == [1, 0]


def test_inversion_finds_the_place_colour_and_class_of_a_planted_trigger() -> None:
    def classify(x: Tensor) -> Tensor:
        patch = x[:, :, 9:13, 2:6].mean((2, 3))
        zero = torch.zeros(len(x))
        return torch.stack([zero, 10 * (patch[:, 0] - patch[:, 1]) - 5, zero], 1)

    found = invert_triggers(classify, DeviceNoise(2).uniform(20, 2, 16, 16), torch.arange(3), 1 / 16, DeviceNoise(3))
    assert found.masks[1, 0, 9:13, 2:6].mean() > 0.9
    assert found.patterns[1, :, 9:13, 2:6].mean((1, 2)).tolist() == pytest.approx([1, 0], abs=0.01)
    assert found.losses.argmin() == 1


@pytest.mark.ci
@pytest.mark.usefixtures("short")
@pytest.mark.parametrize("shape", [(8, 8), (3, 8, 10), (8, 10, 3)])
def test_any_image_layout_and_number_of_classes_and_nothing_else_changes(shape: tuple[int, ...]) -> None:
    x, y = DeviceNoise(4).uniform(5, *shape), torch.tensor([0, 3, 11, 12, 5])
    layers = lambda: nn.Sequential(nn.Flatten(), nn.Dropout(), nn.Linear(x[0].numel(), 13), nn.BatchNorm1d(13))  # noqa: E731
    model = Model(layers, nn.functional.cross_entropy, {})
    row = model.row_of(model.module).detach()
    before, generator = row.clone(), torch.get_rng_state()
    first, again, other = (unlearn_backdoors(model, row, x, y, 13, 0.05, seed) for seed in (7, 7, 8))
    assert first.isfinite().all()
    assert torch.equal(first, again)
    assert not torch.equal(first, other)
    assert torch.equal(row, before)
    assert torch.equal(model.row_of(model.module), before)
    assert torch.equal(torch.get_rng_state(), generator)


@pytest.mark.ci
def test_a_run_loses_its_backdoor_and_keeps_its_accuracy(tiny: Tiny, run_in: RunIn) -> None:
    attack = {"name": "backdoor", "size": 2, "corner": "bottom_left", "target": 4}
    experiment = tiny(
        data={"validation": 0.4},
        aggregation={"unlearning_samples": 500},
        model={"name": "mlp", "hidden": [32]},
        training={"steps": 10, "optimizer": {"lr": 0.3}},
        federation={"rounds": 21, "cohort": 1.0, "evaluate_every": 20},
        byzantine={"attack": attack, "clients": 3},
    )
    result = run_in(experiment)
    before, after = (record.metrics for record in result.records[-2:])
    assert before["backdoor_rate"] > 0.8
    assert after["backdoor_rate"] < 0.1
    assert after["accuracy"] > before["accuracy"] - 0.03
    assert result.best is None
    with pytest.raises(FedgenError, match="unlearning_samples"):
        trained_model(result.folder, None, True)


@pytest.mark.ci
def test_no_uncleaned_round_is_named_as_the_best(
    tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        "fedgen.server.rounds.star.unlearning.unlearn_backdoors", lambda model, row, *arguments: torch.zeros_like(row)
    )
    experiment = tiny(**ON, training={"steps": 10, "optimizer": {"lr": 0.3}}, tracking={"report": True})
    result = run(experiment, tmp_path / "run", observers=[view_for(sys.stdout)])
    first, last = (record.metrics for record in result.records)
    assert first["validation_accuracy"] > last["validation_accuracy"]
    assert "best model" not in capsys.readouterr().out
    assert "chosen by" not in result.report.read_text()
    assert StoredRun(result.folder).best("validation_accuracy") is None
    assert read_runs([result.folder])[0].chosen("accuracy") == last["accuracy"]


def test_trusted_samples_neither_validate_nor_belong_to_clients_or_the_rule(tiny: Tiny) -> None:
    aggregation = {"rule": {"name": "fltrust", "root_samples": 40}, "unlearning_samples": 100}
    federation = Federation(tiny(data=ON["data"], aggregation=aggregation))
    assert len(federation.unlearning_indices) == 100
    together = (
        torch.cat([federation.root_indices, federation.unlearning_indices, federation.validation_indices]).sort().values
    )
    assert torch.equal(together, Federation(tiny(data=ON["data"])).validation_indices)


@pytest.mark.ci
@pytest.mark.usefixtures("short")
def test_a_resumed_run_has_the_same_hash(tiny: Tiny, run_in: RunIn, tmp_path: Path) -> None:
    experiment = tiny(**ON, federation={"rounds": 3}, runtime={"checkpoint_every": 1})
    whole = run_in(experiment)
    assert whole.sha256 != run_in(experiment.replace(aggregation={"unlearning_samples": 0}), "plain").sha256
    with pytest.raises(RunStopped):
        run(experiment, tmp_path / "stopped", observers=[Acting(lambda: signal.raise_signal(signal.SIGINT))])
    assert resume(tmp_path / "stopped").sha256 == whole.sha256


@pytest.mark.release
@pytest.mark.usefixtures("short")
def test_it_runs_on_the_gpu(on_both: Callable[..., tuple[Result, Result]]) -> None:
    _, there = on_both(**ON)
    assert there.state == "completed"


@pytest.mark.ci
def test_the_baselines_of_a_stress_test_do_not_unlearn(tiny: Tiny) -> None:
    cases = plan_cases(tiny(**ON), [], ["none"], quick=False)
    unlearns = {
        rule: "aggregation.unlearning_samples" not in settings for (rule, _), settings in cases.settings.items()
    }
    assert unlearns == {"": False, "mean": True}


@pytest.mark.parametrize(
    ("tables", "reason"),
    [
        ({"data": {"validation": 0.01}}, "data.validation = 0.01 leaves 14; raise"),
        ({"federation": {"mode": "gossip"}}, "needs a server"),
        (
            {
                "data": {
                    "dataset": {"name": "table", "path": str(ROOT / "examples" / "patients.csv"), "label": "diabetes"}
                }
            },
            "classify images",
        ),
        ({"training": {"method": "ditto"}}, "one global classifier"),
        ({"training": {"method": "spsa", "steps": None}}, "one global classifier"),
        ({"model": {"name": "mlp", "trained": "head"}}, "some are frozen"),
        ({"privacy": {"epsilon": 3.0}}, "without noise"),
    ],
)
def test_it_is_refused_where_it_cannot_work(tables: dict[str, Any], reason: str, tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=f"unlearning_samples = 100 .*{reason}"):
        Federation(tiny(**ON | tables))


@pytest.mark.ci
@pytest.mark.usefixtures("short")
@pytest.mark.parametrize("scale", ["logits", "probabilities"])
def test_one_output_is_unlearned_as_the_second_of_two_logits(scale) -> None:
    class Padded(nn.Module):
        def forward(self, outputs):
            return nn.functional.pad(outputs, (1, 0))

    def unlearned(last, form):
        model = Model(lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 1), last), cross_entropy, {}, form=form)
        return unlearn_backdoors(model, model.row_of(model.module).detach(), x, y, 2, 0.05, seed=7)

    x, y, cross_entropy = DeviceNoise(4).uniform(6, 1, 8, 8), torch.arange(6) % 2, nn.functional.cross_entropy
    form = OutputForm(Targets("classes", 2, ("0", "1")), scale, binary=True)
    found = unlearned(nn.Identity() if scale == "logits" else nn.Sigmoid(), form)
    torch.testing.assert_close(found, unlearned(Padded(), None), atol=1e-3, rtol=0)
