"""Attacks on single inboxes: a reference of one receiver, different messages for different neighbours, one hash."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from fedgen import Experiment, Result, registry, resume, run
from fedgen.clients.gossip.inbox_attacks import attack_inboxes
from fedgen.clients.gossip.merge_records import BlockInboxes, Memories, MergeInputs, Receivers
from fedgen.clients.gossip.merging import merge_peers
from fedgen.clients.gossip.training import Mail, Messages, observe
from fedgen.contracts import AttackContext, Context
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.rows import LocalRows
from fedgen.server.store.checkpoint import load_newest

PEERS = 12
ATTACKERS = [3, 7]

BASE: dict[str, dict[str, Any]] = {
    "data": {"clients": PEERS},
    "model": {"hidden": [8]},
    "training": {"steps": 1, "batch_size": 8, "block": 5},
    "federation": {"mode": "gossip", "rounds": 4},
    "gossip": {"topology": {"name": "k_regular", "degree": 6}},
    "runtime": {"backend": "serial", "checkpoint_every": 2},
    "tracking": {"report": False},
}


def attacked(attack: Any, rule: str = "mean", *wrappers: str, **tables: dict[str, Any]) -> Experiment:
    """Twelve peers of which two attack every inbox by itself, some keys of some tables changed."""
    base = {
        **BASE,
        "aggregation": {"rule": rule, "wrappers": list(wrappers), "f": 1},
        "byzantine": {"attack": attack, "clients": ATTACKERS, "per_neighbour": True},
    }
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def models(federation: Federation) -> tuple[Tensor, Tensor]:
    """(own[N, d], weights[N]): models of peers that have trained, and what their messages weigh."""
    own = torch.randn(PEERS, federation.method.layout.size, generator=torch.Generator().manual_seed(0))
    return own, torch.linspace(1, 2, PEERS, dtype=torch.float64)


def inbox_of(
    federation: Federation, receiver: int, own: Tensor, weights: Tensor
) -> tuple[Tensor, Tensor, AttackContext]:
    """(senders, rows, attack_context) of one attacked inbox, straight from the definition."""
    senders = torch.from_numpy(federation.network.graph(0).inbox(receiver))
    layout = federation.method.layout
    context = Context(own[receiver], layout, senders, 1, streams=federation.streams, share=0.5)
    byzantine = torch.isin(senders, torch.tensor(ATTACKERS))
    attack_context = AttackContext(byzantine, weights[senders], context, federation.rule, receiver=receiver)
    return senders, own[senders] - own[receiver], attack_context


@pytest.mark.covering_set
@pytest.mark.parametrize("rule", [("mean",), ("median",), ("mean", "variance_correction"), ("krum", "nnm")])
@pytest.mark.parametrize("attack", ["ipm", "alie", "gaussian", "sign_flip", {"name": "ipm", "optimize": True}])
def test_every_inbox_is_attacked_as_the_reference_of_one_receiver_says(attack: Any, rule: tuple[str, ...]) -> None:
    federation = Federation(attacked(attack, *rule))
    own, weights = models(federation)
    received = federation.network.mixing.weights(federation.network.graph(0))
    seen = observe(federation, own)
    messages = Messages(own, np.arange(PEERS), weights.numpy(), seen)
    merge = MergeInputs(0, federation.method.layout, own, {}, messages, seen)
    for receivers in torch.arange(PEERS).split(5):
        report = merge_peers(federation, merge, BlockInboxes(receivers, received[receivers.numpy()], {}, Memories()))
        for receiver, merged in zip(receivers.tolist(), report.state["model"], strict=True):
            senders, rows, attack_context = inbox_of(federation, receiver, own, weights)
            if attack_context.byzantine.any():
                lies, _, _ = federation.attack.corrupt(LocalRows(rows), attack_context)
                rows = torch.where(attack_context.byzantine[:, None], lies.collect(), rows)
            expected = federation.rule.aggregate(LocalRows(rows), weights[senders], attack_context.context).aggregate
            torch.testing.assert_close(merged, own[receiver] + 0.5 * expected, rtol=1e-4, atol=1e-5)


def test_every_neighbour_receives_other_noise_and_honest_peers_send_one_message() -> None:
    federation = Federation(attacked("gaussian"))
    own, weights = models(federation)
    messages = Messages(own, np.arange(PEERS), weights.numpy(), observe(federation, own))
    peers = Receivers(
        torch.arange(PEERS), own, {}, Mail(messages, federation.network.graph(0).in_weights), {}, Memories()
    )
    merge = MergeInputs(0, federation.method.layout, own, {}, messages)
    mail = attack_inboxes(federation, merge, peers).mail
    lies = np.flatnonzero(mail.received.indices >= PEERS)  # behind the honest messages
    assert sorted(mail.messages.senders[mail.received.indices[lies]].tolist()) == sorted(ATTACKERS * 6)
    receivers = np.repeat(np.arange(PEERS), np.diff(mail.received.indptr))[lies]
    noise = mail.messages.models[mail.received.indices[lies]] - own[torch.from_numpy(receivers)]
    assert torch.pdist(noise).min() > 1
    assert noise.std() == pytest.approx(1, abs=0.05)


def test_mail_keeps_received_messages_and_their_senders() -> None:
    federation = Federation(attacked("gaussian"))
    own, weights = models(federation)
    in_weights = federation.network.graph(0).in_weights[[2, 5]]
    mail = Mail(Messages(own, np.arange(PEERS), weights.numpy(), {"sum": own.sum(1)}), in_weights)
    only = mail.received_only()
    assert sorted(only.messages.senders.tolist()) == sorted(set(in_weights.indices.tolist()))
    torch.testing.assert_close(
        torch.from_numpy(only.received @ only.messages.models.numpy()), torch.from_numpy(in_weights @ own.numpy())
    )
    reply = torch.ones(1, own.shape[1])
    answered = only.with_replaced_messages(np.array([6]), reply, np.array([5.0]), {"sum": reply.sum(1)})
    message = int(answered.received.indices[6])
    assert answered.messages.senders[message] == only.messages.senders[only.received.indices[6]]
    assert (answered.messages.models[message] == 1).all()
    assert answered.messages.weights[message] == 5
    assert answered.received.indices[:6].tolist() == only.received.indices[:6].tolist()


@pytest.fixture(scope="module")
def run_attack(tmp_path_factory):
    """run_attack(attack, clock) -> the result of a short run, which the cases share."""

    @cache
    def run_once(attack, clock):
        tables = {"federation": {"rounds": 3 if clock == "rounds" else 25}, "gossip": {"clock": clock}}
        return run(attacked(attack, "median", "variance_correction", **tables), tmp_path_factory.mktemp("run"))

    return run_once


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "alie-rounds",
        "constant-events",
        "diluted_backdoor-rounds",
        "dropped-events",
        "forged-rounds",
        "gaussian-events",
        "ipm-events",
        "min_max-events",
        "neurotoxin-rounds",
        "poisoned_fl-events",
        "statistics-rounds",
        "zeros-events",
    ]
)
@pytest.mark.parametrize("clock", ["rounds", "events"])
@pytest.mark.parametrize("attack", registry.members("attack"))
def test_every_attack_changes_single_inboxes(attack: str, clock: str, run_attack: Callable[..., Result]) -> None:
    result = run_attack(attack, clock)
    assert result.state == "completed"
    assert np.isfinite(result.metrics["consensus_distance"])
    honest = run_attack("none", clock)
    assert (result.sha256 == honest.sha256) == (attack in ("none", "statistics"))  # this model has no statistics


@pytest.mark.ci
@pytest.mark.parametrize(
    ("backend", "clock"),
    [
        ("serial", "rounds"),
        ("serial", "events"),
        *(
            pytest.param("ray", clock, marks=[pytest.mark.release, pytest.mark.needs("ray")])
            for clock in ("rounds", "events")
        ),
    ],
)
def test_an_attacks_memory_of_each_neighbour_survives_a_resume(backend: str, clock: str, tmp_path: Path) -> None:
    rounds = 4 if clock == "rounds" else 30
    tables = {"federation": {"rounds": rounds}, "gossip": {"clock": clock}}
    experiment = attacked("free_rider", "mean", "variance_correction", **tables)
    whole = run(experiment, tmp_path / "whole")
    split = experiment.replace(federation={"rounds": rounds // 2}, runtime={"backend": backend, "workers": 2})
    run(split, tmp_path / "resumed")
    assert resume(tmp_path / "resumed", rounds=rounds).sha256 == whole.sha256
    remembered = load_newest(tmp_path / "resumed")[0].memories.attack
    assert {name for memory in remembered.values() for name in memory} == {"reference"}
    assert len(remembered) > 1


def test_per_neighbour_attacks_are_refused_with_a_server() -> None:
    with pytest.raises(SettingError, match=r"byzantine\.per_neighbour = true.*federation\.mode"):
        attacked("ipm", federation={"mode": "star", "cohort": 1.0})


@pytest.mark.ci
def test_inboxes_of_different_sizes_may_get_different_attacks(run_in: Callable[..., Result]) -> None:
    """What a rule says of every sender has another shape in every inbox, and is no matter of the peers."""
    experiment = attacked("gaussian", "flag", faults={"loss": 0.3})
    assert run_in(experiment.replace(training={"block": 1})).state == "completed"
