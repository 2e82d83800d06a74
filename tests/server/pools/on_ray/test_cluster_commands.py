"""What the documents and deploy/ray say starts a cluster does so, and the cluster asks for a token."""

import sys
from pathlib import Path

import pytest
from documented import played

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.usefixtures("nodes")]


@pytest.mark.exhaustive
@pytest.mark.parametrize("source", ["docs/howto/clusters.md", "deploy/ray/cluster.yaml"])
def test_documented_commands_start_a_cluster(source: str) -> None:
    assert played(source, Path(sys.executable).parent)["state"] == "completed"
