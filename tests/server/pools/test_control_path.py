"""The coordinator's calls per round do not grow with the clients."""

import numpy as np
import pytest
from data_path_cases import CASES, experiment, rule
from simulated_cluster import SimulatedCluster, simulate

from benchmarks.traffic.cases import experiment_of
from benchmarks.traffic.control import cost_of
from fedgen import Observer, run
from fedgen.server.pools.placement import split_into_plans
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.store.logs import read_lines


@pytest.mark.ci
@pytest.mark.release(unless=["mean-6"])
@pytest.mark.parametrize(("case", "most"), [("mean", 6), ("flag", 6), ("gossip", 6), ("flooding", 6)])
def test_a_node_gets_a_few_items_per_round(case, most, tmp_path, monkeypatch):
    clusters = simulate(monkeypatch, nodes=2)
    items = []

    class Items(Observer):
        def round(self, record):
            items.append(clusters[0].items)

    quiet = {"data": {"clients": 32}, "federation": {"rounds": 3, "evaluate_every": 3}}
    run(experiment([*CASES[case], quiet], checkpoint_every=3), tmp_path / "run", observers=[Items()])
    assert items[1] - items[0] <= 2 * most


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_node_gets_at_most_twelve_ray_calls_per_round(tmp_path):
    for case in ("mean", "krum", "flag", "gossip"):
        cost = cost_of(case, nodes=3, clients=42, weights=3 << 16, rounds=3)
        assert cost.calls <= 12 * 3, case
    serial = experiment_of("gossip", 3 << 16, 3, backend="serial").replace(data={"clients": 42})
    assert cost.sha256 == run(serial, tmp_path / "run").sha256


def test_plans_are_cut_by_cost_and_by_size():
    nodes, costs = dict.fromkeys(range(6), "a"), np.array([4.0, 4, 1, 1, 1, 1])
    assert split_into_plans(nodes, costs, ["a"], most_blocks=6) == [[0], [1], [2, 3, 4, 5]]
    assert split_into_plans(nodes, costs, ["a"], most_blocks=2) == [[0], [1], [2, 3], [4, 5]]


@pytest.mark.ci
@pytest.mark.parametrize("changes", [[rule("median")], CASES["gossip"]], ids=["median", "gossip"])
def test_a_failing_block_does_not_fail_the_other_blocks_of_its_plan(changes, tmp_path, monkeypatch):
    def computed(cluster, node, task, shared, item, keep, plain=SimulatedCluster._computed):
        blocks = {"train_plan": lambda: item.members.values(), "train_on_worker": lambda: item[:1]}.get(
            task.__name__, list
        )()
        if any(5 in block.clients for block in blocks):
            return BlockFailure("it hangs")
        return plain(cluster, node, task, shared, item, keep)

    monkeypatch.setattr(SimulatedCluster, "_computed", computed)
    simulate(monkeypatch, nodes=1)
    result = run(experiment([*changes, {"federation": {"rounds": 1}}]), tmp_path / "run")
    events = read_lines(result.folder / "events.jsonl")
    assert [event["clients"] for event in events if event["event"] == "block_failed"] == [[5]]
    counts = result.records[0].clients
    assert (counts.admitted, counts.failed) == (experiment(changes).cohort_size - 1, 1)
