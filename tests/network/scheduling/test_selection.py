"""Client selection equals plain implementations of its papers, and reported losses bypass no protection."""

from collections.abc import Callable
from dataclasses import replace
from math import log, sqrt
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from fedgen import Experiment, FedgenError, Result, SettingError
from fedgen.federation import Federation
from fedgen.network.scheduling.oort import Oort
from fedgen.network.scheduling.selection import BySize, Candidates, UniformSelection
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.logs import read_lines
from fedgen.streams import Streams

Tiny = Callable[..., Experiment]
Run = Callable[..., Result]
SAMPLES = torch.arange(1, 31)
SECONDS = 1 + torch.rand(30, generator=torch.Generator().manual_seed(0)).double() * 9


def losses_in(round: int, client: int) -> Tensor:
    return torch.linspace(0, 1 + (7 * client + 3 * round) % 11, client + 2, dtype=torch.float64)[1:]


def candidates_in(round: int, clients: Tensor, memory: dict[str, Tensor]) -> Candidates:
    def losses(asked: Tensor) -> list[Tensor]:
        return [losses_in(round, client) for client in asked.tolist()]

    return Candidates(clients, SAMPLES, round, Streams(2), memory, lambda asked: SECONDS[asked], losses)


def sampled(streams: Streams, round: int, weights: dict[int, float], count: int) -> list[int]:
    """Weighted sampling without replacement: the largest u^(1 / weight)."""
    uniform = (streams.words("cohort", round, torch.arange(max(weights, default=0) + 1), 1)[:, 0] + 0.5) / 2**32
    return sorted(weights, key=lambda client: -log(uniform[client]) / max(weights[client], 1e-300))[:count]


def cohorts(folder: Path) -> list[list[int]]:
    return [sorted(event["clients"]) for event in read_lines(folder / "events.jsonl") if event["event"] == "admitted"]


@pytest.mark.ci
def test_clients_are_drawn_uniformly_or_in_proportion_to_their_size() -> None:
    rounds = [candidates_in(round, torch.arange(4), {}) for round in range(1500)]
    for selection, expected in ((BySize(), [0.1, 0.2, 0.3, 0.4]), (UniformSelection(), [0.25] * 4)):
        firsts = [int(selection.select(candidates, 2)[0]) for candidates in rounds]
        np.testing.assert_allclose(np.bincount(firsts) / 1500, expected, atol=0.035)


@pytest.mark.ci
def test_power_of_choice_trains_the_candidates_with_the_highest_loss(tiny: Tiny, run_in: Run, tmp_path: Path) -> None:
    federation = {"selection": "power_of_choice", "rounds": 4, "cohort": 3}
    experiment = tiny(data={"partition": "dirichlet"}, federation=federation, aggregation={"weights": "equal"})
    result, plain = run_in(experiment), Federation(experiment)
    model, expected = plain.method.initial_state(0)["model"], []
    for round in range(4):
        asked = sampled(plain.streams, round, dict(enumerate(plain.counts.tolist())), 6)
        shards = {
            client: (plain.dataset.x[plain.shards[client]], plain.dataset.y[plain.shards[client]]) for client in asked
        }
        loss = {client: plain.learner.model.evaluate(model, *shard)["loss"].mean() for client, shard in shards.items()}
        expected.append(sorted(sorted(asked, key=lambda client: -float(loss[client]))[:3]))
        model = plain.learner.trainer.train(plain.block(torch.tensor(expected[-1]), model, {}, round)).rows.mean(0)
    assert cohorts(tmp_path / "run") == expected
    assert {(record.bytes.down, record.bytes.up) for record in result.records} == {(6 * 2600, 3 * 2600)}


def test_oort_equals_its_algorithm() -> None:
    oort, memory = Oort(exploration=0.5, exploration_decay=1, pacer_rounds=2, cutoff=0.8), dict[str, Tensor]()
    utility, last, history, quantile = dict[int, float](), dict[int, int](), list[float](), 0.3
    seconds = SECONDS.tolist()
    for round in range(14):
        now = round + 1
        if round % 2 == 0 and round >= 4 and sum(history[-4:-2]) > sum(history[-2:]):
            quantile += 0.05
        preferred, scores = np.quantile(seconds, quantile), {}
        for client, value in utility.items():
            low, high = min(utility.values()), np.quantile([*utility.values()], 0.95)
            scores[client] = (min(value, high) - low) / (high - low) + sqrt(0.1 * log(now) / last[client])
            if seconds[client] > preferred:
                scores[client] *= (preferred / seconds[client]) ** 2
        untried = {client: 1 / seconds[client] for client in range(30) if client not in utility}
        expected = sampled(Streams(2), round, untried, 3 if utility else 6)
        if places := 6 - len(expected):
            bound = 0.8 * sorted(scores.values())[-places]
            expected += sampled(
                Streams(2), round, {key: score for key, score in scores.items() if score >= bound}, places
            )
        candidates = candidates_in(round, torch.arange(30), memory)
        chosen = oort.select(candidates, 6)
        assert sorted(chosen.tolist()) == sorted(expected)
        memory = oort.remember(replace(candidates, clients=chosen))
        for client in expected:
            utility[client], last[client] = (client + 1) * float(losses_in(round, client).square().mean().sqrt()), now
        history.append(sum(utility[client] for client in expected))
    assert quantile > 0.3


def fastest(candidates: Candidates, count: int) -> list[int]:
    return [int(client) for client in candidates.clients[candidates.seconds(candidates.clients).argsort()[:count]]]


def repeated(candidates: Candidates, count: int) -> list[int]:
    return [0] * count


def by_loss(candidates: Candidates, count: int) -> Tensor:
    return candidates.clients[
        torch.stack([each.mean() for each in candidates.losses(candidates.clients)]).topk(count).indices
    ]


@pytest.mark.ci
def test_a_function_selects_clients(tiny: Tiny, run_in: Run, tmp_path: Path) -> None:
    experiment = tiny(federation={"selection": f"{__name__}:fastest"}, virtual_time={"step_s": "exponential"})
    run_in(experiment)
    assert cohorts(tmp_path / "run") == [sorted(Federation(experiment).devices.step_s.argsort()[:4].tolist())] * 2
    with pytest.raises(FedgenError, match=r"must return at most 4 different integers .* \[0, 0, 0, 0\]"):
        run_in(tiny(federation={"selection": f"{__name__}:repeated"}), "repeated")


@pytest.mark.ci
def test_a_function_gets_no_losses_under_a_robust_rule(tiny: Tiny, run_in: Run) -> None:
    experiment = tiny(federation={"selection": f"{__name__}:by_loss"}, aggregation={"rule": "median", "f": 1})
    with pytest.raises(FedgenError, match="Byzantine clients could claim high losses"):
        run_in(experiment)
    assert run_in(experiment.replace(aggregation={"scope": "update"}), "accepted").state == "completed"


@pytest.mark.parametrize(
    ("selection", "tables", "reason"),
    [
        ("oort", {"aggregation": {"rule": "krum"}}, "could claim high losses"),
        ("power_of_choice", {"aggregation": {"wrappers": ["clip"]}}, "could claim high losses"),
        ("oort", {"privacy": {"release": "local"}}, r"\[privacy\] does not protect"),
        ("by_size", {"privacy": {"epsilon": 4.0}}, "assumes Poisson sampling"),
        ("by_size", {"privacy": {"epsilon": 4.0, "unit": "sample"}}, "does not depend on the clients' data"),
        ("by_size", {"byzantine": {"attack": "ipm", "clients": 2, "per_cohort": 1}}, "samples the cohort itself"),
        ("by_size", {"federation": {"mode": "gossip"}}, "has no effect without a server"),
    ],
)
def test_conflicts_are_refused(selection: str, tables: dict[str, Any], reason: str, tiny: Tiny) -> None:
    with pytest.raises(SettingError, match=reason):
        check_federation(tiny(**tables).replace(federation={"selection": selection}))


@pytest.mark.ci
@pytest.mark.parametrize("slow_s", [100, 11], ids=["too slow to answer", "too slow to answer and train"])
def test_a_slow_candidate_makes_nobody_else_late(slow_s: int, tiny: Tiny, run_in: Run, tmp_path: Path) -> None:
    trace = tmp_path / "devices.csv"
    trace.write_text(f"step_s\n{slow_s}\n" + "1\n" * 11)
    result = run_in(
        tiny(
            training={"steps": 7},
            federation={"selection": "power_of_choice", "cohort": 6},
            virtual_time={"trace": str(trace), "deadline_s": 30.0},
        )
    )
    assert [record.clients.admitted for record in result.records] == [6, 6]
    assert result.records[0].simulated_s == pytest.approx(7 / 3 + 7)
