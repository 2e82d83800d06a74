"""Peers that are away, late, slow or diverged: who counts, who refreshes its model, and what that costs."""

import numpy as np
import pytest
import torch

from fedgen import resume
from fedgen.federation import Federation
from fedgen.server.rounds.gossip.asynchronous.link_queues import LinkQueues
from fedgen.server.store.checkpoint import load_newest, save

MODEL_BYTES = 4 * 650
CLOCKS = {"rounds": {}, "events": {"gossip": {"clock": "events"}, "virtual_time": {"training_ticks": [1, 1]}}}
on_both_clocks = pytest.mark.parametrize("clock", CLOCKS.values(), ids=CLOCKS)


@pytest.fixture
def ring(tiny):
    return tiny(
        data={"clients": 6},
        federation={"mode": "gossip", "rounds": 6},
        gossip={"topology": "ring", "seed_agreement": True},
    )


def state_of(result):
    return load_newest(result.folder)[0]


def trace_of_last_peer(folder, *windows):
    lines = [f"{peer},," for peer in range(5)] + [f"5,{start},{stop}" for start, stop in windows]
    (folder / "trace.csv").write_text("\n".join(["client,online_from_s,online_until_s", *lines]))
    return {"trace": str(folder / "trace.csv"), "availability_period_s": 100}


def assert_covers(result, members):
    record = result.records[-1]
    models = state_of(result).state["model"][members]
    assert record.members == len(members)
    assert record.metrics["loss"] == pytest.approx(np.mean([record.peers["loss"][peer] for peer in members]))
    assert record.metrics["consensus_distance"] == pytest.approx(
        float(models.var(0, correction=0).sum()) ** 0.5, abs=1e-5
    )
    torch.testing.assert_close(torch.nn.utils.parameters_to_vector(result.model().parameters()), models.mean(0))


@pytest.mark.ci
@pytest.mark.covering_set
@on_both_clocks
@pytest.mark.parametrize("window", [(0, 3), (50, 60)], ids=["left", "never online"])
def test_metrics_and_the_saved_model_cover_the_members(clock, window, ring, run_in, tmp_path):
    result = run_in(ring.replace(**clock).replace(virtual_time=trace_of_last_peer(tmp_path, window)))
    assert_covers(result, [0, 1, 2, 3, 4])


@pytest.mark.ci
def test_without_members_the_last_ones_count(ring, run_in):
    result = run_in(ring.replace(faults={"churn": 0.9999, "churn_rounds": [3, 3], "newcomers": [50]}))
    assert result.records[-1].clients.admitted == 0
    assert_covers(result, [0, 1, 2, 3, 4])


@pytest.mark.ci
def test_if_nobody_completes_a_round_the_initial_model_is_saved(ring, run_in):
    result = run_in(ring.replace(virtual_time={"step_s": 2, "deadline_s": 1}))
    saved = torch.nn.utils.parameters_to_vector(result.model().parameters())
    assert torch.equal(saved, Federation(ring).method.initial_state(0)["model"])
    assert (result.state, result.records[-1].members) == ("degraded", 0)


@pytest.mark.ci
def test_spsa_counts_newcomers_once_they_have_joined(ring, run_in):
    tables = {"training": {"method": "spsa", "steps": None}, "gossip": {"seed_agreement": False}}
    result = run_in(ring.replace(**tables, faults={"newcomers": [2]}))
    assert [record.members for record in result.records] == [5, 5, 6, 6, 6, 6]


@pytest.mark.ci
@on_both_clocks
def test_a_device_that_comes_online_pulls_a_model_as_a_newcomer_does(clock, ring, run_in, tmp_path):
    experiment = ring.replace(**clock)
    newcomer = run_in(experiment.replace(faults={"newcomers": [4]}), "newcomer")
    run_in(experiment.replace(virtual_time=trace_of_last_peer(tmp_path, (4, 99)), federation={"rounds": 4}))
    device = resume(tmp_path / "run", rounds=6)
    assert device.sha256 == newcomer.sha256
    joining, after = (record.bytes for record in device.records[4:])
    assert joining.up - after.up == joining.down - after.down == MODEL_BYTES


@pytest.mark.ci
@on_both_clocks
def test_a_run_in_which_no_message_arrives_is_degraded(clock, ring, run_in):
    result = run_in(ring.replace(**clock, faults={"loss": 0.99999}))
    assert result.state == "degraded"
    assert "merged no message" in result.message
    assert result.records[-1].alone == (0 if clock else 6)


def fit_with_nan(model, loader, context):
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += torch.nan if context.client == 3 and context.round >= 2 else 0.01 * context.client


def fit_with_exception(model, loader, context):
    if context.client == 3 and context.round >= 2:
        raise ValueError("diverged")
    fit_with_nan(model, loader, context)


@pytest.mark.ci
@pytest.mark.release(unless=["training0-rounds"])
@on_both_clocks
@pytest.mark.parametrize("training", [{}, {"compression": "qsgd", "wrappers": ["worker_momentum"]}])
@pytest.mark.usefixtures("tolerating_exceptions")
def test_a_peer_whose_step_is_not_finite_keeps_its_model_as_after_an_exception(clock, training, ring, run_in):
    diverged, failed = (
        run_in(ring.replace(**clock, training={**training, "fit": fit}), fit.__name__)
        for fit in (fit_with_nan, fit_with_exception)
    )
    assert (diverged.sha256, diverged.client_sha256) == (failed.sha256, failed.client_sha256)
    assert [(record.clients.rejected, record.messages) for record in diverged.records[2:]] == [(1, 10)] * 4
    assert "peer 3" in diverged.message


@pytest.mark.ci
@pytest.mark.parametrize("link", ["uplink_mbps", "downlink_mbps"])
def test_slow_links_are_used_fully_and_their_queues_stay_short(link, ring, run_in):
    four_ticks_per_model = MODEL_BYTES * 8 / 1e6 / 4
    tables = {"virtual_time": {link: four_ticks_per_model}, "federation": {"rounds": 50, "evaluate_every": 50}}
    result = run_in(ring.replace(**CLOCKS["events"]).replace(**tables))
    # The first two messages of each peer leave in tick 1, and every eight ticks two arrive.
    assert [record.round for record in result.records if record.bytes.down] == list(range(9, 50, 8))
    assert sum(record.bytes.down for record in result.records) == 6 * 12 * MODEL_BYTES
    assert len(state_of(result).loop_state["deliveries"]) == 12


@pytest.mark.ci
def test_asynchronous_peers_merge_the_messages_of_earlier_graphs(ring, run_in):
    gossip = {"clock": "events", "topology": {"name": "epidemic", "fanout": 2}}
    result = run_in(ring.replace(data={"clients": 30}, gossip=gossip, federation={"rounds": 16, "evaluate_every": 16}))
    assert sum(record.messages for record in result.records) >= 0.9 * 60


@pytest.mark.ci
@pytest.mark.parametrize("server", [{}, {"buffer": 4}])
def test_a_server_fills_its_cohort_with_present_clients(server, tiny, run_in):
    faults = {"newcomers": [50] * 7, "churn": 0.9999, "churn_rounds": [2, 2], "away": 1}
    result = run_in(tiny(federation={"rounds": 4, **server}, faults=faults))
    assert [record.clients.admitted for record in result.records] == [4, 4, 0, 4]


@pytest.mark.ci
@on_both_clocks
def test_a_checkpoint_without_presence_and_weights_resumes_alike(clock, ring, run_in):
    experiment = ring.replace(**clock).replace(
        gossip={"topology": {"name": "small_world", "redraw": 1}, "mixing": "metropolis_hastings"},
        faults={"late": 0.5, "newcomers": [4]},
    )
    whole, part = run_in(experiment, "whole"), run_in(experiment.replace(federation={"rounds": 3}))
    run_state, info, _ = load_newest(part.folder)
    later_names = {"mixing_weights", "is_silent", *LinkQueues.__annotations__}
    run_state.loop_state = {name: value for name, value in run_state.loop_state.items() if name not in later_names}
    if clock:
        run_state.loop_state["deliveries"] = run_state.loop_state["deliveries"][:, :5].contiguous()
    run_state.schedule = {}
    save(part.folder, run_state, info, keep=1)
    resumed = resume(part.folder, rounds=6)
    assert resumed.sha256 == whole.sha256
    assert [record.bytes for record in resumed.records] == [record.bytes for record in whole.records]
