"""Single quantities of a round, against the values of their definitions."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedgen.federation import Federation
from fedgen.server.rounds.gossip.asynchronous.durations import draw_message_delays
from fedgen.server.rounds.gossip.asynchronous.link_queues import LinkQueues
from fedgen.server.rounds.metrics.client_summary import _describe_spread
from fedgen.server.rounds.presence import PeerPresence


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


def test_transfers_of_unequal_peers_wait_for_the_uplink_of_the_sender_and_the_downlink_of_the_receiver(tiny):
    experiment = tiny(data={"clients": 3}, federation={"mode": "gossip"}, virtual_time={"step_s": 1.0})
    speeds = {"up_s": [1.0, 2.0, 3.0], "down_s": [0.5, 7.0, 0.1], "latency_s": [0.01, 0.02, 0.04]}
    links = {name: np.array(values) for name, values in speeds.items()}
    devices = replace(Federation(experiment).devices, step_s=np.ones(3), **links)
    queues = LinkQueues.from_tensors({}, peers=3)

    # Peer 0 uploads 10 and 20 bytes in 30 s. Peer 2 uploads 1 byte in 3 s, and peer 1 downloads 11 bytes in 77 s.
    arrival_s, busy_s = queues.enqueue(devices, np.array([1, 2, 1]), np.array([0, 0, 2]), np.array([10, 20, 1]))
    assert arrival_s == pytest.approx([0.01 + 30 + 77, 0.01 + 30 + 2, 0.04 + 3 + 77])
    assert busy_s == pytest.approx([77, 30, 77])

    # After 12 s, peer 2 is idle, and the others have 18 s of uploads and 65 s of downloads left.
    queues.advance(12)
    queues = LinkQueues.from_tensors(queues.to_tensors(), peers=3)
    arrival_s, busy_s = queues.enqueue(devices, np.array([2, 1, 0]), np.array([0, 2, 1]), np.array([10, 2, 4]))
    assert arrival_s == pytest.approx([0.01 + (18 + 10) + 1, 0.04 + 6 + (65 + 14), 0.02 + 8 + 2])
    assert busy_s == pytest.approx([28, 79, 8])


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
