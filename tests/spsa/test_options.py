"""SPSA's numerical options, from an experiment's settings to its step, against the plain formula."""

import numpy as np
import pytest
import torch

from fedgen.federation import Federation
from fedgen.spsa.gossip.network import FloodingNetwork
from fedgen.spsa.replica import Replica, SpsaMessages

pytestmark = pytest.mark.quick

SIZE = 32


def build_replica(tiny, **method):
    training = {
        "method": {"name": "spsa", "code": "float32", **method},
        "steps": None,
        "optimizer": {"lr": 0.02, "weight_decay": 0.7},
    }
    federation = Federation(tiny(data={"partition": "dirichlet"}, training=training))
    return federation, Replica.from_initial(federation.method.recipe, torch.linspace(-1, 1, SIZE))


def signs(federation, step, direction):
    word = int(federation.streams.words("spsa", step, torch.tensor([direction]), 1)[0, 0])
    return np.array([1.0 if word >> bit & 1 else -1.0 for bit in range(SIZE)])


def test_a_step_follows_the_rate_the_decay_the_clip_and_the_senders_sizes(tiny):
    federation, replica = build_replica(tiny, samples=2, clip=1.5)
    clients = np.array([2, 5, 11])
    derivatives = np.array([[1, -2], [2, 40], [-0.5, -9]], np.float32)  # whose median magnitude is 2
    shares = federation.counts.numpy()[clients] / federation.counts.numpy()[clients].sum()
    expected = (1 - 0.02 * 0.7) * replica.weights.double().numpy()
    for (row, sample), derivative in np.ndenumerate(derivatives.clip(-3, 3)):
        expected -= 0.02 * shares[row] * derivative / 2 * signs(federation, 3, 2 * int(clients[row]) + sample)
    replica.apply(3, SpsaMessages(clients, derivatives))
    np.testing.assert_allclose(replica.weights, expected, rtol=0, atol=3e-5)


def test_a_derivative_is_the_central_difference_at_the_scheduled_eps(tiny):
    federation, replica = build_replica(tiny, eps=0.5, eps_schedule={"name": "step", "every": 1, "decay": 0.5})
    weights, direction = replica.weights.double().numpy(), signs(federation, 1, 4)
    expected = (np.exp(weights + 0.25 * direction).sum() - np.exp(weights - 0.25 * direction).sum()) / 0.5
    derivatives, _ = replica.measure(1, 4, lambda: replica.weights.double().exp().sum())
    assert derivatives.item() == pytest.approx(expected, rel=1e-5)


def test_an_absent_peer_neither_forwards_nor_receives_messages(tiny):
    tables = {"federation": {"mode": "gossip"}, "data": {"clients": 4}, "gossip": {"topology": "ring"}}
    federation = Federation(tiny(training={"method": "spsa", "steps": None}, **tables))
    hop = FloodingNetwork(federation, round=0, clock=None, payload_bytes=1)._draw_hop(0, 0, np.arange(4) == 3)
    assert set(zip(hop.senders, hop.receivers, strict=True)) == {(0, 1), (1, 0), (1, 2), (2, 1)}
