"""`python -m fedgen.server.ray_start ARGUMENTS` is `ray start ARGUMENTS` without Ray's telemetry, and with retries."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from uuid import uuid4

from fedgen.machine.linux import kill_marked_processes
from fedgen.server.pools.on_ray.ray_retries import retry_note
from fedgen.server.pools.on_ray.ray_telemetry import without_telemetry


def main() -> None:
    attempt, marker = int(os.environ.pop("FEDGEN_RAY_ATTEMPT", "1")), uuid4().hex
    os.environ.update(RAY_USAGE_STATS_ENABLED="0", FEDGEN_RAY_MARKER=marker)
    from ray.scripts.scripts import cli

    try:
        with without_telemetry():
            cli(["start", *sys.argv[1:]], prog_name="ray")
    except Exception as error:
        kill_marked_processes(marker)
        if not (note := retry_note(error, attempt)):
            raise
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:  # those that had ended by themselves
                pass
        print(f"{error}\n{note}", file=sys.stderr, flush=True)
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "FEDGEN_RAY_ATTEMPT": str(attempt + 1)})


if __name__ == "__main__":
    main()
