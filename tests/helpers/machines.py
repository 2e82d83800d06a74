"""Ray on the nodes of `networks`, and runs that use it."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from heads import RAY_START
from networks import address, connect, end, inside, processes, wait_for

HEAD = f"{address(1)}:6379"


class Machines:
    """A Ray cluster on nodes 1 (the head) to 3, each with one CPU, that requires a token."""

    def __init__(self, home: Path, settings: Mapping[str, str]) -> None:
        self.home = home
        self.started: list[subprocess.Popen[bytes]] = []
        self.numbers: set[int] = set()
        token = home / "token"
        token.touch(mode=0o600)
        token.write_text("a-token-of-this-test-with-32-characters")
        others = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        self.environment = {
            **others,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(token),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_worker_niceness": "0",  # by default other programs of a busy machine starve the workers
            **settings,
        }

    def start(self, number: int, *words: str, prefix: Sequence[str] = ()) -> None:
        """Start Ray on a node and wait for it. prefix: a command that starts a command."""
        self.numbers.add(number)
        role = ["--head", "--port=6379", "--include-dashboard=false"] if number == 1 else [f"--address={HEAD}"]
        ray = [*RAY_START, "--block", *role, "--num-cpus=1"]
        place = [f"--node-ip-address={address(number)}", f"--temp-dir={self.home}/{number}"]
        command = inside(number, *prefix, *ray, *place, "--object-store-memory=150000000", *words)
        said = self.home / f"node{number}.log"
        for _ in range(3):  # Ray gives up after 30 seconds, which a busy machine may take
            if self._runs(command, said):
                return
            end(number)
        raise AssertionError(said.read_text())

    def _runs(self, command: list[str], said: Path) -> bool:
        """Start Ray and wait until it runs or has given up."""
        with said.open("wb") as log:
            node = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.started.append(node)
        wait_for(lambda: node.poll() is not None or "Ray runtime started" in said.read_text(), 240)
        return node.poll() is None

    def kill(self, number: int, program: str = "raylet/raylet") -> None:
        """End a program of Ray on a node at once."""
        (pid,) = processes(number, program)
        os.kill(pid, signal.SIGKILL)

    def run(self, *words: str, number: int = 1, **variables: str) -> subprocess.Popen[str]:
        """The command fedgen on a node."""
        command = inside(number, sys.executable, "-m", "fedgen.server", *words)
        environment = {**self.environment, **variables}
        return subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=self.home
        )


@contextmanager
def machines(*numbers: int, **settings: str) -> Iterator[Machines]:
    """Ray on some nodes. settings: environment variables of all."""
    home = Path(tempfile.mkdtemp(prefix="fedgen-", dir="/tmp"))  # Ray's sockets have short paths only
    cluster = Machines(home, settings)
    try:
        for number in numbers:
            cluster.start(number)
        yield cluster
    finally:
        for number in {1, 2, 3, *cluster.numbers}:
            end(number)
            connect(number, True)
        for process in cluster.started:
            process.wait()
        shutil.rmtree(home, ignore_errors=True)
