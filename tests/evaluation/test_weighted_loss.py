"""Weights of classes and smoothed targets in cross-entropy."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import CrossEntropyLoss

from fedgen.errors import SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy, balanced_weights
from fedgen.federation import Federation
from fedgen.migrations.identity import decisive_settings
from fedgen.settings.experiment import Experiment
from fedgen.training.engines.stacked_losses import objective_of


@pytest.mark.ci
@given(
    weights=st.lists(st.floats(0, 10, allow_subnormal=False), min_size=2, max_size=5),
    smoothing=st.floats(0, 0.9, allow_subnormal=False),
    seed=st.integers(0, 100),
)
@settings(max_examples=100)
def test_loss_and_stacked_gradient_match_torch(weights: list[float], smoothing: float, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    outputs = torch.randn(6, len(weights), generator=generator, requires_grad=True)
    targets = torch.randint(len(weights), (6,), generator=generator)
    ours = WeighedCrossEntropy(tuple(weights), smoothing)
    theirs = CrossEntropyLoss(torch.tensor(weights), reduction="none", label_smoothing=smoothing)
    losses = ours(outputs, targets)
    assert torch.allclose(losses, theirs(outputs, targets), atol=1e-4)
    losses.sum().backward()
    stacked = objective_of(ours)
    assert stacked
    values, gradient = stacked(outputs.detach().numpy()[None], targets.numpy()[None])
    assert np.allclose(values[0], losses.detach(), atol=1e-4)
    assert np.allclose(gradient[0], outputs.grad, atol=1e-4)


def experiment(**model: object) -> Experiment:
    return Experiment(data={"clients": 4}, model={"name": "logistic", **model})


def test_balanced_classes_count_alike() -> None:
    targets = torch.tensor([0] * 6 + [1] * 3 + [3])
    weights = balanced_weights(targets, 4)
    sums = [weights[number] * int((targets == number).sum()) for number in range(4)]
    assert np.allclose(sums, [10 / 3, 10 / 3, 0, 10 / 3])
    model = Federation(experiment(class_weights="balanced", label_smoothing=0.1)).learner.model
    assert isinstance(model.loss, WeighedCrossEntropy)
    assert len(model.loss.weights) == 10


def test_invalid_class_weights_and_label_smoothing_are_refused_by_name() -> None:
    with pytest.raises(SettingError, match=r"model.class_weights: 2 numbers.*10 classes.*0, 1"):
        Federation(experiment(class_weights=[1, 2]))
    with pytest.raises(SettingError, match=r"label_smoothing.*mean_squared_error.* only to the loss cross_entropy"):
        Federation(experiment(label_smoothing=0.1, loss="mean_squared_error"))


def test_experiments_without_weights_or_smoothing_keep_their_identity() -> None:
    plain = experiment()
    assert plain.identity == experiment(label_smoothing=0.0).identity
    assert plain.identity != experiment(label_smoothing=0.1).identity
    assert "class_weights" not in decisive_settings(plain.model_dump())["model"]
