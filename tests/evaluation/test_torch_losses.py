"""The losses of torch as `model.loss`: a step and the reported loss are those of plain torch."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, run
from fedgen.contracts.targets import Targets
from fedgen.evaluation.torch_losses import FUNCTIONS, loss_of

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
CLASSES, NUMBERS, WEIGHT = torch.arange(24) % 3, X[:, :3].sigmoid(), torch.tensor([0.2, 0.0, 3.0])
MASKS = (torch.arange(96) % 3).where(X.flatten() < 1, 255).view(24, 2, 2)


def train(net, loss, data, folder, metrics=(), **training):
    experiment = Experiment(
        data={"train": data, "test": data, "clients": 1, "partition": "iid", "validation": 0.0},
        model={"name": net, "loss": loss, "metrics": metrics},
        training={"batch_size": 24, **training},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return run(experiment, folder)


@pytest.mark.ci
@pytest.mark.release(unless=["loss3-y3-training3"])
@pytest.mark.parametrize(
    ("loss", "y", "training"),
    [
        ("torch.nn:CrossEntropyLoss", CLASSES, {}),
        (partial(functional.cross_entropy, label_smoothing=0.2), CLASSES, {}),
        (nn.CrossEntropyLoss(WEIGHT, label_smoothing=0.1), CLASSES, {}),
        (nn.CrossEntropyLoss(WEIGHT, ignore_index=0), CLASSES, {"micro_batch_size": 5}),
        (nn.CrossEntropyLoss(WEIGHT), NUMBERS, {}),
        (nn.NLLLoss(ignore_index=2), CLASSES, {}),
        (functional.mse_loss, NUMBERS, {}),
        (nn.BCEWithLogitsLoss(pos_weight=WEIGHT), NUMBERS, {}),
    ],
)
def test_a_step_and_the_test_loss_agree_with_torch(loss, y, training, tmp_path):
    net, data = nn.Linear(4, 3), TensorDataset(X, y)
    result = train(net, loss, data, tmp_path, **training)
    plain = nn.CrossEntropyLoss() if isinstance(loss, str) else loss
    plain(net(X), y).backward()
    torch.testing.assert_close(result.model().weight, net.weight - 0.1 * net.weight.grad)
    assert result.metrics["loss"] == pytest.approx(plain(result.model()(X), y).item(), rel=1e-5)


@pytest.mark.parametrize("kind", FUNCTIONS)
def test_the_mean_over_samples_is_the_loss_of_torch(kind):
    loss = kind(reduction="batchmean") if kind is nn.KLDivLoss else kind()
    y = CLASSES if kind in (nn.CrossEntropyLoss, nn.NLLLoss, nn.MultiMarginLoss) else NUMBERS
    outputs = X[:, 1:].sigmoid()
    torch.testing.assert_close(loss_of(loss)(outputs, y).mean(), loss(outputs, y))


def test_tokens_count_alike_and_a_batch_without_any_has_no_loss():
    loss = loss_of(nn.CrossEntropyLoss()).for_targets(Targets("tokens", 4, ()))
    outputs, y = X.view(3, 8, 4), CLASSES.view(3, 8).where(X[:, 0].view(3, 8) > 0, -100)
    weights = loss.weigh(y)
    torch.testing.assert_close(loss(outputs, y) @ weights / weights.sum(), functional.cross_entropy(X, y.flatten()))
    assert not loss(outputs, torch.full_like(y, -100)).any()


def test_a_sum_is_refused():
    with pytest.raises(SettingError, match=r'model\.loss.*reduction="mean"'):
        Experiment(model={"loss": nn.MSELoss(reduction="sum")})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("loss", "net", "x", "y"),
    [
        (nn.BCEWithLogitsLoss(), nn.Linear(4, 1), X, (X[:, :1] > 0).float()),
        (nn.CrossEntropyLoss(WEIGHT, ignore_index=255), nn.Conv2d(1, 3, 1), X.view(24, 1, 2, 2), MASKS),
    ],
    ids=["one logit", "masks"],
)
def test_other_outputs_have_the_loss_of_torch_and_an_accuracy(loss, net, x, y, tmp_path):
    result = train(net, loss, TensorDataset(x, y), tmp_path, ["accuracy"])
    loss(net(x), y).backward()
    torch.testing.assert_close(result.model().weight, net.weight - 0.1 * net.weight.grad)
    assert result.metrics["loss"] == pytest.approx(loss(result.model()(x), y).item(), rel=1e-5)
