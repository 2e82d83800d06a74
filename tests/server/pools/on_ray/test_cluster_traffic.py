"""Budgets of bytes, objects and memory on a real Ray cluster, and its hashes when workers and nodes die."""

import subprocess
import sys
from functools import cache

import pytest
from cases import in_ci
from machines import HEAD
from networks import NODES, inside, processes
from paths import HELPERS

from benchmarks.traffic.cases import experiment_of
from benchmarks.traffic.cluster import WORKER_NODES, cluster, measured, start
from fedgen import run
from fedgen.server.store.logs import read_lines

pytestmark = pytest.mark.needs("cluster")

WEIGHTS = 2_000_000
ROUNDS = 5
BUDGETS = {"mean": 3.5, "flag": 2.5, "median": 2.5, "auto": 2.5, "gossip": 0.2, "spsa": 0.2}
"""Of the coordinator's link in a round, in models.

Ray's heartbeats alone exceed SPSA's 0.01 when a busy machine makes rounds slow: `test_data_path.py` holds that budget.
"""

IN_CI = ("mean", "gossip")

QUICK_TO_NOTICE = {
    "RAY_health_check_initial_delay_ms": "0",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_failure_threshold": "5",
}


@pytest.fixture(scope="module")
def nodes():
    try:
        with cluster(**QUICK_TO_NOTICE) as started:
            yield started
    except PermissionError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def costs(nodes, request):
    """The costs of the mean, and of the other selected cases."""
    selected = [item for item in request.session.items if item.name.startswith("test_a_round_stays_within_its_budgets")]
    cases = dict.fromkeys(["mean", *(item.callspec.params["case"] for item in selected)])
    return measured(nodes, list(cases), WEIGHTS, ROUNDS)


@pytest.fixture(scope="module")
def serial(tmp_path_factory):
    """serial(case) -> the hash in one process."""

    @cache
    def hash_of(case):
        experiment = experiment_of(case, WEIGHTS, ROUNDS, backend="serial")
        return run(experiment, tmp_path_factory.mktemp(case) / "run").sha256

    return hash_of


@pytest.mark.release
@pytest.mark.parametrize("case", in_ci(BUDGETS, *IN_CI))
def test_a_round_stays_within_its_budgets(case, costs, serial):
    assert costs[case]["sha256"] == serial(case)
    assert costs[case]["coordinator"] <= BUDGETS[case]
    assert costs[case]["objects"] <= (20 if case == "spsa" else 200)
    assert costs[case]["memory"] < 8


@pytest.mark.release
def test_the_nodes_make_the_next_model_from_the_aggregate(costs):
    assert costs["mean"]["coordinator"] < 1.9, "the coordinator has sent the model"


TOO_MANY_PEERS = """
data = { clients = 1000 }
model = { name = "benchmarks.traffic.cases:Ballast", size = 20000000 }
training = { engine = "sequential", block = 1 }
federation = { mode = "gossip" }
"""


@pytest.mark.release
def test_a_run_that_cannot_fit_is_refused_before_anything_is_written(nodes, tmp_path):
    (tmp_path / "experiment.toml").write_text(TOO_MANY_PEERS)
    process = nodes.run("run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "run"), "--address", HEAD)
    output, _ = process.communicate(timeout=600)
    assert process.returncode == 2, output
    assert "needs at least" in output
    assert not (tmp_path / "run").exists()


@pytest.mark.release
@pytest.mark.parametrize("case", ["auto", "mean", "flag", "gossip", "spsa"])
def test_a_killed_worker_and_a_lost_node_do_not_change_the_hash(case, nodes, serial, tmp_path):
    for number in WORKER_NODES:
        if not processes(number, "raylet/raylet"):
            start(nodes, number)
    script = HELPERS / "disturbed.py"
    arguments = HEAD, str(tmp_path / "run"), case, str(WEIGHTS), str(ROUNDS), NODES[1], NODES[3]
    done = subprocess.run(
        inside(1, sys.executable, str(script), *arguments), env=nodes.environment, capture_output=True, text=True
    )
    assert done.stdout.split()[-1:] == [serial(case)], done.stderr
    events = read_lines(tmp_path / "run/events.jsonl")
    reasons = [event["reason"] for event in events if event["event"] == "retried"]
    assert "died" in reasons[0]
    went_back = [reason for reason in reasons if "goes back to its last checkpoint" in reason]
    assert bool(went_back) == (case in ("auto", "gossip")), reasons
    assert all("before round 2" in reason for reason in went_back), "a killed worker costs only its blocks"
    assert [line["round"] for line in read_lines(tmp_path / "run/metrics.jsonl")] == list(range(ROUNDS))
    assert any("over a node's link" in event.get("reason", "") for event in events)
