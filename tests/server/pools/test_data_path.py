"""Tensors move between workers, not through the coordinator, and results have the bits of a serial run."""

import signal

import pytest
import torch
from cases import in_ci
from data_path_cases import (
    ALIE,
    CASES,
    CHURN,
    DELTA,
    GGEUR,
    GOSSIP,
    MODEL,
    MOMENTUM,
    SMALL,
    TABLE,
    TICKS,
    Links,
    experiment,
    method,
    rule,
)
from messages import missing
from safetensors.torch import load_file
from simulated_cluster import COORDINATOR, simulate

from fedgen import Observer, RunStopped, resume, run
from fedgen.clients import reduction
from fedgen.server.store.logs import read_lines
from fedgen.server.store.per_client import client_store
from fedgen.server.store.tensor_file import digest
from fedgen.spsa import replica_tasks as replica


class StopAfterTwoRounds(Observer):
    def round(self, record):
        if record.round == 1:
            signal.raise_signal(signal.SIGINT)


def outcome(result):
    """What must not depend on where a run was computed."""
    records = [{**vars(record), "seconds": None, "worker_seconds": None} for record in result.records]
    events = [line for line in read_lines(result.folder / "events.jsonl") if line.get("round") is not None]
    models = [digest(load_file(path)) for path in sorted(result.folder.glob("*.safetensors"))]
    return result.state, result.sha256, result.client_sha256, repr(records), events, models


@pytest.fixture(scope="module")
def serial(tmp_path_factory):
    outcomes = {}

    def of(case):
        if case not in outcomes:
            folder = tmp_path_factory.mktemp("serial") / "run"
            outcomes[case] = outcome(run(experiment(CASES[case], backend="serial"), folder))
        return outcomes[case]

    return of


IN_CI = (
    *TABLE,
    "buffer with state and a rule",
    "fedsyn",
    "gossip under ALIE with churn",
    "gossip after GGEUR's exchange",
)


@pytest.mark.release
@pytest.mark.parametrize("case", in_ci(CASES, *IN_CI))
def test_a_cluster_that_loses_nodes_has_the_result_of_one_process(case, serial, tmp_path, monkeypatch):
    clusters = simulate(monkeypatch)
    assert outcome(run(experiment(CASES[case]), tmp_path / "whole")) == serial(case)
    items = clusters[0].items
    simulate(monkeypatch, nodes=2, lose_at=(items // 4, items * 2 // 3))
    rounds = []

    class Rounds(Observer):
        def round(self, record):
            rounds.append(record.round)

    result = run(experiment(CASES[case]), tmp_path / "lossy", observers=[Rounds()])
    assert outcome(result) == serial(case)
    assert rounds == [record.round for record in result.records]


@pytest.mark.release
@pytest.mark.parametrize(
    "case", in_ci([*TABLE, "gossip under ALIE with churn", "virtual time with delta-sum"], "auto", "gossip", "spsa")
)
def test_a_run_resumes_on_another_cluster(case, serial, tmp_path, monkeypatch):
    simulate(monkeypatch)
    whole = experiment(CASES[case])
    if whole.training.method.name == "spsa":  # whose default rate depends on the planned rounds
        with pytest.raises(RunStopped):
            run(whole, tmp_path / "run", observers=[StopAfterTwoRounds()])
    else:
        run(whole.replace(federation={"rounds": 2}), tmp_path / "run")
    simulate(monkeypatch, nodes=5)
    resumed = resume(tmp_path / "run", rounds=whole.federation.rounds)
    assert outcome(resumed)[:3] == serial(case)[:3]


@pytest.mark.ci
@pytest.mark.release(unless=["auto"])
@pytest.mark.parametrize("case", ["auto", "gossip"])
def test_a_lost_node_costs_the_rounds_since_the_last_checkpoint(case, serial, tmp_path, monkeypatch):
    clusters = simulate(monkeypatch)
    run(experiment(CASES[case]).replace(federation={"rounds": 3}), tmp_path / "three")
    simulate(monkeypatch, lose_at=(clusters[0].items + 2,))
    result = run(experiment(CASES[case]), tmp_path / "run")
    (retried,) = [line for line in read_lines(result.folder / "events.jsonl") if line["event"] == "retried"]
    assert not missing(retried["reason"], "last checkpoint", "before round 2")
    assert outcome(result) == serial(case)


@pytest.mark.ci
@pytest.mark.parametrize("case", ["auto", "scaffold of a cohort"])
def test_client_state_in_files_follows_that_on_the_nodes(case, serial, tmp_path, monkeypatch):
    expected = serial(case)
    monkeypatch.setattr(client_store, "IN_MEMORY_BYTES", 0)
    simulate(monkeypatch, lose_at=(30,))
    result = run(experiment(CASES[case]), tmp_path / "run")
    assert outcome(result) == expected
    assert list((result.folder / "checkpoints").glob("*.clients"))


@pytest.mark.ci
@pytest.mark.release(unless=["5"])
@pytest.mark.parametrize("nodes", [1, 2, 3, 5, 7])
def test_sums_in_float32_do_not_depend_on_the_nodes(nodes, serial, tmp_path, monkeypatch):
    exact = serial("mean under attack")
    monkeypatch.setattr(reduction, "FLOAT32_COLUMNS", 0)
    simulate(monkeypatch, nodes=nodes)
    results = [
        run(experiment(CASES["mean under attack"], backend=backend), tmp_path / backend)
        for backend in ("serial", "ray")
    ]
    assert outcome(results[0]) == outcome(results[1])
    assert results[0].sha256 != exact[1]


@pytest.mark.ci
@pytest.mark.release(unless=["changes2-2.02-8"])
@pytest.mark.parametrize(
    ("changes", "coordinator", "node"),
    [
        (TABLE["mean"], 2.02, 4),  # a stripe of float64 from each of two other nodes
        ([{"data": {"clients": 48}}], 2.02, 4),
        (TABLE["flag"], 2.02, 8),
        (TABLE["auto"], 3.84, 8),  # with 12 sketches of two slices, which are large only beside this small model
        ([method("scaffold")], 4.02, 8),
        (TABLE["gossip"], 0.02, 6),
        ([GOSSIP, {"gossip": {"topology": "ring"}, "data": {"clients": 24}}, MOMENTUM], 0.02, 2),
        (TABLE["spsa"], 0.01, 0),
        ([GOSSIP, rule("median"), ALIE], 0.02, 24),
        ([TICKS, DELTA, CHURN], 0.02, 16),
    ],
)
def test_the_traffic_of_a_round_stays_within_its_limits(changes, coordinator, node, tmp_path, monkeypatch):
    links = Links(simulate(monkeypatch))
    quiet = {"federation": {"rounds": 3, "evaluate_every": 3}}
    run(experiment([*changes, quiet], checkpoint_every=3), tmp_path / "run", observers=[links])
    assert links.second_round[0] <= coordinator
    assert links.second_round[1] <= node


@pytest.mark.ci
@pytest.mark.parametrize(
    ("changes", "models"),
    [
        # If all clients took part, the wrapper `history` would be added, with its sketches.
        ([rule({"name": "learned_weights", "steps": 1}), {"federation": {"cohort": 0.75}}], 3),
        ([rule("learned_weights"), {"federation": {"cohort": 0.75}}], 7),
        ([rule("median"), {"byzantine": {"attack": "gradient_ascent", "clients": 2}}], 1 + 2),
        ([GOSSIP, rule("median"), {"byzantine": {"attack": "gradient_ascent", "clients": 2}}], 2 * 2),
    ],
)
def test_the_coordinator_receives_the_loss_gradients_as_the_reference_says(changes, models, tmp_path, monkeypatch):
    clusters = simulate(monkeypatch)
    received = []

    class Counting(Observer):
        def round(self, record):
            received.append(clusters[-1].received[COORDINATOR])

    quiet = {"federation": {"rounds": 3, "evaluate_every": 3}}
    run(experiment([*changes, quiet], checkpoint_every=3), tmp_path / "run", observers=[Counting()])
    assert (received[1] - received[0]) / MODEL == pytest.approx(models, abs=0.1)


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["stacked", "sequential"])
@pytest.mark.parametrize("measure_lr", [False, True])
def test_workers_make_their_replica_once(engine, measure_lr, tmp_path, monkeypatch):
    """A measurement of the learning rate has a replica of its own, which precedes round 0."""
    restored = []
    plain = replica._restore_replica
    monkeypatch.setattr(replica, "_restore_replica", lambda *arguments: restored.append(1) or plain(*arguments))
    simulate(monkeypatch)
    chosen = experiment([*TABLE["spsa"], {"training": {"engine": engine}}])
    method = {**chosen.training.method.model_dump(), "measure_lr": measure_lr}
    run(chosen.replace(training={"method": method}), tmp_path / "run")
    assert len(restored) == 3 * (1 + measure_lr)


@pytest.mark.release
def test_the_evaluation_of_peers_fetches_only_the_best_mean(tmp_path, monkeypatch):
    links = Links(simulate(monkeypatch))
    evaluated = {"federation": {"rounds": 3, "evaluate_every": 1}, "data": {"client_test": 0.2}}
    run(experiment([GOSSIP, evaluated], checkpoint_every=3), tmp_path / "run", observers=[links])
    assert links.second_round[0] < 1.1


@pytest.mark.ci
def test_ggeurs_statistics_are_added_on_the_nodes(tmp_path, monkeypatch):
    clusters = simulate(monkeypatch)
    monkeypatch.setattr("fedgen.server.pools.transport.SLICE", 4096)
    run(experiment([GGEUR, {"federation": {"rounds": 0}}]), tmp_path / "run")
    upload = 8 * 10 * (1 + 64 + 64 * 65 // 2)
    assert upload <= clusters[0].received[COORDINATOR] < 1.1 * upload


CUSTOM = '''
from dataclasses import dataclass, replace
from fedgen.methods.sgd import LocalSgd

@dataclass(frozen=True, kw_only=True)
class Centred(LocalSgd):
    """Computes on the models of all peers at the coordinator, and reads its own rows of the broadcast."""

    def broadcast(self, state, round):
        models = state["model"]
        return replace(super().broadcast(state, round), start=0.5 * (models + models.mean(0)))

    def client_update(self, broadcast, block):
        return super().client_update(broadcast, replace(block, start=broadcast.start[block.clients]))
'''


@pytest.mark.release
def test_a_custom_method_may_compute_on_the_models_of_all_peers(tmp_path, monkeypatch):
    (tmp_path / "centred_method.py").write_text(CUSTOM)
    monkeypatch.syspath_prepend(tmp_path)
    simulate(monkeypatch)
    changes = [GOSSIP, SMALL, method("centred_method:Centred")]
    serial, cluster = (
        run(experiment(changes, backend=backend), tmp_path / backend, search_path=[str(tmp_path)])
        for backend in ("serial", "ray")
    )
    assert outcome(serial) == outcome(cluster)
    assert torch.isfinite(torch.tensor(cluster.metrics["loss"]))
