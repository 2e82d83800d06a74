"""Single quantities of a round, against the values of their definitions."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedgen.federation import Federation
from fedgen.server.rounds.client_summary import _describe_spread
from fedgen.server.rounds.presence import PeerPresence
from fedgen.server.rounds.tick_durations import draw_message_delays

pytestmark = pytest.mark.quick


def test_a_pull_takes_two_delays(tiny):
    experiment = tiny(federation={"mode": "gossip"}, gossip={"clock": "events"}, virtual_time={"delay": [3, 3]})
    links = SimpleNamespace(receivers=np.array([0, 1]), senders=np.array([1, 0]))
    assert draw_message_delays(Federation(experiment), 0, links, is_pull=np.array([False, True])).tolist() == [3, 6]


@pytest.mark.parametrize(
    ("time", "usual", "of_stragglers"),
    [({}, 12, 12), ({"stragglers": 0.5}, 12, 48), ({"step_s": 50.0, "tick_s": 0.5}, 100, 100)],
)
def test_a_late_message_is_delayed_by_a_training_of_its_receiver(time, usual, of_stragglers, tiny):
    gossip = {"federation": {"mode": "gossip"}, "gossip": {"clock": "events"}, "training": {"steps": 1}}
    federation = Federation(tiny(**gossip, virtual_time=time, faults={"late": 0.9999}))
    peers = np.arange(federation.network.peers)
    links = SimpleNamespace(receivers=peers, senders=np.roll(peers, 1))
    delays = draw_message_delays(federation, 0, links, is_pull=np.full(len(peers), False))
    assert delays.tolist() == [of_stragglers if is_slow else usual for is_slow in federation.participants.stragglers]


def test_a_returning_an_untrained_and_an_absent_peer_are_no_members():
    presence = PeerPresence(last_active=np.array([4, 2, 4, 4]), has_trained=np.array([True, True, False, True]))
    assert presence.find_members(is_away=np.arange(4) == 3).tolist() == [True, False, False, False]


@pytest.mark.parametrize(("clients", "lower_is_better", "worst"), [(20, False, 0.5), (21, False, 1), (20, True, 18.5)])
def test_the_worst_tenth_is_rounded_up(clients, lower_is_better, worst):
    spread = _describe_spread("accuracy", torch.arange(clients).double(), lower_is_better)
    assert spread["client_worst_tenth_accuracy"] == worst


def test_a_rejected_upload_counts_as_traffic(tiny, run_in):
    attack = {"clients": 2, "attack": {"name": "sign_flip", "scale": 1e12}}
    (record,) = run_in(tiny(federation={"rounds": 1, "cohort": 12}, byzantine=attack)).records
    assert (record.clients.rejected, record.bytes.up) == (2, 12 * 650 * 4)


def test_the_second_moment_of_an_adaptive_server_starts_at_tau_squared(tiny):
    server = Federation(tiny(federation={"server_optimizer": {"name": "adagrad", "tau": 3.0}})).learner.server_optimizer
    model = torch.zeros(1)
    moved, _ = server.move(model, torch.tensor([4.0]), server.moments(model), lr=0.5)
    assert moved.item() == 0.5 * 4 / (5 + 3)
