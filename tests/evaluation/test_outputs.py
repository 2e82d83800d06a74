"""Metrics of counts agree with scikit-learn, and outputs of every form give the metrics of their logits."""

import pytest
import torch
from sklearn import metrics
from torch.nn import functional

from fedgen import registry
from fedgen.contracts.targets import Targets
from fedgen.errors import SettingError
from fedgen.evaluation.adapting import adapted
from fedgen.evaluation.measure import declared_traits, finish_metric
from fedgen.evaluation.outputs import OutputForm, find_outputs

SCORES = {
    "precision": metrics.precision_score,
    "recall": metrics.recall_score,
    "f1": metrics.f1_score,
    "binary_f1": metrics.f1_score,
    "dice": metrics.f1_score,
    "iou": metrics.jaccard_score,
}


def drawn(*shape, below=0):
    generator = torch.Generator().manual_seed(sum(shape) + below)
    return torch.randint(below, shape, generator=generator) if below else torch.randn(shape, generator=generator)


def score(name, outputs, y, kind="metric", form=None):
    form = form or find_outputs(outputs, y, declared_traits(registry.find(kind, name)).target_types)
    measure = adapted(registry.build(kind, name, {}, targets=form.targets), form, always=True)
    return finish_metric(measure, measure(outputs, y).double(), y)


@pytest.mark.parametrize("name", ["precision", "recall", "f1"])
def test_macro_averages_of_classes_and_labels(name):
    outputs, y = drawn(40, 6), drawn(40, below=4)
    outputs[:, [0, 5]] = -9  # one class is never predicted, one never true, and one neither
    expected = SCORES[name](y, outputs.argmax(1), average="macro", zero_division=0)
    assert score(name, outputs, y) == pytest.approx(expected)
    labels = drawn(40, 6, below=2) * (torch.arange(6) < 5)
    expected = SCORES[name](labels, outputs > 0, average="macro", zero_division=0)
    assert score(name, outputs, labels) == pytest.approx(expected)


@pytest.mark.parametrize("shape", [(), (1,)])
@pytest.mark.parametrize("squash", [torch.clone, torch.sigmoid])
def test_one_output_is_the_score_of_the_second_class(shape, squash):
    logits, y = drawn(40), drawn(40, below=2).float()
    outputs = squash(logits).reshape(40, *shape)
    assert score("binary_f1", outputs, y) == pytest.approx(metrics.f1_score(y, logits > 0))
    assert score("auc", outputs, y) == pytest.approx(metrics.roc_auc_score(y, logits))
    assert score("brier_score", outputs, y) == pytest.approx(metrics.brier_score_loss(y, logits.sigmoid()))
    expected = functional.binary_cross_entropy_with_logits(logits, y)
    assert score("cross_entropy", outputs, y, "loss") == pytest.approx(float(expected))


@pytest.mark.parametrize("name", ["dice", "iou", "precision", "recall", "f1"])
@pytest.mark.parametrize(
    ("channels", "shape"), [(1, (5, 4)), (1, (1, 5, 4)), (2, (5, 4)), (3, (1, 5, 4)), (3, (2, 3, 4))]
)
def test_masks_are_scored_over_all_labelled_pixels(name, channels, shape):
    y = drawn(6, *shape, below=max(2, channels))
    y[0], y[1, ..., 0] = -100, 255
    outputs = drawn(6, channels, *shape[shape[0] == 1 :])
    counted = ((y >= 0) & (y < 255)).flatten()
    predicted = (outputs.argmax(1) if channels > 1 else outputs > 0).flatten()[counted].long()
    average = "binary" if name in ("dice", "iou") and channels < 3 else "macro"
    expected = SCORES[name](y.flatten()[counted], predicted, average=average)
    assert score(name, outputs, y) == pytest.approx(expected)
    assert score("accuracy", outputs, y) == pytest.approx(metrics.accuracy_score(y.flatten()[counted], predicted))


@pytest.mark.parametrize("squash", [torch.nn.Identity(), torch.nn.Softmax(1), torch.nn.LogSoftmax(1)])
def test_the_loss_of_masks_is_that_of_torch(squash):
    logits, y = drawn(6, 3, 5, 4), drawn(6, 5, 4, below=3)
    y[0, :2] = -100
    assert score("cross_entropy", squash(logits), y, "loss") == pytest.approx(
        float(functional.cross_entropy(logits, y))
    )


def test_small_logits_with_a_graph_are_no_probabilities():
    logits, y = torch.tensor([[0.2], [0.3]], requires_grad=True) * 1, torch.tensor([0, 1])
    assert find_outputs(logits, y).scale == "logits"
    assert find_outputs(logits.sigmoid().squeeze(1), y).scale == "probabilities"


def test_saturated_probabilities_have_finite_gradients():
    logits = torch.tensor([200.0, -200.0], requires_grad=True)
    form = OutputForm(Targets("classes", 2, ("0", "1")), "probabilities", binary=True)
    adapted(registry.find("loss", "cross_entropy"), form)(logits.sigmoid(), torch.tensor([0, 1])).sum().backward()
    assert logits.grad.isfinite().all()


def test_outputs_that_fit_no_task_are_refused():
    with pytest.raises(SettingError, match=r"\[4, 3\]"):
        find_outputs(drawn(4, 3), drawn(4, 5))
    with pytest.raises(SettingError, match="binary_f1"):
        score("binary_f1", drawn(4, 3), drawn(4, below=3))
