"""A run that is no better than a constant prediction says so."""

from itertools import product

import numpy as np
import pytest
import torch

import fedgen
from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OutputForm
from fedgen.evaluation.adapting import adapted
from fedgen.evaluation.constant import constant_scores
from fedgen.evaluation.measure import finish_metric
from fedgen.server.run.notes.baseline import beats_constant
from fedgen.server.screen.run_view import end_line

MAJORITY = "no better than always predicting the majority class"
SLOW = {"optimizer": {"lr": 1e-6}}


@pytest.mark.ci
def test_the_last_line_and_the_report_warn_until_the_run_beats_the_baseline(tiny, run_in):
    short = {"training": {"optimizer": {"lr": 0.05}}, "federation": {"rounds": 1}, "experiment": {"seed": 0}}
    result = run_in(tiny(**short, tracking={"report": True}))
    assert result.state == "completed"
    assert MAJORITY in end_line(result)
    assert MAJORITY in result.report.read_text()
    assert fedgen.resume(result.folder, rounds=60, overrides={"tracking.report": False}).message == ""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "cause"),
    [
        ({"training": SLOW}, "hardly fallen"),
        ({"training": SLOW, "model": {"metrics": ["balanced_accuracy"]}}, "hardly fallen"),
        ({"training": {"optimizer": {"lr": 1e3}, "steps": 5}, "model": {"name": "mlp"}}, "lower training.optimizer.lr"),
        ({"training": SLOW, "byzantine": {"attack": "sign_flip", "clients": 3}}, "'sign_flip'"),
        ({"training": SLOW, "privacy": {"epsilon": 1.0, "clip": 1e-6}}, "privacy noise"),
    ],
)
def test_the_likely_cause_is_named(tables, cause, tiny, run_in):
    message = run_in(tiny(**tables, experiment={"seed": 0})).message
    assert MAJORITY in message
    assert cause in message


@pytest.mark.ci
@pytest.mark.parametrize(
    ("loss", "has_learned"), [("mean_squared_error", False), (torch.nn.MSELoss(), False), ("huber", True)]
)
def test_only_a_model_that_fits_its_training_samples_overfits(loss, has_learned, tiny, run_in, tmp_path):
    """The targets are far from 0, so the training loss falls a long way before it reaches that of their mean."""
    x = np.linspace(-1, 1, 400)
    y = 3 * x if has_learned else 6 + np.cos(40 * x)
    test = {"x_test": x[:, None].astype(np.float32), "y_test": -y if has_learned else y}
    data = features(tmp_path, y_train=y, targets="numbers", **test) | {"standardise_targets": False}
    model, lr = {"loss": loss, "metrics": ["r_squared"]}, 0.3 if has_learned else 0.01
    message = run_in(
        tiny(data=data, model=model, training={"optimizer": {"lr": lr}}, federation={"rounds": 10})
    ).message
    assert ("overfit" in message, "no better than a constant's" in message) == (has_learned, not has_learned)


def features(tmp_path, **arrays):
    np.savez(tmp_path / "own.npz", x_train=np.linspace(-1, 1, 400, dtype=np.float32)[:, None], **arrays)
    return {"dataset": {"name": "features", "path": str(tmp_path / "own.npz")}}


@pytest.mark.ci
def test_imbalanced_classes_are_named(tiny, run_in, tmp_path):
    data = features(tmp_path, y_train=(np.arange(400) % 10 == 0).astype(int))
    result = run_in(tiny(data=data, training={"optimizer": {"lr": 0.5}}, federation={"rounds": 10}))
    assert result.metrics["accuracy"] == result.baseline == 0.9
    assert "imbalanced" in result.message


@pytest.mark.ci
@pytest.mark.parametrize(("lr", "has_learned"), [(1e-6, False), (0.3, True)])
def test_a_regression_is_compared_with_a_constant(lr, has_learned, tiny, run_in, tmp_path):
    data = features(tmp_path, y_train=np.linspace(3, 5, 400), targets="numbers")
    model = {"loss": "mean_squared_error", "metrics": []}
    result = run_in(tiny(data=data, model=model, training={"optimizer": {"lr": lr}}, federation={"rounds": 10}))
    assert ("predicting one number" not in result.message) == has_learned


@pytest.mark.parametrize(
    ("kind", "shape", "names"),
    [
        ("classes", (), "accuracy balanced_accuracy f1 precision recall binary_f1"),
        ("labels", (3,), "label_accuracy exact_match_accuracy label_f1 f1 precision"),
        ("masks", (4, 4), "accuracy dice iou f1"),
        ("tokens", (5,), "token_accuracy"),
    ],
)
@pytest.mark.parametrize("classes", [2, 3])
def test_the_best_constant_prediction_fails_the_baseline_check_and_a_good_one_passes(kind, shape, names, classes):
    generator = torch.Generator().manual_seed(0)
    classes, values = (3, 2) if kind == "labels" else (classes, classes)
    y = (values * torch.rand(60, *shape, generator=generator) ** 2).long()
    dataset = Dataset("toy", y.float(), y, y.float(), y, tuple("abc"[:classes]), kind=kind)
    form = OutputForm(dataset.targets)
    for name in set(names.split()) - ({"binary_f1"} if classes > 2 else set()):
        metric = adapted(registry.build("metric", name, {}, targets=dataset.targets), form)
        scores = []
        for signs in product([-1.0, 1.0], repeat=classes):
            outputs = torch.tensor(signs).expand(60, *(() if kind == "labels" else shape), -1)
            values = metric(outputs.movedim(-1, 1) if kind == "masks" else outputs, dataset.y)
            scores.append(finish_metric(metric, values.double(), dataset.y))
        assert constant_scores(dataset.targets, dataset.y)[name] == pytest.approx(max(scores)), name
        assert beats_constant(dataset, {name: max(scores)}, dataset.test_y).fails
        assert beats_constant(dataset, {name: 0.99}, dataset.test_y).holds


@pytest.mark.ci
def test_without_a_metric_the_loss_decides(tiny, run_in):
    assert MAJORITY in run_in(tiny(training=SLOW, model={"metrics": []})).message
