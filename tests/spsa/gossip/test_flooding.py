"""SPSA in gossip: the commutative step, the flooding protocol, and runs with faults and Byzantine peers."""

import csv
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from simulated_cluster import simulate

from fedgen import replay, resume
from fedgen.errors import SettingError
from fedgen.server.store import checkpoint
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.directions import add_bytes, add_signs
from fedgen.spsa.gossip.commutative_step import HALF_WIDTH, add_units
from fedgen.spsa.gossip.flooding import Flood, Hop
from fedgen.spsa.recipe import NORMAL_VALUES, Recipe
from fedgen.spsa.weight_grid import Grid

GRID = Grid(2.0**-20)
RECIPE = Recipe(seed=5, counts=np.ones(4), code=CODES["int8"], lr=lambda step: 0.1, eps=lambda step: 0.01)


def plain_sum(distribution, start, steps, directions, units):
    """Add the directions as Python-sized integers, and reduce the sum once."""
    total = (start / GRID.unit).long()
    for step, direction, size in zip(steps.tolist(), directions.tolist(), units.tolist(), strict=True):
        drawn = torch.zeros(len(start))
        if distribution == "signs":
            add_signs(drawn, RECIPE.seed, step, [direction], torch.tensor([-1.0, 1.0]))
            total += drawn.long() * size
        else:
            add_bytes(drawn, RECIPE.seed, step, direction, torch.arange(256.0))
            total += torch.from_numpy(np.rint(NORMAL_VALUES * size)).long()[drawn.long()]
    return ((total + HALF_WIDTH) % (2 * HALF_WIDTH) - HALF_WIDTH).float() * GRID.unit


@pytest.mark.ci
@given(st.sampled_from(["signs", "normal"]), st.sampled_from([100, HALF_WIDTH]), st.integers(1, 3), st.integers(0, 99))
@settings(max_examples=100)
def test_any_order_gives_the_exact_sum_even_beyond_the_limit(distribution, largest, replicas, seed):
    random = np.random.default_rng(seed)
    steps, directions, units = (
        random.integers(0, 2, 20),
        np.arange(20),
        random.integers(-largest, largest, (replicas, 20)),
    )
    start = GRID.snap(torch.from_numpy(random.normal(size=70)).float())
    weights = start.repeat(replicas, 1)
    for part in np.array_split(random.permutation(20), random.integers(1, 5)):
        add_units(
            replace(RECIPE, distribution=distribution), GRID, weights, steps[part], directions[part], units[:, part]
        )
    for row, own in zip(weights, units, strict=True):
        assert torch.equal(row, plain_sum(distribution, start, steps, directions, own))


def path_hop(fails=()):
    """A hop on the path 0 - 1 - 2 with messages of 3 bytes; `fails` lists (receiver, sender)."""
    links = [(0, 1), (1, 0), (1, 2), (2, 1)]
    receivers, senders = np.array(links).T
    return Hop(receivers, senders, np.array([link in fails for link in links]), np.zeros(4, bool), 3)


def test_a_message_crosses_each_link_once_and_a_lost_one_is_requested():
    start = Flood.empty(3, 1).with_messages(0, np.array([0]), np.array([0]), np.array([[7]]))
    whole = start.advance(path_hop()).advance(path_hop()).advance(path_hop())
    assert whole.sent.tolist() == [[0, 0, 0], [4 + 3, 0, 0], [0, 4 + 3, 0]]
    assert not len(whole.without_finished(np.ones(3, bool)).steps)
    lost = start.advance(path_hop([(1, 0)]))
    assert lost.known[:, 0].tolist() == [True, False, False]
    repaired = lost.advance(path_hop())
    assert repaired.known[:, 0].tolist() == [True, True, False]
    assert (repaired.sent[1, 0], repaired.sent[0, 1], repaired.arrived) == (2 * 7, 4 + 1, 7 + 5)


@pytest.fixture
def flooded(tiny):
    def make(rounds=12, method=None, **tables):
        training = {"method": {"name": "spsa", "eps": 0.01, **(method or {})}, "optimizer": {"lr": 0.05}, "steps": None}
        return tiny(
            data={"clients": 6, "partition": {"name": "dirichlet", "alpha": 1.0}},
            **{"gossip": {"topology": "ring"}, **tables}
            | {"training": training | tables.get("training", {})}
            | {"federation": {"mode": "gossip", "rounds": rounds, "evaluate_every": 6, **tables.get("federation", {})}},
        )

    return make


def peers_of(result):
    return checkpoint.load_newest(result.folder)[0].state["model"]


def assert_agree(result, honest=range(6)):
    """The honest peers have the bits that the log of all messages leads to in order."""
    models = peers_of(result)[list(honest)]
    assert (models.view(torch.int32) == models[0].view(torch.int32)).all()
    assert result.metrics["consensus_distance"] == 0
    assert replay(result.folder).confirmed


@pytest.mark.ci
@pytest.mark.parametrize(
    ("method", "model"),
    [
        ({}, {"name": "logistic"}),
        ({"samples": 3, "directions": "normal", "code": "log8"}, {"name": "mlp", "hidden": [4]}),
        ({"pool": 16}, {"name": "cnn", "channels": [2], "hidden": 4}),
    ],
)
def test_with_as_many_hops_as_the_diameter_it_equals_the_server_mode(method, model, flooded, run_in):
    gossip = flooded(6, method | {"commutative": True}, model=model, gossip={"topology": "ring", "hops": 3})
    star = gossip.replace(federation={"mode": "star", "cohort": 1.0}, gossip={"topology": "k_regular", "hops": 1})
    one_hop = gossip.replace(gossip={"hops": 1})
    results = [run_in(each, str(number)) for number, each in enumerate([gossip, star, one_hop])]
    models = [load_file(result.folder / "model.safetensors") for result in results]
    torch.testing.assert_close(models[0], models[1], rtol=0, atol=0)
    assert not all(torch.equal(models[0][name], models[2][name]) for name in models[0])
    assert replay(results[1].folder).confirmed


@pytest.mark.ci
@pytest.mark.parametrize("topology", ["ring", "star", "exponential", {"name": "epidemic", "fanout": 1}])
def test_all_peers_agree_despite_loss_churn_and_late_joiners(topology, flooded, run_in):
    faults = {"loss": 0.3, "late": 0.1, "churn": 0.1, "away": 3, "newcomers": [7, 50]}
    result = run_in(flooded(gossip={"topology": topology}, faults=faults))
    assert result.records[5].metrics["consensus_distance"] > 0
    assert_agree(result)


@pytest.mark.ci
@pytest.mark.parametrize(
    "byzantine",
    [{"attack": "sign_flip"}, {"attack": "alie", "per_neighbour": True}, {"attack": "forged", "start": 4}],
    ids=["false", "conflicting", "forged"],
)
def test_byzantine_peers_do_not_split_the_network(byzantine, flooded, run_in):
    gossip = {"topology": {"name": "k_regular", "degree": 4}}
    assert_agree(run_in(flooded(gossip=gossip, byzantine={"clients": [0, 1], **byzantine})), range(2, 6))


@pytest.mark.ci
def test_conflicting_messages_cancel(flooded, run_in):
    def models(attack):
        byzantine = {"clients": [0], "attack": attack, "per_neighbour": True}
        return peers_of(run_in(flooded(gossip={"topology": "ring", "hops": 6}, byzantine=byzantine), attack))

    assert torch.equal(models("sign_flip"), models("scaling"))


@pytest.mark.ci
def test_traffic_is_counted_per_link_with_signatures(flooded, run_in):
    def traffic(name, **gossip):
        result = run_in(flooded(gossip={"topology": "ring", "hops": 3, **gossip}, tracking={"report": True}), name)
        with (result.folder / "links.csv").open() as file:
            links = list(csv.DictReader(file))
        assert len(links) == 12
        assert sum(int(link["bytes"]) for link in links) == sum(record.bytes.up for record in result.records)
        assert "Traffic per link" in result.report.read_text()
        return result.records[5].bytes.up / 12

    # A link of the ring carries one message in each of three hops, and every second link one that the receiver has.
    assert traffic("plain") == 3 * 4 + 3.5 * 3
    assert traffic("signed", signatures=True) == 3 * 4 + 3.5 * (3 + 64)


@pytest.mark.ci
def test_a_stopped_run_resumes_with_its_messages_in_flight(flooded, run_in):
    experiment = flooded(faults={"loss": 0.3}, runtime={"checkpoint_every": 1})
    whole = run_in(experiment)
    for path in sorted((whole.folder / "checkpoints").iterdir())[-1:]:
        path.unlink()
    (whole.folder / "result.json").unlink()
    assert resume(whole.folder).sha256 == whole.sha256
    assert_agree(resume(whole.folder, rounds=15))


@pytest.mark.ci
def test_early_stopping_drains_too(flooded, run_in):
    result = run_in(flooded(60, federation={"stop": {"on": "train_loss", "patience": 2, "min_delta": 5.0}}))
    assert result.rounds < 60
    assert_agree(result)


@pytest.mark.release
@pytest.mark.parametrize("backend", ["processes", pytest.param("ray", marks=pytest.mark.needs("ray"))])
def test_every_backend_gives_the_same_bits(backend, flooded, run_in):
    serial = flooded(faults={"loss": 0.2}, training={"block": 2})
    assert run_in(serial.replace(runtime={"backend": backend, "workers": 2})).sha256 == run_in(serial, "serial").sha256


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"method": {"clip": 2.0}}, "clip.* need all messages"),
        ({"method": {"group": 2, "audit_every": 4}}, "group.*audit_every"),
        ({"method": {"commutative": False}}, "in one order"),
        ({"training": {"optimizer": {"lr": 0.1, "weight_decay": 0.1}}}, "weight_decay"),
        ({"gossip": {"clock": "events"}}, "round by round"),
        ({"byzantine": {"clients": [0, 3], "attack": "forged"}}, "cut the honest ones into 2 groups"),
        ({"byzantine": {"clients": 1, "attack": "forged"}, "gossip": {"signatures": False}}, "splits the network"),
        ({"training": {"method": "sgd"}, "gossip": {"hops": 2}}, "gossip.hops"),
    ],
)
def test_settings_that_flooding_does_not_support_are_refused(tables, message, flooded, run_in):
    with pytest.raises(SettingError, match=message):
        run_in(flooded(**tables))


@pytest.mark.ci
@pytest.mark.parametrize("byzantine", [{}, {"clients": 1, "attack": "alie"}])
def test_rounds_in_which_every_peer_is_offline(byzantine, flooded, run_in):
    result = run_in(flooded(faults={"churn": 0.999, "away": 2, "churn_rounds": [4, 11]}, byzantine=byzantine))
    assert result.records[-1].clients.admitted == 0
    assert_agree(result, range(6))


@pytest.mark.ci
def test_a_message_that_only_forgers_hold_reaches_the_others_in_the_drain(flooded, run_in):
    assert_agree(run_in(flooded(byzantine={"clients": [0, 1, 2], "attack": "forged", "start": 4})), range(3, 6))


@pytest.mark.ci
@pytest.mark.parametrize("start", ["none", "lda"])
def test_peers_start_from_the_setup_exchange_of_ggeur(start, flooded, run_in, monkeypatch):
    experiment = flooded(4, gossip={"topology": "ring"})
    experiment = experiment.replace(training={"wrappers": [{"name": "ggeur", "start": start, "target": 30}]})
    result = run_in(experiment)
    assert (result.state, result.records[0].round, result.metrics["consensus_distance"]) == ("completed", -1, 0)
    assert (result.metrics["accuracy"] > 0.85) == (start == "lda")
    simulate(monkeypatch, nodes=2)
    assert run_in(experiment.replace(runtime={"backend": "ray"}), "cluster").sha256 == result.sha256
    with pytest.raises(SettingError, match="cannot be replayed"):
        replay(result.folder)


@pytest.mark.ci
def test_peers_start_from_the_model_of_a_gossip_run(flooded, tiny, run_in):
    training = {"steps": 30, "optimizer": {"lr": 0.5}}
    earlier = run_in(tiny(data={"clients": 6}, training=training, federation={"mode": "gossip"}), "earlier")
    result = run_in(flooded(4, model={"name": "logistic", "weights": str(earlier.folder)}))
    assert result.metrics["accuracy"] > earlier.metrics["accuracy"] - 0.1 > 0.7
    assert_agree(result)
