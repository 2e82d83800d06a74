"""Metrics over whole sets: scikit-learn's functions are the reference, however the samples are cut into blocks."""

import math
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from sklearn import metrics
from sklearn.calibration import calibration_curve
from torch import Tensor
from torch.nn.functional import cross_entropy

from fedgen import registry
from fedgen.contracts.targets import IGNORED, TargetKind, Targets
from fedgen.errors import SettingError
from fedgen.evaluation.losses import tokens_of
from fedgen.evaluation.measure import BLOCK, finish_metric
from fedgen.federation import Federation
from fedgen.server.report.run_record import RunFolder
from fedgen.server.run.start import Result, RunFailed
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment

Array = np.ndarray[Any, Any]


def calibration_error(y: Array, p: Array) -> float:
    """From scikit-learn's curve, which leaves empty bins out."""
    confidence, right = p.max(1), p.argmax(1) == y
    accuracy, mean_confidence = calibration_curve(right, confidence, n_bins=15, strategy="uniform")
    samples, _ = np.histogram(confidence, np.linspace(0, 1, 16))
    return float(samples[samples > 0] @ np.abs(accuracy - mean_confidence) / len(y))


REFERENCES: dict[tuple[str, TargetKind], Callable[[Array, Array], float]] = {
    ("auc", "classes"): lambda y, p: (
        metrics.roc_auc_score(y, p[:, 1]) if p.shape[1] == 2 else metrics.roc_auc_score(y, p, multi_class="ovr")
    ),
    ("auc", "labels"): lambda y, p: metrics.roc_auc_score(y, p, average="macro"),
    ("f1", "classes"): lambda y, p: metrics.f1_score(y, p.argmax(1), average="macro"),
    ("balanced_accuracy", "classes"): lambda y, p: metrics.balanced_accuracy_score(y, p.argmax(1)),
    ("brier_score", "classes"): lambda y, p: metrics.brier_score_loss(y, p, labels=range(p.shape[1])),
    ("calibration_error", "classes"): calibration_error,
    ("r_squared", "numbers"): lambda y, p: metrics.r2_score(y.astype(float), p.astype(float)),
}


@pytest.mark.parametrize("outputs", [2, 5])
@pytest.mark.parametrize(("name", "kind"), REFERENCES)
def test_a_metric_is_that_of_scikit_learn(name: str, kind: TargetKind, outputs: int) -> None:
    """More samples than fit into a block, with ties and, for five classes, unequal ones."""
    generator = torch.Generator().manual_seed(0)
    model_outputs = (4 * torch.randn(BLOCK + 900, outputs, generator=generator)).round() / 4
    noisy = model_outputs + torch.randn(model_outputs.shape, generator=generator)
    y = {"classes": noisy.argmax(1), "labels": (noisy > 0).float(), "numbers": noisy}[kind]
    measure = registry.build("metric", name, {}, targets=Targets(kind, outputs, tuple("abcde"[:outputs])))
    blocks = zip(model_outputs.split(BLOCK), y.split(BLOCK), strict=True)
    found = finish_metric(measure, torch.cat([measure(*block).double() for block in blocks]))
    predictions = model_outputs.double().softmax(1) if kind == "classes" else model_outputs
    assert found == pytest.approx(REFERENCES[name, kind](y.numpy(), predictions.numpy()), abs=1e-12)


def test_degenerate_sets_give_nan_or_the_value_of_scikit_learn() -> None:
    """One class has no curve; equal numbers have no variance, and scikit-learn says 1 if they are met, else 0."""
    one = torch.tensor([[0.2, 0.8], [0.6, 0.4]])
    auc, r_squared = (registry.build("metric", name, {}) for name in ("auc", "r_squared"))
    assert np.isnan(finish_metric(auc, auc(one, torch.tensor([1, 1]))))
    same = torch.full((3, 1), 2.0)
    for outputs in (same, same + 1):
        expected = metrics.r2_score(same.numpy(), outputs.numpy())
        assert finish_metric(r_squared, r_squared(outputs, same).double()) == expected
    assert np.isnan(finish_metric(r_squared, r_squared(same[:1], same[:1]).double())), "of one sample"


@pytest.mark.parametrize("name", ["f1", "balanced_accuracy"])
def test_distinguishing_classes_takes_two(name: str) -> None:
    """A set of one class has neither, whatever is predicted; classes that a set lacks change nothing for the others."""
    measure = registry.build("metric", name, {}, targets=Targets("classes", 4, tuple("abcd")))
    outputs = torch.eye(4)[[0, 0, 1, 2, 0, 1]]
    assert np.isnan(finish_metric(measure, measure(outputs, torch.zeros(6, dtype=torch.int64)).double()))
    y = torch.tensor([0, 0, 1, 1, 0, 0])
    found = finish_metric(measure, measure(outputs, y).double())
    reference = REFERENCES[name, "classes"]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # scikit-learn notes the class that only predictions have
        assert found == pytest.approx(reference(y.numpy(), outputs.numpy()))


MINE = """
from fedgen.evaluation.measure import Measure

class Largest(Measure):
    lower_is_better = True
    def __call__(self, outputs, targets):
        return (outputs.argmax(-1) - targets).abs()[:, None].expand(-1, 2)
    def finish(self, said):
        return said.max()

class Short(Largest):
    def __call__(self, outputs, targets):
        return targets[:1]

class Wordy(Largest):
    def finish(self, said):
        return "much"
"""


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_custom_metrics_over_whole_sets_and_the_confusion_matrix(
    mode: str,
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
    user_module: Callable[[str, str], Path],
) -> None:
    user_module("mine", MINE)
    result = run_in(
        tiny(
            model={"name": "logistic", "metrics": ["mine:Largest", "f1", "balanced_accuracy", "accuracy"]},
            federation={"mode": mode, "rounds": 1},
            data={"clients": 6},
            byzantine={"attack": "sign_flip", "clients": 1},
            tracking={"report": True},
        )
    )
    assert result.state == "completed"
    assert 1 < result.metrics["mine:Largest"] <= 9  # type: ignore[operator]
    shown = {each.exhibit.name: each for each in RunFolder.read(result.folder).exhibits}
    rows = shown["class-accuracy"].exhibit.rows  # type: ignore[attr-defined]
    samples = np.array([row[1] for row in rows])
    right = samples @ np.array([row[2] for row in rows]) / 100 / samples.sum()
    assert right == pytest.approx(result.metrics["accuracy"])
    assert samples.sum() == 360 * (1 if mode == "star" else 5), "of the honest peers"
    assert shown["confusion"].section == "Classes"
    assert not [line for line in read_lines(result.folder / "events.jsonl") if line["event"] == "exhibits_failed"]


@pytest.mark.parametrize(("name", "told"), [("Short", r"it gave \(1,\)"), ("Wordy", "could not convert string")])
def test_a_metric_that_yields_no_number_is_refused(
    name: str, told: str, tiny: Callable[..., Experiment], user_module: Callable[[str, str], Path]
) -> None:
    user_module("mine", MINE)
    with pytest.raises(SettingError, match=f"model.metrics 'mine:{name}' must give something for each of 2 .*{told}"):
        Federation(tiny(model={"name": "logistic", "metrics": [f"mine:{name}"]}))


PAIRS = """
from torch import nn

class Pairs(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(7, 4), nn.Linear(4, 7)
    def forward(self, ids):
        return self.head(self.table(ids))
"""


def of_all_tokens(outputs: Tensor, targets: Tensor) -> dict[str, float]:
    """What torch says of the tokens, whichever sequence they are in."""
    counted = targets != IGNORED
    loss = float(cross_entropy(outputs[counted], targets[counted]))
    right = float((outputs.argmax(-1) == targets)[counted].double().mean())
    return {"loss": loss, "perplexity": math.exp(loss), "token_accuracy": right}


def test_a_custom_loss_may_weight_its_samples() -> None:
    def lengths(outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.abs().mean(-1)

    values, targets = torch.tensor([1.0, 4.0]).double(), torch.tensor([[1, 1, 1], [1, IGNORED, IGNORED]])
    assert finish_metric(lengths, values, targets) == 2.5
    vars(lengths)["weigh"] = tokens_of
    assert finish_metric(lengths, values, targets) == 1.75


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_metrics_of_sequences_count_their_tokens(
    mode: str,
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
    user_module: Callable[[str, str], Path],
    tmp_path: Path,
) -> None:
    """Sequences of 2 to 12 tokens, more than fit into a block: of the test set, the validation set, every client."""
    user_module("pairs", PAIRS)
    generator = np.random.default_rng(0)
    x = generator.integers(1, 7, (BLOCK + 400, 12)) * (np.arange(12) < generator.integers(2, 13, (BLOCK + 400, 1)))
    np.savez(tmp_path / "sequences.npz", x_train=x[:300], x_test=x[300:])
    data = {
        "dataset": {"name": "sequences", "path": str(tmp_path / "sequences.npz"), "padding": 0},
        "clients": 5, "partition": "iid", "validation": 0.2, "client_test": 0.3,
    }  # fmt: skip
    metrics = ["perplexity", "token_accuracy"]
    experiment = tiny(
        data=data,
        model={"name": "pairs:Pairs", "loss": "token_cross_entropy", "metrics": metrics},
        federation={"mode": mode, "rounds": 2},
        training={"optimizer": {"name": "adam", "lr": 0.1}},
    )
    result = run_in(experiment)
    federation, loaded = Federation(experiment), load_newest(result.folder)
    assert loaded is not None
    model = federation.learner.model
    rows = loaded[0].state["model"].expand(5, -1)

    def of(row: Tensor, x: Tensor, y: Tensor) -> dict[str, float]:
        return of_all_tokens(model.forward(model.layout.view(row), x).detach(), y)

    for held in federation.evaluations:
        found = [of(row, held.x, held.y) for row in rows]
        for name in found[0]:
            expected = np.mean([each[name] for each in found])
            assert result.metrics[held.report_name(name)] == pytest.approx(expected, rel=1e-5), held.report_name(name)
    own = [of(rows[client], *federation.local_test_samples(torch.tensor([client]))[:2]) for client in range(5)]
    for name in own[0]:
        assert result.metrics[f"client_{name}"] == pytest.approx(np.mean([each[name] for each in own]), rel=1e-5), name


SKIPPING = """
from fedgen.methods.sgd import LocalSgd

class Skipping(LocalSgd):
    def evaluate(self, state, x, y):
        return {name: said[1:] for name, said in super().evaluate(state, x, y).items()}
"""


@pytest.mark.ci
def test_a_method_without_values_per_sample_gets_an_explanation(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result], user_module: Callable[[str, str], Path]
) -> None:
    user_module("skipping", SKIPPING)
    with pytest.raises(RunFailed, match=r"Skipping': evaluate.*\[360\]"):
        run_in(tiny(training={"method": "skipping:Skipping"}))
