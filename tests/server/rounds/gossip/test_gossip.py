"""Gossip in rounds: merging against a plain reference, attacks, lost messages, churn and invalid settings."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedgen import Experiment, Result, registry, resume, run
from fedgen.clients.gossip.merge_records import BlockInboxes, Memories, MergeInputs
from fedgen.clients.gossip.merging import merge_peers
from fedgen.clients.gossip.training import Messages, observe
from fedgen.contracts import Broadcast, Context, Inbox, Update
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.methods.wrapper import MethodWrapper
from fedgen.network.scheduling.churn import Churn
from fedgen.parameters import Layout, Tensors
from fedgen.rows import LocalRows
from fedgen.server.rounds.gossip.peer_statistics import consensus_distance
from fedgen.server.rounds.storage.peer_storage import LocalPeerStorage
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines
from fedgen.settings.sections import FaultsSection
from fedgen.streams import Streams

PEERS = 12
ROUNDS = 4

BASE: dict[str, dict[str, Any]] = {
    "data": {"clients": PEERS},
    "model": {"hidden": [8]},
    "training": {"steps": 1, "batch_size": 8, "block": 5, "optimizer": {"name": "sgd", "momentum": 0.5}},
    "federation": {"mode": "gossip", "rounds": ROUNDS, "evaluate_every": 2},
    "gossip": {"seed_agreement": False},
    "aggregation": {"slice": 64},
    "runtime": {"backend": "serial", "checkpoint_every": 2},
    "tracking": {"report": False},
}


def gossip_experiment(**tables: dict[str, Any]) -> Experiment:
    """Return an experiment with twelve peers on a random 4-regular graph, with the given settings changed."""
    return Experiment(**{name: BASE.get(name, {}) | tables.get(name, {}) for name in BASE | tables})


def experiment_with_model(name: str, **tables: dict[str, Any]) -> Experiment:
    """Return the same experiment with a custom model."""
    return Experiment(**{**BASE, **tables, "model": {"name": name}})


# Merging.


def draw_models(seed: int, size: int) -> tuple[Tensor, Tensor]:
    """Return the peers' own models [N, d], and those that they send. Peers 3 and 7 send false ones."""
    own = torch.randn(PEERS, size, generator=torch.Generator().manual_seed(seed))
    sent = own.clone()
    sent[3] *= -2
    sent[7] = torch.nan
    return own, sent


def merge_by_formula(federation: Federation, own: Tensor, sent: Tensor, mixing_weights: Any, counts: Tensor) -> Tensor:
    """Merge one receiver after another. mixing_weights[i, j] is the weight that peer i gives to peer j."""
    settings = federation.experiment.gossip
    f = federation.experiment.aggregation.f
    merged = own.clone()
    for receiver in range(len(own)):
        arrived = [sender for sender in range(len(own)) if mixing_weights[receiver, sender] > 0]
        senders = [sender for sender in arrived if sent[sender].isfinite().all()]
        # f may be lowered by the number of rejected messages, if the rule needs that.
        lowest_f = max(0, f - (len(arrived) - len(senders)))
        possible_f = [each for each in range(lowest_f, f + 1) if len(senders) >= max(1, federation.rule.minimum(each))]
        if not possible_f:
            continue
        weights = torch.tensor(
            [float(mixing_weights[receiver, sender] * counts[sender]) for sender in senders]
        ).double()
        if settings.mixing != "uniform":
            share = float(weights.sum())
        elif settings.self_weight is None:
            share = 0.5
        else:
            share = 1 - settings.self_weight
        rows = torch.stack([sent[sender] - own[receiver] for sender in senders])
        context = Context(
            own[receiver],
            federation.method.layout,
            torch.tensor(senders),
            max(possible_f),
            streams=federation.streams,
            share=share,
        )
        aggregate = federation.rule.aggregate(LocalRows(rows, federation.slice_width), weights, context).aggregate
        merged[receiver] = own[receiver] + share * aggregate
    return merged


def merge_in_blocks(federation: Federation, own: Tensor, sent: Tensor, counts: Tensor, blocks: int = 5) -> Tensor:
    mixing_weights = federation.network.mixing.weights(federation.network.graph(0))
    own_statistics = observe(federation, own)
    sent_statistics = observe(federation, sent)
    messages = Messages(sent, np.arange(PEERS), counts.numpy(), sent_statistics)
    merge = MergeInputs(0, federation.method.layout, own, {}, messages, own_statistics)
    result = torch.empty_like(own)
    for receivers in torch.arange(PEERS).split(blocks):
        report = merge_peers(
            federation, merge, BlockInboxes(receivers, mixing_weights[receivers.numpy()], {}, Memories())
        )
        result[report.receivers] = report.state["model"]
    return result


RULES_WITH_SERVER_DATA = [
    name for name, rule in registry.members("rule").items() if registry.build("rule", name, {}).root_samples
]
RULES = [
    *(name for name in registry.members("rule") if name not in RULES_WITH_SERVER_DATA),
    *(f"{wrapper} median" for wrapper in registry.members("rule_wrapper")),
]


def federation_with_rule(name: str) -> Federation:
    *wrappers, rule = name.split()
    section = {"rule": rule, "wrappers": wrappers, "f": 1}
    topology = "complete" if "rare_inputs" in wrappers else {"name": "k_regular", "degree": 8}
    return Federation(gossip_experiment(aggregation=section, gossip={"topology": topology}))


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "cge",
        "dnc",
        "flag",
        "foolsgold",
        "mda",
        "meamed",
        "mean",
        "median",
        "monna",
        "multi_krum",
        "normalised_mean",
        "phocas",
        "robust_lr",
        "sign_majority",
        "smea",
        "trimmed_mean",
        "delta_sum median",
    ]
)
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_merges_like_the_per_receiver_reference(rule: str) -> None:
    federation = federation_with_rule(rule)
    own, sent = draw_models(1, federation.method.layout.size)
    counts = torch.ones(PEERS, dtype=torch.float64)
    mixing_weights = federation.network.mixing.weights(federation.network.graph(0)).toarray()
    expected = merge_by_formula(federation, own, sent, mixing_weights, counts)
    torch.testing.assert_close(merge_in_blocks(federation, own, sent, counts), expected, rtol=1e-4, atol=1e-5)


@cache
def federation_on_graph(mixing: str, topology: str) -> Federation:
    return Federation(gossip_experiment(gossip={"topology": topology, "mixing": mixing, "protocol": "push_pull"}))


@pytest.mark.ci
@given(
    seed=st.integers(0, 1000),
    topology=st.sampled_from(["ring", "star", "scale_free", "complete", "epidemic", "exponential"]),
    mixing=st.sampled_from(["uniform", "metropolis_hastings"]),
    weighted=st.booleans(),
    blocks=st.integers(1, PEERS),
)
def test_the_sparse_product_is_the_mean_of_every_inbox(
    seed: int, topology: str, mixing: str, weighted: bool, blocks: int
) -> None:
    federation = federation_on_graph(mixing, topology)
    own, sent = draw_models(seed, federation.method.layout.size)
    uniform = mixing == "uniform"
    counts = torch.arange(1.0, PEERS + 1).double() if weighted and uniform else torch.ones(PEERS).double()
    mixing_weights = federation.network.mixing.weights(federation.network.graph(0)).toarray()
    expected = merge_by_formula(federation, own, sent, mixing_weights, counts)
    torch.testing.assert_close(merge_in_blocks(federation, own, sent, counts, blocks), expected, rtol=1e-5, atol=1e-5)


@pytest.mark.ci
def test_a_message_is_refused_by_its_distance_from_the_receiver() -> None:
    """A large model is admitted if it is near the receiver's, so the cheap bound from the norms rejects nothing."""
    federation = Federation(gossip_experiment(aggregation={"norm_limit": 3.0}, gossip={"topology": "ring"}))
    size = federation.method.layout.size
    own = torch.zeros(PEERS, size)
    own[:, 0] = torch.arange(float(PEERS)) * 2.0  # neighbours are 2 apart, but the first and the last peer 22
    ones = torch.ones(PEERS).double()
    mixing_weights = federation.network.graph(0).in_weights
    sent_statistics = observe(federation, own)
    messages = Messages(own, np.arange(PEERS), ones.numpy(), sent_statistics)
    merge = MergeInputs(0, federation.method.layout, own, {}, messages)
    report = merge_peers(federation, merge, BlockInboxes(torch.arange(PEERS), mixing_weights, {}, Memories()))
    assert {sender: times for sender, (_, times) in report.rejected.items()} == {0: 1, PEERS - 1: 1}
    assert "above aggregation.norm_limit 3" in report.rejected[0][0]
    assert report.state["model"][0, 0] == pytest.approx(1.0), "the mean of its own model and its remaining neighbour's"


# Rounds.


def load_peer_states(result: Result) -> Tensors:
    loaded = load_newest(result.folder)
    assert loaded is not None
    return loaded[0].state


def test_without_training_a_round_is_the_mixing_matrix(run_in: Callable[..., Result]) -> None:
    experiment = gossip_experiment(training={"optimizer": {"name": "sgd", "lr": 1e-30}})
    federation = Federation(experiment)
    start = torch.stack([federation.method.initial_state(peer)["model"] for peer in range(PEERS)])
    power = np.linalg.matrix_power(federation.network.matrix(0).toarray(), 3)
    expected = torch.from_numpy(power).float() @ start
    result = run_in(experiment.replace(federation={"rounds": 3}))
    torch.testing.assert_close(load_peer_states(result)["model"], expected, rtol=1e-4, atol=1e-5)
    record = read_lines(result.folder / "metrics.jsonl")[-1]
    assert record["messages"] == 4 * PEERS
    assert record["bytes"]["up"] == record["bytes"]["down"] == 4 * PEERS * start[0].nbytes
    assert record["clients"] == {"admitted": PEERS, "rejected": 0, "failed": 0, "late": 0, "lost": 0}


@pytest.mark.ci
def test_metrics_are_of_the_honest_peers(run_in: Callable[..., Result]) -> None:
    attackers = [0, 5]
    experiment = gossip_experiment(byzantine={"attack": "sign_flip", "clients": attackers})
    result = run_in(experiment)
    federation = Federation(experiment)
    models = load_peer_states(result)["model"]
    honest = [peer for peer in range(PEERS) if peer not in attackers]
    data = federation.dataset
    accuracies = federation.method.evaluate({"model": models[honest]}, data.test_x, data.test_y)["accuracy"].mean(1)
    assert result.metrics["accuracy"] == pytest.approx(float(accuracies.mean()))
    assert result.metrics["worst_accuracy"] == pytest.approx(float(accuracies.min()))
    assert result.metrics["p10_accuracy"] == pytest.approx(float(accuracies.quantile(0.1)))
    spread = (models[honest] - models[honest].mean(0)).norm(dim=1).square().mean().sqrt()
    assert result.metrics["consensus_distance"] == pytest.approx(float(spread), rel=1e-5)
    assert consensus_distance(
        LocalPeerStorage(federation), models, (~federation.byzantine).nonzero().flatten()
    ) == pytest.approx(float(spread), rel=1e-5)


@pytest.mark.ci
def test_the_result_is_the_mean_of_the_honest_peers(run_in: Callable[..., Result]) -> None:
    from safetensors.torch import load_file

    result = run_in(gossip_experiment(byzantine={"attack": "sign_flip", "clients": [1]}))
    honest = [peer for peer in range(PEERS) if peer != 1]
    expected = Federation(gossip_experiment()).method.layout.view(load_peer_states(result)["model"][honest].mean(0))
    for name, tensor in load_file(result.folder / "model.safetensors").items():
        torch.testing.assert_close(tensor, expected[name])


@pytest.mark.ci
def test_attacks_change_the_model_that_is_sent(run_in: Callable[..., Result]) -> None:
    """The attack "zeros" sends a model of zeros rather than an update of zeros, and the attacker keeps its model."""
    untrained = gossip_experiment(
        training={"optimizer": {"name": "sgd", "lr": 1e-30}}, federation={"mode": "gossip", "rounds": 1}
    )
    result = run_in(untrained.replace(byzantine={"attack": "zeros", "clients": [4]}, federation={"rounds": 1}))
    federation = Federation(untrained)
    own = torch.stack([federation.method.initial_state(peer)["model"] for peer in range(PEERS)])
    sent = own.clone()
    sent[4] = 0
    expected = merge_by_formula(
        federation, own, sent, federation.network.graph(0).in_weights.toarray(), torch.ones(PEERS).double()
    )
    torch.testing.assert_close(load_peer_states(result)["model"], expected, rtol=1e-4, atol=1e-6)


@pytest.fixture(scope="module")
def hash_of_run(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, str, str], str]:
    @cache
    def measure(attack: str, rule: str, norm: str) -> str:
        tables = {"byzantine": {"attack": attack, "clients": 2}, "aggregation": {"rule": rule, "f": 1, "slice": 64}}
        tables["model"] = {"norm": norm}
        result = run(gossip_experiment(**tables, federation={"rounds": 2}), tmp_path_factory.mktemp("attacked") / "run")
        assert result.state == "completed"
        assert np.isfinite(result.metrics["consensus_distance"])
        return result.sha256

    return measure


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "mean-alie",
        "median-backdoor",
        "median-dba",
        "median-drift",
        "median-fang_trimmed_mean",
        "median-garbage",
        "median-ipm",
        "median-min_max",
        "median-neurotoxin",
        "median-scaling",
        "median-uniform",
    ]
)
@pytest.mark.parametrize("attack", [name for name in registry.members("attack") if name != "none"])
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_every_attack_changes_the_models_on_a_graph(
    attack: str, rule: str, hash_of_run: Callable[[str, str, str], str]
) -> None:
    norm = "batch" if attack == "statistics" else "none"
    assert hash_of_run(attack, rule, norm) != hash_of_run("none", rule, norm)


@pytest.mark.ci
def test_garbage_gets_only_its_sender_rejected(run_in: Callable[..., Result]) -> None:
    result = run_in(gossip_experiment(byzantine={"attack": "garbage", "clients": [2]}))
    assert result.state == "completed"
    events = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "rejected"]
    assert {event["client"] for event in events} == {2}
    assert all(event["receivers"] == 4 for event in events)
    assert load_peer_states(result)["model"].isfinite().all()


FRAGILE = """
import torch
from fedgen.models.builtin.logistic_mlp_cnn import Mlp
class Fragile(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = Mlp(hidden=(8,)).module((1, 8, 8), 10)
    def forward(self, x):
        if self.training and {condition}:
            raise ValueError("no")
        return self.inner(x)
"""


@pytest.mark.ci
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_peer_that_fails_is_silent_and_still_receives(
    run_in: Callable[..., Result], user_module: Callable[[str, str], Path]
) -> None:
    federation = Federation(gossip_experiment())
    # The model fails on one sample, which it recognises by a checksum that no other sample has.
    checksums = federation.dataset.x.flatten(1) @ torch.arange(64.0)
    first_checksums = [checksums[shard[0]] for shard in federation.shards]
    failing_peer = next(peer for peer, checksum in enumerate(first_checksums) if (checksums == checksum).sum() == 1)
    value = float(first_checksums[failing_peer])
    user_module("fragile_peer", FRAGILE.format(condition=f"(x.flatten(1) @ torch.arange(64.0) == {value!r}).any()"))
    training = {"engine": "reference", "steps": 1, "batch_size": 1000}
    result = run_in(experiment_with_model("fragile_peer:Fragile", training=training))
    assert result.state == "degraded"
    events = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "failed"]
    assert [event["client"] for event in events] == [failing_peer] * ROUNDS
    records = read_lines(result.folder / "metrics.jsonl")
    assert {record["messages"] for record in records} == {4 * (PEERS - 1)}
    assert records[0]["clients"] == {"admitted": PEERS - 1, "rejected": 0, "failed": 1, "late": 0, "lost": 0}
    models = load_peer_states(result)["model"]
    first = Federation(experiment_with_model("fragile_peer:Fragile", training=training)).method.initial_state(
        failing_peer
    )["model"]
    assert (models[failing_peer] - models.mean(0)).norm() < (first - models.mean(0)).norm()


@pytest.mark.ci
def test_all_peers_failing_fails_the_run(
    run_in: Callable[..., Result], user_module: Callable[[str, str], Path]
) -> None:
    user_module("broken_peer", FRAGILE.format(condition="True"))
    with pytest.raises(FedgenError, match="all 12 peers failed"):
        run_in(experiment_with_model("broken_peer:Fragile", training={"engine": "reference", "steps": 1}))


# Losses and churn.


def test_lost_messages_do_not_arrive(run_in: Callable[..., Result]) -> None:
    result = run_in(gossip_experiment(federation={"rounds": 12}, faults={"loss": 0.5}))
    messages = [record["messages"] for record in read_lines(result.folder / "metrics.jsonl")]
    assert sum(messages) == pytest.approx(12 * 4 * PEERS / 2, rel=0.1)
    assert len(set(messages)) > 1


@pytest.mark.ci
@given(seed=st.integers(0, 100), away=st.integers(1, 5), first=st.integers(0, 5))
@settings(max_examples=100)
def test_a_peer_that_leaves_is_absent_for_the_configured_rounds(seed: int, away: int, first: int) -> None:
    churn = Churn(FaultsSection(churn=0.2, away=away, churn_rounds=(first, first + 8)), 40, Streams(seed))
    assert not churn.find_away(first + 8 + away).any()
    gone = np.array([churn.find_away(round) for round in range(first + 9 + away)])
    assert not gone[:first].any()
    has_just_left = gone & ~np.vstack([np.zeros(40, bool), gone[:-1]])
    for round, peer in np.argwhere(has_just_left):
        assert gone[round : round + away, peer].all()
        assert not gone[round + away, peer]


@pytest.mark.release
def test_an_absent_peer_keeps_its_model_and_a_returning_peer_pulls_one(tmp_path: Path) -> None:
    no_learning = {"optimizer": {"name": "sgd", "lr": 1e-30}, "steps": 1}
    churning = {"churn": 0.1, "away": 3, "loss": 0.999999}
    experiment = gossip_experiment(training=no_learning, federation={"rounds": 30}, faults=churning)
    federation = Federation(experiment)
    network = federation.network
    first_round = run(experiment.replace(federation={"rounds": 1}), tmp_path / "run")
    states = [load_peer_states(first_round)["model"]]
    for rounds in range(2, 12):
        states.append(load_peer_states(resume(tmp_path / "run", rounds=rounds))["model"])
    returned = 0
    for round in range(1, 11):
        has_returned = federation.participants.find_away(round - 1) & ~federation.participants.find_away(round)
        for peer in range(PEERS):
            model = states[round][peer]
            neighbours_models = [states[round - 1][neighbour] for neighbour in network.graph(round).inbox(peer)]
            is_unchanged = torch.equal(model, states[round - 1][peer])
            is_pulled = any(torch.equal(model, other) for other in neighbours_models)
            assert is_unchanged or (has_returned[peer] and is_pulled)
        returned += int(has_returned.sum())
    assert returned > 0


# Defaults and errors.


@pytest.mark.ci
def test_defaults_depend_on_the_mode() -> None:
    peers = Federation(gossip_experiment()).experiment
    star = Federation(Experiment(data={"clients": 12})).experiment
    assert (peers.training.keep_optimizer, peers.aggregation.weights) == (True, "equal")
    assert (star.training.keep_optimizer, star.aggregation.weights) == (False, "samples")
    assert peers.cohort_size == PEERS


@pytest.mark.ci
def test_seed_agreement_gives_all_peers_the_same_initial_model() -> None:
    from fedgen.server.rounds.gossip.loop import Gossip

    own = Gossip().initial_state(Federation(gossip_experiment(gossip={"seed_agreement": False})))["model"]
    agreed = Gossip().initial_state(Federation(gossip_experiment(gossip={"seed_agreement": True})))["model"]
    assert (agreed == agreed[0]).all()
    assert (own[0] == agreed[0]).all()
    assert len({tuple(row.tolist()) for row in own}) == PEERS


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"training": {"method": "scaffold", "optimizer": "sgd"}}, "gossip.: it needs a server"),
        (
            {"aggregation": {"rule": "median", "f": 2}},
            "rule 'median' needs 5 messages in an inbox to tolerate aggregation.f = 2, but peer 0 merges only 4; lower",
        ),
        (
            {"aggregation": {"rule": "median", "f": 1}, "gossip": {"clock": "events"}, "virtual_time": {"inbox": 0.5}},
            "needs 3 messages .* peer 0 merges only 2; .* or raise virtual_time.inbox",
        ),
        (
            {
                "aggregation": {"rule": "krum", "f": 2, "wrappers": ["nnm"]},
                "gossip": {"topology": "one_peer_exponential"},
            },
            "'krum' in 'nnm' needs 7 .* no peer merges more than 1 in the first 4 rounds",
        ),
        (
            {"aggregation": {"rule": "krum", "f": 2}, "gossip": {"topology": {"name": "epidemic", "fanout": 1}}},
            "no peer merges more than",
        ),
        (
            {
                "aggregation": {"rule": "krum", "f": 2},
                "gossip": {"topology": {"name": "k_regular", "degree": 4, "redraw": 2}},
            },
            "no peer merges more than 4",
        ),
        (
            {"gossip": {"mixing": "metropolis_hastings"}, "aggregation": {"weights": "samples"}},
            "fixes the weights",
        ),
        ({"gossip": {"topology": {"name": "erdos_renyi", "degree": 0.5}}}, "disconnected components"),
        ({"aggregation": {"rule": "fltrust"}}, "gossip has no server"),
    ],
)
def test_invalid_gossip_settings_are_refused_before_anything_is_written(
    tables: dict[str, Any], words: str, tmp_path: Path
) -> None:
    with pytest.raises(SettingError, match=words):
        run(gossip_experiment(**tables), tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.ci
def test_rounds_in_which_nobody_merges_are_skipped_and_degrade(tmp_path: Path) -> None:
    """Nearly all messages are lost."""
    result = run(gossip_experiment(aggregation={"rule": "median", "f": 1}, faults={"loss": 0.95}), tmp_path / "run")
    assert result.state == "degraded"
    assert "no peer received enough messages to merge" in result.message
    assert any(record.skipped for record in result.records)


# Setup exchanges.


class SampleCounter(MethodWrapper):
    """Before round 0 all peers learn how many samples there are."""

    @property
    def setup_rounds(self) -> int:
        return 1

    def initial_state(self, replica: int) -> Tensors:
        return {**self.inner.initial_state(replica), "samples": torch.zeros(1, dtype=torch.float64)}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        if round >= 0:
            return self.inner.broadcast(state, round)
        reply_layout = Layout({"samples": (1,)}, torch.float64)
        return Broadcast(state["model"], reply_layout, phase="count", reduce="sum", everyone=True)

    def client_update(self, broadcast: Broadcast, block: Any) -> Update:
        if broadcast.phase == "train":
            return self.inner.client_update(broadcast, block)
        return Update(block.counts.double()[:, None], block.counts.double())

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        if round >= 0:
            return self.inner.server_update(state, inbox, round)
        return {**state, "samples": inbox.aggregate.expand_as(state["samples"])}


@pytest.mark.ci
def test_sums_are_flooded_to_all_peers(registered: Callable[..., Any], run_in: Callable[..., Result]) -> None:
    registered("wrapper", "counting")(dataclass(frozen=True, kw_only=True)(SampleCounter))
    experiment = gossip_experiment(training={**BASE["training"], "wrappers": ["counting"]})
    result = run_in(experiment)
    total = float(len(Federation(experiment).training_indices))
    assert load_peer_states(result)["samples"].flatten().tolist() == [total] * PEERS
    assert result.rounds == ROUNDS
