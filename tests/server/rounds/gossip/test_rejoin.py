"""A peer that comes back pulls a neighbour's model; a Byzantine peer answers with an attacked one."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.rounds.gossip.rejoin import refresh_models
from fedgen.server.rounds.storage.peer_storage import LocalPeerStorage

PEERS = 12


def leaving(**byzantine: Any) -> Federation:
    tables: dict[str, dict[str, Any]] = {
        "data": {"clients": PEERS},
        "model": {"hidden": [8]},
        "federation": {"mode": "gossip"},
        "faults": {"churn": 0.2, "away": 2},
        "byzantine": byzantine,
    }
    return Federation(Experiment(**tables))


def returning(federation, round):
    find_away = federation.participants.find_away
    return np.flatnonzero(find_away(round - 1) & ~find_away(round))


def pulled(federation, state, round):
    was_away, is_away = map(federation.participants.find_away, (round - 1, round))
    return refresh_models(LocalPeerStorage(federation), state, round, was_away & ~is_away, ~was_away & ~is_away)[0]


def some_return(federation: Federation) -> tuple[int, list[int]]:
    """(the first round in which peers come back, those peers)."""
    back = {round: returning(federation, round).tolist() for round in range(1, 20)}
    return next((round, peers) for round, peers in back.items() if peers)


def models(federation: Federation) -> Tensors:
    size = federation.method.layout.size
    return {"model": torch.randn(PEERS, size, generator=torch.Generator().manual_seed(0))}


def honest_source(federation: Federation, state: Tensors, round: int, peer: int) -> int:
    """The neighbour whose model this peer takes without an attack."""
    taken = pulled(federation, state, round)["model"][peer]
    return int((state["model"] == taken).all(1).nonzero())


@pytest.mark.ci
def test_only_returning_peers_pull_a_model() -> None:
    federation = leaving()
    round, back = some_return(federation)
    state = models(federation)
    after = pulled(federation, state, round)["model"]
    stayed = torch.tensor([peer for peer in range(PEERS) if peer not in back])
    assert torch.equal(after[stayed], state["model"][stayed])
    for peer in back:
        source = honest_source(federation, state, round, peer)
        assert source in federation.network.graph(round).inbox(peer)
        assert not federation.participants.find_away(round)[source]
    assert pulled(federation, state, 0) is state


@pytest.mark.ci
@pytest.mark.parametrize(
    ("attack", "told"),
    [
        ({"name": "sign_flip", "scale": 3.0}, lambda model: -3 * model),
        ("zeros", torch.zeros_like),
        ("garbage", None),
    ],
)
def test_an_attacker_answers_with_its_attacked_model(attack: Any, told: Any) -> None:
    honest = leaving()
    round, (peer, *_) = some_return(honest)
    state = models(honest)
    attacker = honest_source(honest, state, round, peer)
    after = pulled(leaving(attack=attack, clients=[attacker]), state, round)["model"][peer]
    own: Tensor = state["model"][peer]
    torch.testing.assert_close(after, own if told is None else told(state["model"][attacker]))


@pytest.mark.ci
def test_an_answer_that_cannot_be_read_changes_nothing() -> None:
    honest = leaving()
    round, (peer, *_) = some_return(honest)
    state = models(honest)
    attacker = honest_source(honest, state, round, peer)
    federation = leaving(attack="forged", clients=[attacker])
    after = pulled(federation, state, round)["model"][peer]
    assert torch.equal(after, state["model"][peer])


@pytest.mark.ci
@pytest.mark.parametrize("attack", ["ipm", "alie", "min_max"])
def test_omniscient_attacks_send_a_finite_forged_model_to_a_returning_peer(attack: str) -> None:
    honest = leaving()
    round, (peer, *_) = some_return(honest)
    state = models(honest)
    attacker = honest_source(honest, state, round, peer)
    after = pulled(leaving(attack=attack, clients=[attacker]), state, round)["model"][peer]
    assert after.isfinite().all()
    assert not (state["model"] == after).all(1).any()


@pytest.mark.ci
def test_under_a_robust_rule_a_returning_peer_takes_the_median_of_several_neighbours() -> None:
    experiment = leaving(attack={"name": "sign_flip", "scale": 1e3}, clients=2).experiment
    federation = Federation(experiment.replace(gossip={"topology": "complete"}, aggregation={"rule": "median", "f": 2}))
    for round in range(1, 12):
        back = returning(federation, round)
        stayed = ~federation.participants.find_away(round) & ~federation.participants.find_away(round - 1)
        state = torch.ones(PEERS, federation.method.layout.size).index_fill(0, torch.from_numpy(back), 0)
        after = pulled(federation, {"model": state}, round)["model"][back]
        assert set(after.unique().tolist()) <= ({1.0} if stayed.sum() >= 5 else {0.0, 1.0})


@pytest.mark.ci
def test_each_peer_asks_as_many_neighbours_as_its_own_degree_needs():
    edges = [[0, peer] for peer in range(1, 10)] + [[10, 1], [11, 1], [11, 2], [11, 3]]
    tables = {"gossip": {"topology": {"name": "file", "edges": edges}}, "aggregation": {"rule": "median"}}
    federation = Federation(leaving().experiment.replace(**tables))
    is_returning = np.isin(np.arange(PEERS), [0, 10, 11])
    before = torch.ones(PEERS, federation.method.layout.size) * torch.from_numpy(~is_returning)[:, None]
    after, pulls = refresh_models(LocalPeerStorage(federation), {"model": before}, 1, is_returning, ~is_returning)
    assert (after["model"] == 1).all()
    assert np.bincount(pulls.receivers)[is_returning].tolist() == [5, 1, 3]


def test_the_own_model_stands_in_for_a_missing_answer():
    experiment = leaving().experiment.replace(gossip={"topology": "complete"}, aggregation={"rule": "median", "f": 1})
    federation = Federation(experiment)
    state = models(federation)
    peers = np.arange(PEERS)
    after, _ = refresh_models(LocalPeerStorage(federation), state, 1, peers == 0, np.isin(peers, [3, 7]))
    assert torch.equal(after["model"][0], state["model"][[0, 3, 7]].median(0).values)
