"""A real SuperLink with participants in processes of their own, on this machine."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from socket import create_server
from typing import Any

import numpy as np

from benchmarks.helpers.harness import ROOT
from fedgen.federation import Federation
from fedgen.plugins.sites.server.sites_file import add_site, begin_site
from fedgen.server.experiment_file import dump
from fedgen.settings.experiment import Experiment

LINK = "from flwr.superlink.cli.flower_superlink import flower_superlink; flower_superlink()"
FEDGEN = "import sys; from fedgen.server.cli import main; sys.exit(main())"
PATIENCE_S = 900


class Study:
    """The folders of a server and its participants, with what the clients of a simulation have."""

    def __init__(
        self, home: Path, experiment: Experiment, names: Sequence[str], host: str = "", **keys: object
    ) -> None:
        """host: address of the server for participants on other machines."""
        self.home = home
        self.names = names
        self.experiment = home / "experiment.toml"
        self.experiment.write_text(dump(experiment))
        self.processes: dict[str, subprocess.Popen[str]] = {}
        with create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.fedgen("sites", "init", "study", *(["--host", host] if host else []))
        self.sites = home / "study" / "sites.toml"
        federation = Federation(experiment)
        for name, shard in zip(names, federation.shards, strict=True):
            begin_site(home / name / f"{name}.toml")
            add_site(self.sites, home / name / f"{name}.pub", name)
            data = federation.dataset
            np.savez(home / name / "data.npz", x=data.x[shard].numpy(), y=data.y[shard].numpy())
            (home / name / "ca.crt").write_bytes((home / "study" / "ca.crt").read_bytes())
            self.edit(home / name / f"{name}.toml", data="data.npz", experiments="any", server=self.address)
        self.edit(self.sites, address=self.address, test="digits", **keys)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def edit(self, path: Path, **keys: object) -> None:
        """As a person does."""
        lines = path.read_text().splitlines()
        for key, value in keys.items():
            (place,) = [place for place, line in enumerate(lines) if line.startswith(f"{key} = ")]
            lines[place] = f"{key} = {json.dumps(value)}"
        path.write_text("\n".join(lines) + "\n")

    def command(self, *words: str) -> list[str]:
        return [sys.executable, "-c", FEDGEN, *words]

    def fedgen(self, *words: str) -> str:
        ended = subprocess.run(self.command(*words), cwd=self.home, capture_output=True, text=True, env=self.env)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    @property
    def env(self) -> dict[str, str]:
        own = {"FLWR_HOME": str(self.home / "flwr"), "FLWR_DISABLE_UPDATE_CHECK": "1", "PYTHONPATH": str(ROOT)}
        return {**os.environ, **own}

    def start(self, name: str, *command: str) -> None:
        with (self.home / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.home, stdout=log, stderr=log, text=True, env=self.env
            )

    def link(self) -> None:
        """Start the SuperLink as `fedgen sites init` says."""
        (line,) = [line for line in self.sites.read_text().splitlines() if line.startswith("# flower-superlink")]
        words = line.removeprefix("# flower-superlink ").replace("--port 8000", f"--port {self.port}").split()
        self.start("link", sys.executable, "-c", LINK, *words)

    def join(self, name: str) -> None:
        self.start(name, *self.command("site", "join", f"{name}/{name}.toml"))

    def crowd(self, names: Sequence[str]) -> None:
        """All of these in one process, each with a connection of its own."""
        files = [f"{name}/{name}.toml" for name in names]
        self.start(names[0], sys.executable, "-m", "benchmarks.helpers.crowd", *files)

    def run(self, out: str, experiment: Experiment | None = None) -> None:
        """experiment: another one than that of the study."""
        path = self.experiment
        if experiment is not None:
            path = self.home / f"{out}.toml"
            path.write_text(dump(experiment))
        self.start(out, *self.command("run", str(path), "--sites", str(self.sites), "--out", out))

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.send_signal(signal.SIGKILL)
        process.wait()

    def ended(self, name: str) -> int:
        return self.processes.pop(name).wait(PATIENCE_S)

    def said(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text()

    def rounds(self, out: str) -> int:
        path = self.home / out / "metrics.jsonl"
        return len(path.read_text().splitlines()) if path.exists() else 0

    def result(self, out: str) -> Any:
        return json.loads((self.home / out / "result.json").read_text())

    def close(self) -> None:
        for name in [*self.processes]:
            self.kill(name)


def wait(until: Callable[[], bool], what: str = "") -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not until():
        assert time.monotonic() < deadline, what
        time.sleep(0.1)
