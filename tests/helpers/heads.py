"""Ray's head on this machine, in a process of its own, as `ray start` on the command line makes it."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from fedgen.server.run.chaos import descendants
from fedgen.server.store.run_folder import ray_home

RAY_START = (sys.executable, "-m", "fedgen.server.ray_start")


@contextmanager
def ray_head(*words: str, dashboard: bool = False, **settings: str) -> Iterator[str]:
    """The address of a head with two CPUs. words: of `ray start`. settings: environment variables, as RAY_AUTH_MODE."""
    home = ray_home() / "head"
    port = free_port()
    role = ["--head", "--block", "--num-cpus=2", f"--port={port}", f"--temp-dir={home}"]
    others = [*(() if dashboard else ("--include-dashboard=false",)), "--object-store-memory=100000000", *words]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_A")}
    environment |= {"RAY_AUTH_MODE": "disabled"} | settings
    head = subprocess.Popen(
        [*RAY_START, *role, *others], env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        wait_for_port(port, head)
        yield f"127.0.0.1:{port}"
    finally:
        for pid in descendants(str(home)):  # a SIGTERM would make Ray wait 30 seconds or more for its clients
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        head.wait()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def wait_for_port(port: int, process: subprocess.Popen[bytes] | None = None) -> None:
    """process: whose end ends the wait."""
    deadline = time.monotonic() + 120
    while (process is None or process.poll() is None) and time.monotonic() < deadline:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
    raise AssertionError(f"Ray does not listen (exit status {process and process.returncode})")
