"""Where methods stand still: on strongly convex quadratics with exact gradients every fixed point is known.

Client i holds n_i copies of one sample (a_i, b_i): f_i(w) = a_i (w - b_i)^2 / 2, two columns of w with the same a_i.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from fedgen import Experiment
from fedgen.methods.fednova import lengths_of
from fedgen.server.run.start import Result
from fedgen.server.store.checkpoint import load_newest
from fedgen.training.optimizers import Sgd

PARTS = """
import torch
import numpy as np
from dataclasses import dataclass
from fedgen.data.dataset import Dataset

COUNTS = np.array([1, 2, 3, 6, 8])
CURVATURES = np.array([0.5, 1.0, 2.0, 1.5, 0.8])
CENTRES = np.array([[-3.0, 1.0], [2.0, 0.5], [5.0, -2.0], [0.0, 4.0], [1.0, -1.0]])


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(2))

    def forward(self, x):
        return 0.5 * x[:, :1] * (self.w - x[:, 1:]) ** 2


class Halves(torch.nn.Module):  # the same function; its second column is the weight of the last layer, a norm
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(1, 1, bias=False)
        self.last = torch.nn.LayerNorm(1, bias=False)

    def forward(self, x):
        return 0.5 * x[:, :1] * (torch.cat([self.first.weight[0], self.last.weight]) - x[:, 1:]) ** 2


def loss(outputs, targets):
    return outputs.sum(1)


@dataclass(frozen=True)
class Data:
    def load(self, folder):
        rows = np.concatenate([CURVATURES[:, None], CENTRES], axis=1).repeat(COUNTS, axis=0)
        x, y = torch.tensor(rows, dtype=torch.float32), torch.zeros(len(rows), dtype=torch.int64)
        return Dataset("quadratics", x, y, x[:1], y[:1], ("only",))


@dataclass(frozen=True)
class Split:
    def split(self, labels, clients, generator):
        ends = np.cumsum(COUNTS)
        return [np.arange(end - count, end) for end, count in zip(ends, COUNTS)]
"""
COUNTS = np.array([1.0, 2.0, 3.0, 6.0, 8.0])
CURVATURES = np.array([0.5, 1.0, 2.0, 1.5, 0.8])
CENTRES = np.array([[-3.0, 1.0], [2.0, 0.5], [5.0, -2.0], [0.0, 4.0], [1.0, -1.0]])
LR, STEPS = 0.1, 4
SHORT = {"rounds": 20, "cohort": 5, "evaluate_every": 20}
"""Enough rounds of many local steps."""


@pytest.fixture
def played(user_module: Callable[[str, str], Path], run_in: Callable[..., Result]) -> Callable[..., Result]:
    """played(name, **tables) -> the result of a run on the quadratics."""
    user_module("quadratics", PARTS)

    def run_experiment(name: str = "run", **tables: dict[str, Any]) -> Result:
        base: dict[str, dict[str, Any]] = {
            "experiment": {"seed": 4},
            "data": {"dataset": "quadratics:Data", "partition": "quadratics:Split", "clients": 5, "validation": 0.0},
            "model": {"name": "quadratics:Net", "loss": "quadratics:loss", "metrics": []},
            "training": {"steps": STEPS, "batch_size": 64, "optimizer": {"lr": LR}},
            "federation": {"rounds": 100, "cohort": 5, "evaluate_every": 100},
            "runtime": {"backend": "serial"},
            "tracking": {"report": False},
        }
        return run_in(Experiment(**{key: base.get(key, {}) | tables.get(key, {}) for key in base | tables}), name)

    return run_experiment


def model_of(result: Result) -> np.ndarray[Any, Any]:
    return load_file(result.folder / "model.safetensors")["w"].double().numpy()


def shares_of(weights: str) -> np.ndarray[Any, Any]:
    shares = COUNTS if weights == "samples" else np.ones(5)
    return shares / shares.sum()


def gradient(w: np.ndarray[Any, Any], shares: np.ndarray[Any, Any]) -> float:
    """Of the mean of all clients' losses, its largest coordinate."""
    return float(np.abs((shares * CURVATURES) @ (w - CENTRES)).max())


def pulled_to(shares: np.ndarray[Any, Any], pull: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Where updates pull_i (b_i - w) add up to nothing."""
    return (shares * pull) @ CENTRES / (shares @ pull)


# SCAFFOLD: the gradient goes to 0. In float32 w is known to 1e-7 of its size, and the gradient with it.


@pytest.mark.ci
@pytest.mark.release(unless=["samples-1"])
@pytest.mark.parametrize(("weights", "cohort"), [("samples", 1), ("samples", 3), ("equal", 2), ("samples", 5)])
def test_scaffold_reaches_the_optimum_for_any_cohort(weights: str, cohort: int, played: Callable[..., Result]) -> None:
    result = played(
        training={"method": "scaffold"},
        aggregation={"weights": weights},
        federation={"rounds": 150, "cohort": cohort, "evaluate_every": 150},
    )
    assert gradient(model_of(result), shares_of(weights)) < 1e-5


@pytest.mark.ci
@pytest.mark.parametrize("weights", ["samples", "equal"])
def test_feddyn_reaches_the_optimum_with_a_part_of_the_clients(weights: str, played: Callable[..., Result]) -> None:
    result = played(
        training={"method": {"name": "feddyn", "alpha": 2.0}, "steps": 10},
        aggregation={"weights": weights},
        federation={"rounds": 60, "cohort": 3, "evaluate_every": 60},
    )
    assert gradient(model_of(result), shares_of(weights)) < 1e-5


@pytest.mark.ci
@pytest.mark.parametrize("weights", ["samples", "equal"])
def test_the_servers_control_is_the_mean_of_the_clients(weights: str, played: Callable[..., Result]) -> None:
    """After every round, with clients that were never admitted at zero."""
    for rounds in (1, 2, 7):
        result = played(
            f"run{rounds}",
            training={"method": "scaffold"},
            aggregation={"weights": weights},
            federation={"rounds": rounds, "cohort": 2},
            byzantine={"attack": "garbage", "clients": [3]},
        )
        loaded = load_newest(result.folder)
        assert loaded is not None
        controls = loaded[0].clients.take(torch.arange(5))["control"].double().numpy()
        assert not controls[3].any()
        np.testing.assert_allclose(loaded[0].state["control"].numpy(), shares_of(weights) @ controls, atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("weights", ["samples", "equal"])
def test_scaffold_reaches_the_optimum_of_the_others_if_a_client_is_always_rejected(
    weights: str, played: Callable[..., Result]
) -> None:
    result = played(
        training={"method": "scaffold"},
        aggregation={"weights": weights},
        federation={"rounds": 150, "cohort": 3, "evaluate_every": 150},
        byzantine={"attack": "garbage", "clients": [2]},
    )
    others = shares_of(weights).copy()
    others[2] = 0
    assert gradient(model_of(result), others) < 1e-5
    assert gradient(model_of(result), shares_of(weights)) > 0.1


@pytest.mark.ci
def test_scaffold_stays_finite_at_a_learning_rate_of_zero(played: Callable[..., Result]) -> None:
    """A learning rate of 0 divides nothing by 0."""
    schedule = {"name": "cosine", "rounds": 3}
    result = played(training={"method": "scaffold", "schedule": schedule}, federation={"rounds": 6, "cohort": 2})
    assert result.state == "completed"
    assert np.isfinite(model_of(result)).all()


# Local SGD: each client moves a share of its way, 1 - (1 - lr a_i)^K; FedProx a share of another way.


@pytest.mark.ci
@pytest.mark.release(unless=["{'name': 'adam', 'tau': 1.0, 'lr': 0.5}-samples"])
@pytest.mark.parametrize(
    ("server", "weights"),
    [
        ({}, "samples"),
        ({}, "equal"),
        ({"momentum": 0.8, "lr": 0.5}, "samples"),
        ({"name": "adagrad", "tau": 0.1, "lr": 1.0}, "samples"),
        ({"name": "yogi", "tau": 1.0, "lr": 0.5}, "equal"),
        ({"name": "adam", "tau": 1.0, "lr": 0.5}, "samples"),
    ],
    ids=str,
)
def test_federated_averaging_converges_to_where_its_updates_cancel(
    server: dict[str, Any], weights: str, played: Callable[..., Result]
) -> None:
    """Whatever the server optimiser: where the mean update is 0, none of them moves."""
    federation = {"rounds": 150, "cohort": 5, "server_optimizer": server, "evaluate_every": 150}
    result = played(aggregation={"weights": weights}, federation=federation)
    expected = pulled_to(shares_of(weights), 1 - (1 - LR * CURVATURES) ** STEPS)
    np.testing.assert_allclose(
        model_of(result), expected, atol=1e-3 if server.get("name") in ("adam", "yogi") else 1e-5
    )


@pytest.mark.ci
def test_fedprox_converges_to_where_its_updates_cancel(played: Callable[..., Result]) -> None:
    """A step contracts the way to (a_i b_i + mu w) / (a_i + mu) by 1 - lr (a_i + mu)."""
    mu = 0.7
    result = played(training={"proximal": mu})
    stiff = CURVATURES + mu
    pull = CURVATURES / stiff * (1 - (1 - LR * stiff) ** STEPS)
    np.testing.assert_allclose(model_of(result), pulled_to(shares_of("samples"), pull), atol=1e-5)


@pytest.mark.release
def test_worker_momentum_has_the_fixed_point_of_local_sgd(played: Callable[..., Result]) -> None:
    federation = {"rounds": 220, "cohort": 5, "evaluate_every": 220}
    plain, wrapped = (
        played(f"run{len(wrappers)}", federation=federation, training={"wrappers": wrappers})
        for wrappers in ([], ["worker_momentum"])
    )
    np.testing.assert_allclose(model_of(wrapped), model_of(plain), atol=1e-5)


# FedNova: a client's steps count as one, however many they are.


def way(steps: float, curvature: float, momentum: float) -> float:
    """The share of the way to a client's optimum that its steps take."""
    place = speed = 0.0
    for _ in range(int(steps)):
        speed = momentum * speed + curvature * (place - 1)
        place -= LR * speed
    return place


@pytest.mark.release
@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_fednova_converges_to_where_its_normalised_updates_cancel(
    momentum: float, played: Callable[..., Result]
) -> None:
    """|a| of K steps with momentum m is (K - m (1 - m^K) / (1 - m)) / (1 - m) in the paper."""
    steps = 10 * np.ceil(COUNTS / 2)
    optimizer = {"lr": LR, "momentum": momentum}
    training = {"method": "fednova", "steps": None, "epochs": 10, "batch_size": 2, "optimizer": optimizer}
    result = played(training=training, federation=SHORT)
    lengths = (steps - momentum * (1 - momentum**steps) / (1 - momentum)) / (1 - momentum)
    pull = np.array([way(each, curvature, momentum) for each, curvature in zip(steps, CURVATURES, strict=True)])
    np.testing.assert_allclose(model_of(result), pulled_to(shares_of("samples"), pull / lengths), atol=1e-5)


def test_fednovas_normalisation_accounts_for_the_proximal_term() -> None:
    """|a| = (1 - (1 - lr mu)^K) / (lr mu)."""
    steps = torch.tensor([1, 7, 3])
    expected = (1 - (1 - LR * 0.7) ** steps.double()) / (LR * 0.7)
    torch.testing.assert_close(lengths_of(Sgd(lr=LR), 0.7, steps), expected)


# Personal models.


def kept_of(result: Result, name: str) -> np.ndarray[Any, Any]:
    loaded = load_newest(result.folder)
    assert loaded is not None
    return loaded[0].clients.take(torch.arange(5))[name].double().numpy()


@pytest.mark.release
def test_ditto_converges_between_the_optimum_of_a_client_and_the_global_model(played: Callable[..., Result]) -> None:
    """At (a_i b_i + strength w) / (a_i + strength); the global model is that of local SGD, bit for bit."""
    methods = {"ditto": {"name": "ditto", "strength": 0.6}, "sgd": "sgd"}
    ditto, plain = (
        played(name, training={"method": method, "steps": 20}, federation=SHORT) for name, method in methods.items()
    )
    assert ditto.sha256 == plain.sha256
    expected = (CURVATURES[:, None] * CENTRES + 0.6 * model_of(plain)) / (CURVATURES[:, None] + 0.6)
    np.testing.assert_allclose(kept_of(ditto, "personal_model"), expected, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("method", ["fedbn", {"name": "fedrep", "head_epochs": 10}], ids=["fedbn", "fedrep"])
def test_personal_parameters_reach_the_client_optima_and_shared_ones_the_global_fixed_point(
    method: Any, played: Callable[..., Result]
) -> None:
    """The global model has the mean of the clients' own parts."""
    model = {"name": "quadratics:Halves", "loss": "quadratics:loss", "metrics": []}
    training = {"method": method, "steps": 20}
    result = played(training=training, model=model, federation=SHORT)
    np.testing.assert_allclose(kept_of(result, "own_part")[:, 0], CENTRES[:, 1], atol=1e-5)
    held = load_file(result.folder / "model.safetensors")
    shared = pulled_to(shares_of("samples"), 1 - (1 - LR * CURVATURES) ** 20)[0]
    np.testing.assert_allclose(held["first.weight"].item(), shared, atol=1e-5)
    np.testing.assert_allclose(held["last.weight"].item(), shares_of("samples") @ CENTRES[:, 1], atol=1e-5)


# Gossip: among peers that all hear one another, one exact step between averages leads to the optimum.


@pytest.mark.release
@pytest.mark.parametrize("wrapper", ["", "variance_correction", "delta_sum"])
def test_gossip_converges_to_the_optimum(wrapper: str, played: Callable[..., Result]) -> None:
    result = played(
        training={"steps": 1},
        federation={"mode": "gossip", "cohort": 0.1, "rounds": 120, "evaluate_every": 120},
        gossip={"topology": "complete", "self_weight": 0.2},
        aggregation={"wrappers": [wrapper] if wrapper else []},
    )
    assert gradient(model_of(result), shares_of("equal")) < 1e-3
