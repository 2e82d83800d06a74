"""The memory that a study expects one run to take on a cluster."""

from unittest.mock import Mock

import pytest

from fedgen import Experiment
from fedgen.server.memory_plan.cluster_plan import Needs
from fedgen.server.study.execution import cluster_capacity


@pytest.mark.parametrize(("workers", "nodes", "expected_bytes"), [(1, 3, 111), (2, 3, 221), (5, 2, 521)])
def test_a_run_takes_memory_for_each_of_its_workers_and_nodes(
    workers: int, nodes: int, expected_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = Mock()
    connection.ray.cluster_resources.return_value = {}
    connection.ray.nodes.return_value = [
        {"NodeID": str(number), "NodeManagerAddress": "", "Alive": True, "Resources": {"CPU": 4}}
        for number in range(nodes)
    ]
    needs = Needs(per_worker=100, per_node=10, spread=1, node_link=0, coordinator_link=0)
    monkeypatch.setattr(cluster_capacity, "connect", Mock(return_value=connection))
    monkeypatch.setattr(cluster_capacity, "disconnect", Mock())
    monkeypatch.setattr(cluster_capacity, "needs_of", Mock(return_value=needs))
    data = {"dataset": "digits", "clients": 6, "partition": "iid"}
    size = cluster_capacity.measure_run(Experiment(data=data, model={"name": "logistic"}, runtime={"workers": workers}))
    assert size is not None
    assert size.bytes_on_nodes == expected_bytes


@pytest.mark.parametrize(("free_cpus", "groups"), [(4, 0), (3, 0), (1, cluster_capacity.MAX_REQUESTED_RUNS)])
def test_few_placement_groups_are_held_and_none_until_the_workers_have_started(
    free_cpus: int, groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray = Mock()
    resources = {"CPU": 5, "memory": 10**9}
    ray.nodes.return_value = [{"NodeID": "", "NodeManagerAddress": "", "Alive": True, "Resources": resources}]
    ray.cluster_resources.return_value, ray.available_resources.return_value = resources, {"CPU": free_cpus}
    monkeypatch.setattr(cluster_capacity, "connect", Mock(return_value=Mock(ray=ray)))
    monkeypatch.setattr(cluster_capacity, "disconnect", Mock())
    monkeypatch.setattr(cluster_capacity, "_PLACEMENT_GROUPS", [])
    size = cluster_capacity.RunSize(None, workers=2, cpus=1, workers_per_gpu=0, bytes_on_nodes=1, max_runs_on_head=500)
    assert cluster_capacity.follow_cluster(size, unfinished=200) == cluster_capacity.Capacity(
        fitting=2, requested=groups
    )
    assert ray.util.placement_group.call_count == groups
