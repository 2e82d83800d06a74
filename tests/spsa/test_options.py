"""SPSA's numerical options, from an experiment's settings to its step, against the plain formula."""

import numpy as np
import pytest
import torch

import fedgen
from fedgen.federation import Federation
from fedgen.server.store.logs import read_events
from fedgen.spsa.gossip.network import FloodingNetwork
from fedgen.spsa.perturbed_losses import GroupedProbe, ModuleProbe, StackedProbe
from fedgen.spsa.replica import Replica, SpsaMessages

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


def test_one_sided_directions_share_the_unperturbed_loss(tiny):
    federation, replica = build_replica(tiny, eps=0.25, samples=3, one_sided=True)
    weights = replica.weights.double().numpy()
    directions = np.stack([signs(federation, 1, 3 * 4 + sample) for sample in range(3)])
    expected = (np.exp(weights + 0.25 * directions).sum(1) - np.exp(weights).sum()) / 0.25
    losses = []

    def compute_loss():
        losses.append(replica.weights.double().exp().sum())
        return losses[-1]

    derivatives, _ = replica.measure(1, 4, compute_loss)
    np.testing.assert_allclose(derivatives, expected, rtol=1e-5)
    np.testing.assert_array_equal(replica.weights, weights)
    assert len(losses) == 4


@pytest.mark.parametrize("probe_class", [StackedProbe, GroupedProbe])
def test_all_probes_measure_the_same_one_sided_differences(tiny, probe_class):
    def measure(build_probe, one_sided):
        federation, _ = build_replica(tiny, eps=0.1, samples=3, one_sided=one_sided)
        method, probe = federation.method, build_probe(federation.learner)
        start = method.initial_state(0)["model"]
        block = federation.block(torch.tensor([0, 1]), start, {}, 0)
        replica = Replica.from_initial(method.recipe, probe.load(start))
        return probe.measure(replica, block, method.draw_batches(block), lambda client: None)[0]

    expected = measure(lambda learner: ModuleProbe(learner.trainer), one_sided=True)
    np.testing.assert_allclose(measure(lambda learner: probe_class(learner.model), True), expected, atol=1e-4)
    assert not np.allclose(measure(lambda learner: probe_class(learner.model), False), expected, atol=1e-2)


def test_one_sided_differences_measure_the_same_rate_and_replay(tiny, tmp_path):
    def run_with(one_sided):
        training = {"method": {"name": "spsa", "samples": 4, "one_sided": one_sided}, "steps": None}
        experiment = tiny(training={**training, "optimizer": {"lr": "auto"}})
        result = fedgen.run(experiment, tmp_path / str(one_sided))
        (rate,) = (event["rate"] for event in read_events(result.folder) if "rate" in event)
        return result, rate

    (central, central_rate), (one_sided, one_sided_rate) = run_with(False), run_with(True)
    assert one_sided_rate == central_rate
    assert one_sided.sha256 != central.sha256
    assert one_sided.metrics["loss"] == pytest.approx(central.metrics["loss"], rel=0.02)
    assert fedgen.replay(one_sided.folder).confirmed


def test_an_absent_peer_neither_forwards_nor_receives_messages(tiny):
    tables = {"federation": {"mode": "gossip"}, "data": {"clients": 4}, "gossip": {"topology": "ring"}}
    federation = Federation(tiny(training={"method": "spsa", "steps": None}, **tables))
    hop = FloodingNetwork(federation, round=0, clock=None, payload_bytes=1)._draw_hop(0, 0, np.arange(4) == 3)
    assert set(zip(hop.senders, hop.receivers, strict=True)) == {(0, 1), (1, 0), (1, 2), (2, 1)}
