"""Metrics of classes score the tokens that are not ignored, as scikit-learn does."""

import pytest
import torch
from sklearn import metrics
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedgen

CLASSES = 4
NAMES = ["accuracy", "f1", "precision", "recall"]


def samples(length, ignored=0.3):
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(1, 20, (40, length), generator=generator)
    labels = (tokens % CLASSES).masked_fill(torch.rand(40, length, generator=generator) < ignored, -100)
    labels[:, 0] = tokens[:, 0] % CLASSES
    return tokens, labels


def run(tokens, labels, module, training, **model):
    parts = [TensorDataset(tokens[first : first + 10], labels[first : first + 10]) for first in (0, 10)]
    experiment = fedgen.Experiment(
        data={"train": parts, "test": TensorDataset(tokens[20:], labels[20:]), "validation": 0},
        model={"name": module, **model},
        training={"batch_size": 8, **training},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return fedgen.run(experiment)


def classes_last(model, batch):
    tokens, labels = batch
    logits = model(tokens)
    return {"loss": functional.cross_entropy(logits.mT, labels), "outputs": logits, "targets": labels}


def classes_first(model, batch):
    result = classes_last(model, batch)
    return {**result, "outputs": result["outputs"].mT}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("length", "ignored", "training", "model"),
    [
        (6, 0.3, {"compute_loss": classes_last}, {}),
        (CLASSES, 0.3, {"compute_loss": classes_last}, {}),
        (CLASSES, 0.0, {"compute_loss": classes_last}, {}),
        (CLASSES, 0.0, {"compute_loss": classes_first}, {}),
        (6, 0.3, {}, {"loss": "token_cross_entropy"}),
    ],
)
def test_metrics_of_tokens_equal_scikit_learn(length, ignored, training, model):
    tokens, labels = samples(length, ignored)
    result = run(tokens, labels, torch.nn.Embedding(20, CLASSES), training, metrics=NAMES, **model)
    counts = labels[20:] != -100
    true, predicted = labels[20:][counts], result.model()(tokens[20:]).argmax(-1)[counts]
    precision, recall, f1, _ = metrics.precision_recall_fscore_support(
        true, predicted, average="macro", zero_division=0
    )
    expected = [metrics.accuracy_score(true, predicted), f1, precision, recall]
    assert [result.metrics[name] for name in NAMES] == pytest.approx(expected)


def squared_error(outputs, targets):
    return (outputs - targets).square().mean(-1)


def test_f1_does_not_turn_the_labels_of_a_text_into_tokens():
    tokens, labels = samples(6, ignored=0.0)
    data = TensorDataset(tokens, labels[:, :3] % 2)
    model = {"name": torch.nn.EmbeddingBag(20, 3), "loss": squared_error, "metrics": ["f1"]}
    assert fedgen.load_data(fedgen.Experiment(data={"dataset": data}, model=model)).kind == "labels"
