"""Lost and late messages are two things."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from fedgen.clients.cohort import BlockReport
from fedgen.federation import Federation
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.run.start import Result, resume
from fedgen.server.store.checkpoint import load_newest
from fedgen.settings.experiment import Experiment

RING = {"gossip": {"topology": "ring", "seed_agreement": True}}


def states(result: Result) -> torch.Tensor:
    loaded = load_newest(result.folder)
    assert loaded is not None
    return loaded[0].state["model"]


@pytest.mark.ci
def test_a_late_model_counts_in_the_next_round(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    """With a rate of next to 0 peers only mix. All messages are late: in round 0 nobody hears anybody, and in round 1
    each peer hears what its neighbours sent in round 0."""
    training = {"optimizer": {"lr": 1e-30}}
    gossip = {"topology": "ring", "self_weight": 0.5, "seed_agreement": False}
    tables: dict[str, Any] = {"training": training, "gossip": gossip, "data": {"clients": 6}}
    federation = Federation(tiny(**tables, federation={"mode": "gossip"}))
    start = torch.stack([federation.method.initial_state(peer)["model"] for peer in range(6)]).double()
    found = []
    for rounds in (1, 2, 3):
        experiment = tiny(**tables, federation={"mode": "gossip", "rounds": rounds}, faults={"late": 1 - 1e-9})
        found.append(states(run_in(experiment, str(rounds))).double())
    mixing = torch.from_numpy(federation.network.matrix(0).toarray())
    torch.testing.assert_close(found[0], start)
    torch.testing.assert_close(found[1], mixing @ start, rtol=1e-5, atol=1e-6)
    own, heard = 0.5 * torch.eye(6).double(), mixing - 0.5 * torch.eye(6)
    torch.testing.assert_close(found[2], own @ found[1] + heard @ start, rtol=1e-5, atol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_late_messages_survive_a_stop(
    rule: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    tables: dict[str, Any] = {**RING, "faults": {"late": 0.5, "loss": 0.1}, "aggregation": {"rule": rule}}
    whole = run_in(tiny(**tables, federation={"mode": "gossip", "rounds": 6}), "whole")
    parts = run_in(tiny(**tables, federation={"mode": "gossip", "rounds": 3}), "parts")
    assert resume(parts.folder, rounds=6).sha256 == whole.sha256


@pytest.mark.release
@pytest.mark.parametrize("clock", ["rounds", "events"])
def test_late_messages_are_merged_unlike_lost_ones(
    clock: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    federation = {"mode": "gossip", "rounds": 30}
    gossip = {**RING["gossip"], "clock": clock}
    merged = {
        fault: sum(record.messages or 0 for record in run_in(
            tiny(federation=federation, gossip=gossip, faults={fault: 0.6}), fault
        ).records)
        for fault in ("loss", "late")
    }  # fmt: skip
    assert merged["late"] > 1.2 * merged["loss"]


@pytest.mark.ci
def test_the_server_counts_late_and_lost_updates_separately(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    training = {"method": "spsa", "steps": None, "optimizer": {"lr": 0.004}}
    counts = {}
    for fault in ("loss", "late"):
        records = run_in(tiny(training=training, federation={"rounds": 40}, faults={fault: 0.5}), fault).records
        clients = [record.clients for record in records]
        assert all(each.admitted + each.late + each.lost == 4 for each in clients)
        assert {record.bytes.up for record in records} == {4}, "every client has sent its byte"
        counts[fault] = np.array([[each.late, each.lost] for each in clients]).sum(0).tolist()
    assert counts["loss"][0] == counts["late"][1] == 0
    assert min(counts["loss"][1], counts["late"][0]) > 40


@pytest.mark.ci
@pytest.mark.parametrize("clock", ["rounds", "events"])
def test_peers_may_join_late(clock: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    """Until then they neither train nor hear anybody."""
    gossip = {"topology": "complete", "clock": clock}
    sent = {
        newcomers: [
            record.messages or 0
            for record in run_in(
                tiny(federation={"mode": "gossip", "rounds": 40}, gossip=gossip, faults={"newcomers": [*newcomers]}),
                str(len(newcomers)),
            ).records
        ]
        for newcomers in ((), (20, 20))
    }
    assert sum(sent[20, 20][:20]) * 12 * 11 == sum(sent[()][:20]) * 10 * 9, "each of those that are there to all others"
    assert sum(sent[20, 20][20:]) > 0.7 * sum(sent[()][20:])


def test_a_rejected_late_message_does_not_lower_the_admitted_count_if_its_sender_is_away():
    report = BlockReport(clients=torch.tensor([0, 1]), weights=torch.ones(2))
    trained = PeersAfterTraining(
        asked=report.clients,
        own_models=None,
        own_observations={},
        sent=None,
        non_senders=[2],
        failed_count=0,
        reports=[report],
        attack_memory={},
    )
    assert trained.count_outcomes(rejected_senders=[1, 2]) == {"admitted": 1, "rejected": 2, "failed": 0}
