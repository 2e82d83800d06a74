"""The warnings about a run's outcome stay silent just below their limits, and appear just above them."""

from dataclasses import replace
from math import log, sqrt

import pytest
import torch

from fedgen import run
from fedgen.server.run.notes.baseline import beats_constant
from fedgen.server.run.notes.divergence import describe_divergence

GUESS = log(10)


@pytest.fixture(scope="module")
def record(tiny, tmp_path_factory):
    return run(tiny(), tmp_path_factory.mktemp("limits") / "run").records[-1]


@pytest.mark.parametrize(
    ("training", "test", "given", "accuracy", "warns"),
    [
        pytest.param([1, 1.45], [1, 1.45], None, 0.3, False, id="both losses rise a little"),
        pytest.param([1, 1.55], [1, 1.55], None, 0.3, True, id="both losses rise by half"),
        pytest.param([1, 0.1], [1, 9], None, 0.3, False, id="overfitting"),
        pytest.param([1, 2], [1, 0.9], None, 0.3, False, id="a harder cohort"),
        pytest.param([1.45, 1.45], [1.45, 1.45], 1, 0.3, False, id="a little worse than the given model"),
        pytest.param([1.55, 1.55], [1.55, 1.55], 1, 0.3, True, id="worse than the given model by half"),
        pytest.param([None, None], [1, 5.9], None, 0.3, False, id="only the test loss, below six times"),
        pytest.param([None, None], [1, 6.1], None, 0.3, True, id="only the test loss, above six times"),
        pytest.param([1.95 * GUESS, 3], [3, 3], None, 0.3, False, id="a first loss below twice a guess"),
        pytest.param([2.05 * GUESS, 3], [3, 3], None, 0.3, True, id="a first loss above twice a guess"),
        pytest.param([9 * GUESS, 3], [3, 0.95 * GUESS], None, 0.3, False, id="recovered below a guess"),
        pytest.param([9 * GUESS, 3], [3, 3], None, 0.79, False, id="large logits, but accurate"),
        pytest.param([9 * GUESS, 3], [3, 3], None, 0.76, True, id="large logits, and not accurate"),
    ],
)
def test_divergence(training, test, given, accuracy, warns, federation, record):
    records = [
        replace(record, round=round, metrics={"train_loss": train_loss, "loss": loss, "accuracy": accuracy})
        for round, (train_loss, loss) in enumerate(zip(training, test, strict=True))
    ]
    assert bool(describe_divergence(federation, records, {"loss": given})) == warns


@pytest.mark.parametrize(("samples", "margin"), [(50, 0.05), (10_000, 2 * sqrt(0.1 * 0.9 / 10_000))])
@pytest.mark.parametrize(("share_of_margin", "has_learned"), [(0.95, False), (1.05, True)])
def test_the_gain_over_the_majority_class(samples, margin, share_of_margin, has_learned, federation):
    metrics = {"accuracy": 0.1 + share_of_margin * margin}
    assert beats_constant(federation.dataset, metrics, torch.arange(samples) % 10).holds == has_learned


@pytest.mark.parametrize(("share_of_guess", "has_learned"), [(0.995, False), (0.985, True)])
def test_the_gain_over_the_loss_of_a_constant(share_of_guess, has_learned, federation):
    metrics = {"cross_entropy": share_of_guess * GUESS}
    assert beats_constant(federation.dataset, metrics, torch.arange(100) % 10).holds == has_learned
