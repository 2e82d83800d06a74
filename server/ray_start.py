"""`python -m fedgen.server.ray_start ARGUMENTS` is `ray start ARGUMENTS` without Ray's telemetry."""

from __future__ import annotations

import os
import sys

from fedgen.server.pools.ray_telemetry import without_telemetry

if __name__ == "__main__":
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    from ray.scripts.scripts import cli

    with without_telemetry():
        cli(["start", *sys.argv[1:]], prog_name="ray")
