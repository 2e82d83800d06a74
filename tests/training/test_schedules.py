"""Schedules act on the rounds of a run, whatever its length, and on nothing but them."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.run.start import Result, resume
from fedgen.settings.experiment import Experiment
from fedgen.training.schedules import Constant


def rates(federation: Federation) -> list[float]:
    schedule = federation.learner.trainer.schedule
    return [schedule.factor(round) for round in range(federation.experiment.federation.rounds)]


@pytest.mark.parametrize(("rounds", "warmup"), [(1, 0), (7, 0), (30, 0), (30, 5), (250, 0), (4, 6)])
def test_a_cosine_without_rounds_spans_the_run(rounds: int, warmup: int, tiny: Callable[..., Experiment]) -> None:
    """As torch's CosineAnnealingLR of that many rounds, behind the warmup."""
    schedule = {"name": "cosine", "warmup": warmup}
    federation = Federation(tiny(training={"schedule": schedule}, federation={"rounds": rounds}))
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    annealing = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, max(1, rounds - warmup))
    expected = [(round + 1) / (warmup + 1) for round in range(min(warmup, rounds))]
    for _ in range(rounds - warmup):
        expected.append(annealing.get_last_lr()[0])
        optimizer.step()
        annealing.step()
    assert rates(federation) == pytest.approx(expected, abs=1e-6)
    assert min(rates(federation)) > 0
    assert notes(federation) == []


@pytest.mark.parametrize(
    ("schedule", "first"),
    [
        ({"name": "cosine", "rounds": 5}, 5),
        ({"name": "exponential", "decay": 0.1}, 8),
        ({"every": 2, "decay": 0.01}, 8),
    ],
)
def test_rounds_that_train_nothing_are_named(
    schedule: dict[str, Any], first: int, tiny: Callable[..., Experiment]
) -> None:
    schedule = {"name": "step", **schedule}
    [note] = notes(Federation(tiny(training={"schedule": schedule}, federation={"rounds": 12})))
    assert f"learning rate of 0 in round {first}, and federation.rounds = 12" in note


@pytest.mark.ci
def test_an_extended_run_keeps_training_unless_its_schedule_has_ended(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    federation = {"rounds": 3, "cohort": 4}
    spanning = run_in(tiny(training={"schedule": "cosine"}, federation=federation), "spanning")
    longer = resume(spanning.folder, rounds=6)
    assert longer.history["loss"][-1] != longer.history["loss"][2]
    assert "learning rate of 0" not in (spanning.folder / "events.jsonl").read_text()
    ended = run_in(tiny(training={"schedule": {"name": "cosine", "rounds": 3}}, federation=federation), "ended")
    longer = resume(ended.folder, rounds=6)
    assert longer.history["loss"][-1] == longer.history["loss"][2]
    assert "reaches a learning rate of 0 in round 3" in (ended.folder / "events.jsonl").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_clients_finetune_at_the_full_rate(
    mode: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """Where the federation's schedule has come to 0, the steps before a judgement are those of plain training."""
    tables: dict[str, Any] = {
        "data": {"clients": 6, "client_test": 0.3},
        "training": {"schedule": {"name": "cosine", "rounds": 2}},
        "federation": {"mode": mode, "rounds": 2, "finetune_steps": 5},
    }
    tuned = run_in(tiny(**tables), "tuned")
    untouched = run_in(tiny(**tables | {"federation": {"mode": mode, "rounds": 2}}), "untouched")
    assert tuned.sha256 == untouched.sha256
    assert tuned.metrics["client_loss"] < 0.98 * untouched.metrics["client_loss"]  # type: ignore[operator]


def test_spsa_refuses_an_eps_of_zero(tiny: Callable[..., Experiment]) -> None:
    def of(**schedule: object) -> Experiment:
        method = {"name": "spsa", "eps_schedule": {"name": "cosine", **schedule}}
        return tiny(training={"method": method, "steps": None}, federation={"rounds": 9})

    with pytest.raises(SettingError, match=r"eps_schedule.*round 4.*federation.rounds = 9"):
        Federation(of(rounds=4))
    recipe = Federation(of()).method.recipe  # type: ignore[attr-defined]
    assert min(recipe.eps(step) for step in range(9)) > 0


@pytest.mark.ci
def test_worker_momentum_is_a_bias_corrected_moving_average(tiny: Callable[..., Experiment]) -> None:
    """After t updates the client sends sum_s beta^(t - s) g_s / sum_s beta^(t - s), whenever it took part."""
    federation = Federation(tiny(training={"wrappers": ["worker_momentum"]}))
    plain = Federation(tiny())
    assert isinstance(federation.learner.trainer.schedule, Constant)
    clients = torch.tensor([2, 5])
    state = plain.method.initial_state(0)
    kept: dict[str, torch.Tensor] = {}
    updates = []
    for round in (0, 7, 8):
        broadcast = plain.method.broadcast(state, round)
        block = plain.block(clients, broadcast.start, {}, round)
        updates.append(plain.method.client_update(broadcast, block).rows)
        sent = federation.method.client_update(broadcast, replace(block, client_state=kept))
        kept = dict(sent.client_state)
        weights = torch.tensor([0.9 ** (len(updates) - place) for place in range(1, len(updates) + 1)])
        expected = torch.tensordot(weights / weights.sum(), torch.stack(updates), 1)
        torch.testing.assert_close(sent.rows, expected)
