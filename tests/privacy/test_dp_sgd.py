"""Training with noise for each sample: against a plain engine, against its promise, and what it refuses."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch

from fedgen.clients.client_failures import train_survivors
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.ggeur.method import Ggeur
from fedgen.methods.sgd import LocalSgd
from fedgen.privacy.dp_sgd import PrivateSteps
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

PRIVATE = {"epsilon": 8.0, "unit": "sample", "noise": "repeatable"}


def trained(federation: Federation, clients: list[int], steps: PrivateSteps | None, state: Any = None) -> torch.Tensor:
    trainer = replace(federation.learner.trainer, noisy=steps, batch_size=10_000, epochs=None, steps=3)
    start = federation.method.initial_state(0)["model"]
    return trainer.train(federation.block(torch.tensor(clients), start, {}, 0)).rows


@pytest.mark.ci
@pytest.mark.parametrize("model", ["logistic", "mlp"])
def test_without_noise_and_limits_the_steps_are_those_of_any_engine(
    model: str, tiny: Callable[..., Experiment]
) -> None:
    """All samples in every step: a mean of gradients, over as many samples as the client has."""
    federation = Federation(tiny(model={"name": model}, training={"optimizer": {"name": "sgd", "momentum": 0.5}}))
    for client in range(3):
        count = int(federation.counts[client])
        steps = PrivateSteps(batch_size=count, rate=1.0, clip=1e9, multiplier=0.0, repeatable=False)
        torch.testing.assert_close(trained(federation, [client], steps), trained(federation, [client], None))
        assert steps.step_counts == [3]


@pytest.mark.ci
def test_each_sample_is_drawn_by_poisson_sampling_and_clipped(federation: Federation) -> None:
    """One step: the sum of shortened gradients is at most clip times the samples that were drawn."""
    start = federation.method.initial_state(0)["model"]
    lengths = []
    for round in range(60):
        steps = PrivateSteps(batch_size=1.0, rate=0.02, clip=0.25, multiplier=0.0, repeatable=True)
        trainer = replace(federation.learner.trainer, noisy=steps, steps=1)
        moved = trainer.train(federation.block(torch.arange(3), start, {}, round)).rows - start
        lengths += (moved.norm(dim=1) / trainer.optimizer.lr).tolist()
    none, one = sum(length == 0 for length in lengths), sum(0 < length <= 0.2501 for length in lengths)
    counts = federation.counts[:3].double()
    assert none / len(lengths) == pytest.approx(float((0.98**counts).mean()), abs=0.1)
    assert one > 5, "single samples, shortened"


def test_the_noise_has_the_size_that_the_ledger_counts(federation: Federation) -> None:
    start = federation.method.initial_state(0)["model"]
    steps = PrivateSteps(batch_size=16.0, rate=1e-9, clip=0.5, multiplier=3.0, repeatable=False)
    trainer = replace(federation.learner.trainer, noisy=steps, steps=1)
    moved = trainer.train(federation.block(torch.arange(6), start, {}, 0)).rows - start
    assert float(moved.std()) == pytest.approx(trainer.optimizer.lr * 3.0 * 0.5 / 16, rel=0.06)


@pytest.mark.ci
def test_each_client_is_charged_for_its_own_steps(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """What costs most is the client that is drawn most often; the method ditto trains two models."""
    training = {"method": "ditto", "steps": 2}
    result = run_in(tiny(training=training, privacy=PRIVATE, federation={"rounds": 4, "cohort": 3}), "ditto")
    assert result.privacy is not None
    (release,) = result.privacy["releases"]
    assert release["times"] % 4 == 0
    assert release["times"] <= 4 * 4
    assert result.privacy["epsilon"]["sample"] == pytest.approx(8.0, rel=0.01)


@pytest.mark.ci
def test_a_client_that_fails_does_not_multiply_the_steps_of_its_block(tiny, monkeypatch):
    client_update = LocalSgd.client_update

    def fail_for_client_1(method, broadcast, block):
        update = client_update(method, broadcast, block)
        if 1 in block.clients:
            raise ValueError("this client fails")
        return update

    monkeypatch.setattr(LocalSgd, "client_update", fail_for_client_1)
    federation = Federation(tiny(training={"steps": 3}, privacy=PRIVATE))
    broadcast = federation.method.broadcast(federation.method.initial_state(0), 0)
    block = federation.block(torch.arange(4), broadcast.start, {}, 0)
    _, _, failed, steps = train_survivors(federation, broadcast, block)
    assert (list(failed), steps) == ([1], 3)


@pytest.mark.ci
def test_statistics_and_steps_share_one_epsilon(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    ggeur = {"name": "ggeur", "epsilon": 4.0, "clip": 6.0, "start": "none", "upload": "second_moment"}
    result = run_in(tiny(training={"wrappers": [ggeur], "steps": 1}, privacy=PRIVATE), "both")
    assert result.privacy is not None
    assert len(result.privacy["releases"]) == 2
    assert 7.9 < result.privacy["epsilon"]["sample"] <= 8.0001
    with pytest.raises(SettingError, match=r"statistics of embeddings.* 9"):
        Federation(tiny(training={"wrappers": [{**ggeur, "epsilon": 9.0}]}, privacy=PRIVATE))


@pytest.mark.ci
def test_peers_train_with_noise_too(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    result = run_in(tiny(privacy=PRIVATE, federation={"mode": "gossip", "rounds": 3}), "gossip")
    assert result.privacy is not None
    assert result.privacy["epsilon"]["sample"] == pytest.approx(8.0, rel=0.01)


@pytest.mark.ci
def test_no_client_reveals_its_number_of_samples_through_new_ones(tiny: Callable[..., Experiment]) -> None:
    """With a sample less, all others and the generated ones stay as they are."""
    ggeur = {"name": "ggeur", "epsilon": 4.0, "clip": 6.0, "start": "none", "upload": "second_moment", "target": 30}
    federation = Federation(tiny(training={"wrappers": [ggeur], "steps": 1}, privacy=PRIVATE))
    method = federation.method
    assert isinstance(method, Ggeur)
    state = method.initial_state(0)
    state["ggeur.counts"] += 50
    tensors = method.broadcast(state, 0).tensors
    block = federation.block(torch.tensor([0]), state["model"], {}, 0)
    (whole,) = method.augment_clients(tensors, block)
    (fewer,) = method.augment_clients(tensors, replace(block, counts=block.counts - 1))
    assert len(whole.y) == int(block.counts) + 300
    assert torch.equal(whole.x[whole.real :], fewer.x[fewer.real :])


REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "an engine that adds up": ({"training": {"engine": "stacked"}}, "stacked.: the engine adds up the gradients"),
    "running statistics": (
        {"model": {"name": "mlp", "norm": "batch"}},
        "each sample, .* running statistics",
    ),
    "weights by samples": ({"aggregation": {"weights": "samples"}}, 'set aggregation.weights = "equal"'),
    "spsa": ({"training": {"method": "spsa", "steps": None}}, "training.method 'spsa': .* sends none"),
    "exact statistics": ({"training": {"wrappers": ["ggeur"]}}, "statistics are sent before round 0"),
    "two kinds of noise": ({"privacy": {"release": "local"}}, "chooses the noise"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_settings_that_break_the_guarantee_are_refused(case: str, tiny: Callable[..., Experiment]) -> None:
    tables, message = REFUSED[case]
    privacy = PRIVATE | tables.get("privacy", {})
    with pytest.raises(SettingError, match=message):
        Federation(tiny(**{**tables, "privacy": privacy}))
