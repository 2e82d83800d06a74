"""Ray clusters whose nodes have networks of their own: the documented start, and the loss of nodes."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster_runs import HASTY, ClusterRun, serial  # noqa: F401
from documented import played
from machines import HEAD, machines
from networks import connect

pytestmark = [pytest.mark.ci, pytest.mark.needs("cluster"), pytest.mark.usefixtures("nodes")]


def test_the_documented_commands_start_a_cluster() -> None:
    assert played("docs/howto/clusters.md", Path(sys.executable).parent)["state"] == "completed"


def test_workers_come_and_go_with_nodes(tmp_path: Path, serial: Callable[[ClusterRun, int], str]) -> None:
    """One node, joined late by two others, of which one is cut off the network and one is killed.

    The address is in RAY_ADDRESS, as in a Ray job.
    """
    with machines(1, **HASTY) as cluster:
        running = ClusterRun(cluster, tmp_path, 100_000, RAY_ADDRESS=HEAD)
        running.wait_for_rounds(3)
        cluster.start(2)
        cluster.start(3)
        running.wait_for_workers(3)
        connect(2, False)
        running.wait_for_workers(2)
        cluster.kill(3)
        running.wait_for_workers(1)
        result, output = running.is_stopped()
    assert f"RAY_ADDRESS = {HEAD}" in output
    assert "its blocks are computed again" in running.events("retried")[0]["reason"]
    assert result["sha256"] == serial(running, result["rounds"])
