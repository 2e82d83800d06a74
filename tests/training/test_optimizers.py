"""AdamW at the clients, and momentum, weight decay and schedules at the server, against torch.optim."""

import pytest
import torch

import fedgen
from fedgen.training.optimizers import AdamW, fuse_optimizer
from fedgen.training.server_optimizers import ServerAdam, ServerSgd


@pytest.mark.parametrize("form", [lambda optimizer: optimizer, fuse_optimizer], ids=["plain", "fused"])
def test_adamw_is_that_of_torch(form):
    torch.manual_seed(0)
    rows = torch.randn(2, 7)
    weight = torch.nn.Parameter(rows.clone())
    optimizer, reference = form(AdamW(lr=0.1, weight_decay=0.3)), torch.optim.AdamW([weight], 0.1, weight_decay=0.3)
    state = optimizer.state(rows)
    for _ in range(5):
        weight.grad = torch.randn(2, 7) * (torch.arange(7) > 0)
        optimizer.step(rows, weight.grad.clone(), state)
        reference.step()
    torch.testing.assert_close(rows, weight.detach())
    assert type(optimizer.reference([weight])) is torch.optim.AdamW


def test_nesterov_momentum_at_the_server_is_that_of_torch():
    torch.manual_seed(0)
    model = torch.randn(7)
    weight = torch.nn.Parameter(model.clone())
    optimizer = ServerSgd(lr=0.7, momentum=0.9, nesterov=True)
    reference = torch.optim.SGD([weight], 0.7, 0.9, nesterov=True)
    state = optimizer.state(model)
    for _ in range(5):
        weight.grad = torch.randn(7)
        model, state = optimizer.step(model, -weight.grad, state)
        reference.step()
    torch.testing.assert_close(model, weight.detach())


STEP = {"name": "step", "every": 2, "decay": 0.2}


def test_weight_decay_and_schedule_at_the_server_are_those_of_torch():
    torch.manual_seed(0)
    model = torch.randn(7)
    weight = torch.nn.Parameter(model.clone())
    optimizer = ServerSgd(lr=0.2, momentum=0.9, weight_decay=0.1, schedule=STEP)
    reference = torch.optim.SGD([weight], 0.2, 0.9, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(reference, 2, 0.2)
    state = optimizer.state(model)
    for _ in range(5):
        weight.grad = torch.randn(7)
        model, state = optimizer.step(model, -weight.grad, state)
        reference.step()
        scheduler.step()
    torch.testing.assert_close(model, weight.detach())


def test_each_peer_follows_the_schedule_by_its_own_steps():
    optimizer = ServerAdam(schedule=STEP)
    models = torch.zeros(2, 3)
    state = optimizer.state(models) | {"server_optimizer.steps": torch.tensor([[1.0], [2.0]])}
    moved, state = optimizer.step(models, torch.ones(2, 3), state)
    torch.testing.assert_close(moved[1], 0.2 * moved[0])
    assert state["server_optimizer.steps"].tolist() == [[2.0], [3.0]]


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_cosine_schedule_at_the_server_spans_the_run(mode, tmp_path):
    """With one step per round, a server's schedule equals that of the clients. A peer's also scales its merge."""

    def weights(name, training, server):
        experiment = fedgen.Experiment(
            data={"clients": 6},
            model={"name": "logistic"},
            training={"steps": 1, **training},
            federation={"mode": mode, "rounds": 4, "server_optimizer": server},
            tracking={"report": False},
            runtime={"backend": "serial"},
        )
        return torch.nn.utils.parameters_to_vector(fedgen.run(experiment, tmp_path / name).model().parameters())

    spanning = weights("spanning", {}, {"schedule": "cosine"})
    if mode == "star":
        torch.testing.assert_close(spanning, weights("clients", {"schedule": "cosine"}, {}))
    else:
        assert torch.equal(spanning, weights("stated", {}, {"schedule": {"name": "cosine", "rounds": 4}}))
        assert not torch.equal(spanning, weights("constant", {}, {}))
