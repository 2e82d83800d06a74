"""The commands of deploy/ray start a cluster, which asks for a token."""

import sys
from pathlib import Path

import pytest
from documented import played

pytestmark = [pytest.mark.needs("cluster"), pytest.mark.usefixtures("nodes")]


@pytest.mark.release
def test_the_commands_of_the_launcher_start_a_cluster() -> None:
    assert played("deploy/ray/cluster.yaml", Path(sys.executable).parent)["state"] == "completed"
