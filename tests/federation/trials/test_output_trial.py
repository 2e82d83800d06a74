"""Loss, metrics, verdicts and predictions follow from what the trial finds out about a model's outputs."""

import json
import re

import numpy as np
import pytest
import torch
from messages import missing
from sklearn import metrics
from torch import nn
from torch.nn import functional

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.exports.standalone import ExportedModel

ENDS = {
    "": nn.Identity(),
    "flat": nn.Flatten(0),
    "sigmoid": nn.Sigmoid(),
    "flat sigmoid": nn.Sequential(nn.Flatten(0), nn.Sigmoid()),
    "softmax": nn.Softmax(1),
    "log_softmax": nn.LogSoftmax(1),
    "relu": nn.ReLU(),
    "tanh": nn.Tanh(),
}
X = torch.randn(120, 3, generator=torch.Generator().manual_seed(0))
IMAGES = torch.randn(40, 1, 4, 4, generator=torch.Generator().manual_seed(0))
CLASSES = (IMAGES > -0.5).long() + (IMAGES > 0.5)
DATA = {
    "two": (X, (X[:, 0] > 0).long()),
    "float": (X, (X[:, 0] > 0).float()),
    "float column": (X, (X[:, :1] > 0).float()),
    "three": (X, X.argmax(1)),
    "column": (X, X.argmax(1, keepdim=True)),
    "one-hot": (X, functional.one_hot(X.argmax(1)).float()),
    "float rows": (X, (X > 0).float()),
    "rows": (X, (X > 0).long()),
    "masks": (IMAGES, CLASSES[:, 0]),
    "void": (IMAGES, CLASSES.where(IMAGES.abs() > 0.1, 255)),
    "float masks": (IMAGES, (IMAGES > 0).float()),
    "bool masks": (IMAGES, IMAGES[:, 0] > 0),
    "volumes": (IMAGES.view(40, 1, 2, 2, 4), CLASSES.view(40, 2, 2, 4)),
    "bytes": (IMAGES, 255 * (IMAGES[:, 0] > 0)),
    "pairs": ([(x, x[:2]) for x in X], X.argmax(1)),
    "named": (X, [{"label": 0}] * len(X)),
}


def data(which: str):
    samples = [*zip(*DATA[which], strict=True)]
    return samples, samples


class Net(nn.Sequential):
    def __init__(self, outputs: int, end: str = "", axes: int = 0):
        layer = (nn.Linear(3, outputs), None, nn.Conv2d(1, outputs, 1), nn.Conv3d(1, outputs, 1))[axes]
        super().__init__(layer, ENDS[end])


class Small(nn.Sequential):
    """Logits that begin between 0 and 1."""

    def __init__(self, end: str):
        super().__init__(nn.Linear(3, 1), ENDS[end])
        nn.init.zeros_(self[0].weight)
        nn.init.constant_(self[0].bias, 0.3)


class SoftmaxInEvaluation(Net):
    def forward(self, x):
        return super().forward(x) if self.training else super().forward(x).softmax(1)


class Pair(Net):
    def forward(self, x):
        return super().forward(x), x


def bce(outputs, targets):
    return functional.binary_cross_entropy(outputs, targets, reduction="none").reshape(len(outputs), -1).mean(1)


@pytest.fixture
def experiment(tiny):
    def make(which, name="Net", training=None, **model):
        return tiny(
            data={"dataset": {"name": f"{__name__}:data", "which": which}, "clients": 2},
            model={"name": f"{__name__}:{name}", **model},
            training={"steps": 12, "optimizer": {"lr": 1.0}, **(training or {})},
            federation={"cohort": 2},
        )

    return make


@pytest.mark.ci
@pytest.mark.release(unless=["column-model5-probabilities"])
@pytest.mark.parametrize(
    ("which", "model", "kind"),
    [
        ("two", {"outputs": 1, "end": "flat"}, "logits"),
        ("float", {"outputs": 1, "end": "sigmoid", "loss": "binary_cross_entropy"}, "probabilities"),
        ("float", {"outputs": 1, "end": "flat sigmoid", "loss": f"{__name__}:bce"}, "probabilities"),
        ("float column", {"outputs": 1, "end": "sigmoid", "loss": f"{__name__}:bce"}, "probabilities"),
        ("one-hot", {"outputs": 3, "end": "softmax", "loss": "mean_squared_error"}, "probabilities"),
        ("column", {"outputs": 3, "end": "softmax"}, "probabilities"),
        ("one-hot", {"outputs": 3, "end": "log_softmax"}, "log_probabilities"),
    ],
)
def test_a_classifier_learns_and_predicts_as_it_was_scored(which, model, kind, experiment, run_in):
    result = run_in(experiment(which, **model, metrics=["accuracy", "brier_score"]))
    assert f'output_kind = "{kind}"' in (result.folder / "resolved.toml").read_text()
    assert "model.output_kind" in (result.folder / "events.jsonl").read_text()
    y = DATA["three" if model["outputs"] == 3 else "two"][1]
    probabilities = result.predict(X).probabilities
    assert result.metrics["accuracy"] == pytest.approx(metrics.accuracy_score(y, probabilities.argmax(1)))
    assert result.metrics["accuracy"] > 0.85
    errors = np.square(probabilities - np.eye(probabilities.shape[1])[y])
    loss = errors if model.get("loss") == "mean_squared_error" else -np.log(probabilities[range(120), y])
    assert result.metrics["loss"] == pytest.approx(loss.mean(), rel=1e-4)
    assert result.message == ""


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["vmap", "sequential", "reference"])
def test_a_softmax_changes_nothing_in_training(engine, experiment, run_in):
    plain, squashed = (
        run_in(experiment("three", outputs=3, end=end, training={"engine": engine}), end or "plain")
        for end in ("", "softmax")
    )
    assert squashed.metrics == pytest.approx(plain.metrics, rel=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("which", "model"),
    [
        *(("two", {"name": "Small", "end": end}) for end in ("", "relu", "tanh")),
        ("two", {"name": "Small", "end": "", "trained": {"name": "subspace", "size": 2}}),
        ("three", {"name": "SoftmaxInEvaluation", "outputs": 3}),
    ],
)
def test_outputs_that_only_look_like_probabilities_are_logits(which, model, experiment):
    assert Federation(experiment(which, **model)).experiment.model.output_kind == "logits"


def one_logit():
    return nn.Sequential(nn.Linear(3, 1))


@pytest.mark.ci
def test_the_stacked_engine_trains_one_logit(experiment, run_in):
    stacked, reference = (
        run_in(experiment("float", "one_logit", {"engine": engine}), engine) for engine in ("stacked", "reference")
    )
    assert stacked.metrics == pytest.approx(reference.metrics, rel=1e-4)


@pytest.mark.ci
def test_a_loss_of_torch_gets_the_raw_outputs(experiment):
    federation = Federation(experiment("three", outputs=3, end="softmax", loss="torch.nn:CrossEntropyLoss"))
    outputs, y = X.softmax(1), X.argmax(1)
    assert federation.learner.model.loss(outputs, y).mean() == pytest.approx(functional.cross_entropy(outputs, y))


@pytest.mark.ci
def test_logits_and_their_log_softmax_keep_their_loss(experiment):
    for end in ("", "log_softmax"):
        federation = Federation(experiment("three", outputs=3, end=end))
        assert federation.learner.model.loss is fedgen.registry.find("loss", "cross_entropy")
        assert any("output_kind" in note for note in notes(federation)) == bool(end)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("which", "end", "loss"),
    [("rows", "sigmoid", "binary_cross_entropy"), ("float rows", "", "binary_cross_entropy"),
     ("float rows", "sigmoid", f"{__name__}:bce"), ("float rows", "", "mean_squared_error")],
)  # fmt: skip
def test_rows_of_0_and_1_are_labels(which, end, loss, experiment, run_in):
    result = run_in(experiment(which, outputs=3, end=end, loss=loss, metrics=["f1"]))
    expected = metrics.f1_score(X > 0, result.predict(X).probabilities > 0.5, average="macro")
    assert result.metrics["f1"] == pytest.approx(expected)
    assert expected > 0.85


@pytest.mark.parametrize("loss", ["mean_squared_error", "huber", f"{__name__}:bce"])
def test_floats_stay_a_regression_if_loss_and_metrics_take_one(loss, experiment):
    assert (
        Federation(experiment("float rows", outputs=3, end="sigmoid", loss=loss, metrics=[])).dataset.kind == "numbers"
    )


@pytest.mark.release
@pytest.mark.parametrize(
    ("which", "model"),
    [
        ("masks", {"outputs": 3, "axes": 2, "class_weights": "balanced"}),
        ("void", {"outputs": 3, "axes": 2, "end": "softmax"}),
        ("volumes", {"outputs": 3, "axes": 3}),
        ("bool masks", {"outputs": 1, "axes": 2, "loss": "binary_cross_entropy"}),
        ("float masks", {"outputs": 1, "axes": 2, "end": "sigmoid", "loss": f"{__name__}:bce"}),
    ],
)
def test_masks_are_segmented(which, model, experiment, run_in):
    result = run_in(experiment(which, **model, metrics=["accuracy", "iou"]))
    x, y = DATA[which]
    predicted, y = result.predict(x).values, y.long().flatten().numpy()
    assert predicted.shape == (40, *x.shape[2:])
    average = "macro" if model["outputs"] > 1 else "binary"
    expected = metrics.jaccard_score(y[y < 255], predicted.flatten()[y < 255], average=average)
    assert result.metrics["iou"] == pytest.approx(expected)
    assert expected > 0.75
    assert result.message == ""


@pytest.mark.ci
@pytest.mark.release(unless=["bool masks-model2"])
@pytest.mark.parametrize(
    ("which", "model"),
    [
        ("float", {"outputs": 1, "end": "flat sigmoid", "loss": f"{__name__}:bce"}),
        ("three", {"outputs": 3, "end": "softmax"}),
        ("bool masks", {"outputs": 1, "axes": 2}),
    ],
)
def test_an_export_predicts_as_the_run_does(which, model, experiment, run_in, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.server.exports.export_model.program_of", lambda *_: None)  # tracing takes seconds
    result = run_in(experiment(which, **model, training={"method": "ditto"}))
    folder, x = fedgen.export(result.folder, tmp_path / "model", client=1), DATA[which][0][:3]
    found = [each["probabilities"] for each in ExportedModel(folder).predict(x)]
    found = [[*each.values()] if isinstance(each, dict) else each for each in found]
    np.testing.assert_allclose(found, fedgen.predict(result, x, client=1).probabilities, atol=1e-6)


@pytest.mark.parametrize(
    ("which", "model", "facts"),
    [
        ("three", {"outputs": 2}, ["[b, 2]", "[b, 3]", "training.compute_loss"]),
        ("three", {"outputs": 1}, ["[b, 1]", "[b, 3]", "training.compute_loss"]),
        ("masks", {"outputs": 2, "axes": 2}, ["[b, 3, 4, 4]", "training.compute_loss"]),
        ("three", {"name": "Pair", "outputs": 3}, ["tuple", "training.compute_loss"]),
        ("pairs", {"outputs": 3}, ["2 inputs", "training.compute_loss"]),
        ("named", {"outputs": 3}, ["dict", "training.compute_loss"]),
        ("three", {"outputs": 3, "loss": "binary_cross_entropy"}, ["3 classes", "cross_entropy"]),
        ("rows", {"outputs": 3}, ["labels", "binary_cross_entropy", "label_accuracy"]),
        ("bytes", {"outputs": 1, "axes": 2}, ["255"]),
    ],
)
def test_outputs_that_cannot_be_interpreted_are_refused(which, model, facts, experiment):
    with pytest.raises(SettingError) as caught:
        Federation(experiment(which, **model))
    assert not missing(str(caught.value), *facts)


@pytest.mark.ci
def test_a_run_from_before_the_trial_keeps_its_second_softmax(experiment, run_in):
    old = experiment("three", outputs=3, end="softmax", output_kind="logits")
    short = run_in(old.replace(model={"output_kind": "legacy"}), "short")
    whole = run_in(old.replace(federation={"rounds": 3}), "whole")
    resolved = short.folder / "resolved.toml"
    resolved.write_text(re.sub("output_kind = .*\n", "", resolved.read_text()))
    assert fedgen.resume(short.folder, rounds=3).sha256 == whole.sha256
    assert short.predict(X).probabilities.max() < 0.6
    assert json.loads((short.folder / "environment.json").read_text())["identity"] != (
        Federation(experiment("three", outputs=3, end="softmax")).experiment.identity
    )
