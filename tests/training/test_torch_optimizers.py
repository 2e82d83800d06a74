"""Optimisers of torch as client optimisers, against plain torch."""

import copy
from collections import Counter
from functools import partial

import pytest
import torch
from torch import nn, optim
from torch.nn import functional
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, resume, run
from fedgen.federation import Federation
from fedgen.federation.notes.activation_memory import optimizer_rows

with torch.random.fork_rng(devices=[]):
    torch.manual_seed(0)
    X, Y = torch.randn(24, 4), torch.arange(24) % 3
    NET = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))


def experiment(optimizer, clients=1, rounds=3, **training):
    data = TensorDataset(X, Y)
    return Experiment(
        data={"train": data, "test": data, "clients": clients, "partition": "iid", "validation": 0.0},
        model=NET,
        training={"optimizer": optimizer, "batch_size": 24, "epochs": 2, **training},
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def in_groups(parameters):
    matrices, vectors = ([each for each in parameters if each.dim() == dim] for dim in (2, 1))
    return optim.AdamW([{"params": matrices}, {"params": vectors, "lr": 0.02, "weight_decay": 0}], lr=0.01)


class Counting(optim.Optimizer):
    """Keeps a Python integer, and replaces its tensors."""

    def __init__(self, parameters, lr=0.1):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for each in self.param_groups[0]["params"]:
            state = self.state[each]
            state["count"], state["sum"] = state.get("count", 0) + 1, state.get("sum", 0) + each.grad
            each.data = each.data - self.param_groups[0]["lr"] * state["sum"] / len(range(state["count"]))


class SharedState(Counting):
    def step(self):
        self.param_groups[0]["k"] = self.param_groups[0].get("k", 0) + 1


@pytest.mark.ci
@pytest.mark.release(unless=["Adafactor-True-auto"])
@pytest.mark.parametrize(
    ("create", "keep", "engine"),
    [
        (optim.RMSprop, False, "auto"),
        (partial(optim.NAdam, lr=0.01, betas=(0.8, 0.9)), True, "sequential"),
        (partial(optim.SGD, lr=0.1, momentum=0.9, dampening=0.5), True, "vmap"),
        (optim.Rprop, True, "auto"),
        (optim.Adafactor, True, "auto"),
        (in_groups, True, "auto"),
        (Counting, True, "auto"),
    ],
)
def test_training_agrees_with_plain_torch(create, keep, engine, tmp_path):
    schedule = {"name": "exponential", "decay": 0.5}
    given = experiment(create, keep_optimizer=keep, engine=engine, proximal=0.3, schedule=schedule)
    net, optimizer = copy.deepcopy(NET), None
    for round in range(3):
        if optimizer is None or not keep:
            optimizer = create(list(net.parameters()))
        start = [each.detach().clone() for each in net.parameters()]
        for group in optimizer.param_groups:
            group["lr"] = group.setdefault("first_lr", group["lr"]) * 0.5**round
        for _ in range(2):
            optimizer.zero_grad()
            distance = sum((each - old).square().sum() for each, old in zip(net.parameters(), start, strict=True))
            (functional.cross_entropy(net(X), Y) + 0.3 / 2 * distance).backward()
            optimizer.step()
    torch.testing.assert_close(run(given, tmp_path).model().state_dict(), net.state_dict(), atol=1e-5, rtol=1e-4)


@pytest.mark.ci
def test_clients_keep_their_own_state_also_after_a_resume(tmp_path):
    settings = {"clients": 3, "keep_optimizer": True}
    ours = run(experiment({"name": "sgd", "lr": 0.05, "momentum": 0.5}, **settings), tmp_path / "ours")
    by_path = {"name": "torch.optim:SGD", "lr": 0.05, "momentum": 0.5}
    whole = run(experiment(by_path, **settings), tmp_path / "whole")
    torch.testing.assert_close(whole.model().state_dict(), ours.model().state_dict())
    part = run(experiment(by_path, rounds=1, **settings), tmp_path / "part")
    assert resume(part.folder, rounds=3).sha256 == whole.sha256


@pytest.mark.ci
@pytest.mark.parametrize(
    ("optimizer", "training", "words"),
    [
        (optim.LBFGS, {}, "training.fit"),
        (SharedState, {}, "training.fit"),
        ({"name": "torch.optim:Adam", "rate": 0.1}, {}, "rate"),
        (lambda parameters: optim.Adam(NET.parameters()), {}, "parameters that it is given"),
        (optim.SGD, {"method": "scaffold"}, 'training.optimizer = "sgd"'),
        (optim.Adam, {"engine": "reference"}, "auto"),
    ],
)
def test_unsupported_optimiser_settings_are_refused(optimizer, training, words, tmp_path):
    with pytest.raises(SettingError, match=words):
        run(experiment(optimizer, **training), tmp_path)


@pytest.mark.ci
def test_a_gpu_gives_the_same_model(gpu, tmp_path):
    given = experiment(optim.Adam, keep_optimizer=True).replace(model={"loss": nn.NLLLoss(torch.tensor([1.0, 2, 3]))})
    there = run(given.replace(training={"device": "cuda"}), tmp_path / "gpu").model()
    torch.testing.assert_close(there.state_dict(), run(given, tmp_path / "cpu").model().state_dict())


@pytest.mark.ci
def test_a_training_loop_may_use_a_closure(tmp_path):
    def fit(model, loader, context):
        def closure():
            model.zero_grad()
            loss = functional.cross_entropy(model(X), Y)
            loss.backward()
            return loss

        context.optimizer(model).step(closure)

    assert run(experiment(optim.LBFGS, rounds=1, fit=fit), tmp_path).metrics["accuracy"] > 0.7


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["sequential", "vmap"])
def test_a_client_has_one_optimizer_for_all_its_steps(engine, tmp_path):
    class Recording(optim.Adam):
        def step(self):
            torch.stepped.append(self)  # the fingerprint would notice a changing variable of the closure
            super().step()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "stepped", [], raising=False)
        run(experiment(Recording, clients=3, rounds=1, epochs=5, engine=engine), tmp_path / "run")
        _, *of_clients = Counter(torch.stepped).values()  # the first one is tried before the run
    assert of_clients == [5, 5, 5]


@pytest.mark.parametrize(
    ("optimizer", "copies"),
    [(optim.SGD, 0), (optim.RMSprop, 1), (optim.AdamW, 2), ({"name": optim.Adam, "amsgrad": True}, 3)],
)
def test_the_memory_plan_counts_the_state(optimizer, copies):
    assert optimizer_rows(Federation(experiment(optimizer))) == copies
