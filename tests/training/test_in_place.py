"""A module, loss or metric that changes its arguments in place gets copies, as from a DataLoader."""

import pytest
import torch
from plain_fedavg import assert_same_state, cross_entropy_of, experiment_of, plain_fedavg, samples
from torch import nn
from torch.nn import functional

import fedgen
from fedgen.federation import Federation

CLIENTS, TEST = samples()


class Halving(nn.Sequential):
    def __init__(self, frozen=False):
        super().__init__(nn.Linear(4, 300).requires_grad_(not frozen), nn.Linear(300, 3))

    def forward(self, x):
        x /= 2
        return super().forward(x)


def shifted_loss(outputs, targets):
    targets += 1
    targets %= 3
    return functional.cross_entropy(outputs, targets, reduction="none")


def shifted(model, batch):
    return shifted_loss(model(batch[0]), batch[1]).mean()


def destructive(outputs, targets):
    return outputs.zero_().sum(1) + targets.zero_()


@pytest.mark.ci
@pytest.mark.release(unless=["debug"])
@pytest.mark.parametrize("how", ["auto", "sequential", "frozen", "debug"])
def test_training_and_evaluation_see_the_original_samples(how, tmp_path):
    torch.manual_seed(0)
    net = Halving(frozen=how == "frozen")
    model = {"loss": shifted_loss, "metrics": [destructive, "accuracy"]}
    experiment = experiment_of(
        net, CLIENTS, TEST, model=model, training={"engine": how if how == "sequential" else "auto"}
    )
    result, expected = (
        fedgen.run(experiment, tmp_path / "run", debug=how == "debug"),
        plain_fedavg(net, CLIENTS, shifted),
    )
    assert_same_state(result.model(), expected, atol=1e-4)
    assert result.metrics["loss"] == pytest.approx(shifted(expected, [*map(torch.clone, TEST)]).item(), rel=1e-3)
    assert result.metrics["accuracy"] == pytest.approx((expected(TEST[0].clone()).argmax(1) == TEST[1]).float().mean())


@pytest.mark.ci
def test_dropout_in_place_on_the_input_is_repeatable(run_in):
    net = nn.Sequential(nn.Dropout(0.5, inplace=True), nn.Linear(4, 3))
    result = run_in(experiment_of(net, CLIENTS, TEST))
    assert result.metrics["loss"] == pytest.approx(cross_entropy_of(result.model(), TEST).item(), rel=1e-5)


def masking(model, batch):
    batch[0].mul_(0.5)
    return cross_entropy_of(model, batch)


@pytest.mark.ci
def test_compute_loss_leaves_a_built_in_data_set_unchanged(tiny):
    tables = {"model": {"name": nn.Sequential(nn.Flatten(), nn.Linear(64, 10))}, "training": {"compute_loss": masking}}
    federation, original = Federation(tiny(**tables)), Federation(tiny()).dataset
    model, dataset = federation.learner.model, federation.dataset
    before = dataset.test_x.clone()
    model.evaluate(model.row_of(model.module), dataset.test_x, dataset.test_y)
    assert torch.equal(dataset.test_x, before)
    assert torch.equal(dataset.x, original.x)
