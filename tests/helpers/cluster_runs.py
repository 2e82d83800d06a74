"""A run with modules of its own, on the Ray cluster of `machines`."""

import json
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from killed import wait_for_rounds
from machines import Machines
from networks import wait_for

from fedgen import run
from fedgen.server.experiment_file import load_experiment
from fedgen.server.store.logs import read_lines

FILE = """
[data]
clients = 20
[model]
name = "module_of_nodes:Net"
[training]
block = 1
[federation]
rounds = {rounds}
cohort = 8
[aggregation]
rule = "median"
[tracking]
report = false
"""


MODULE = """
import sys, time
import torch
from beside import WIDTH

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, 10))

    def forward(self, x):
        if "default_worker.py" in str(sys.orig_argv):
            time.sleep(0.03)  # leaves the CPU to the nodes that the test waits for
        return super().forward(x)
"""


HASTY = {
    "RAY_health_check_initial_delay_ms": "0",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_timeout_ms": "2000",
    "RAY_health_check_failure_threshold": "5",
}
"""Ray notices within seconds that a node does not answer; by default it takes a minute."""


class ClusterRun:
    """A run on a cluster, of an experiment with modules of its own."""

    def __init__(
        self,
        cluster: Machines,
        folder: Path,
        rounds: int,
        *words: str,
        name: str = "run",
        number: int = 1,
        **variables: str,
    ) -> None:
        (folder / "module_of_nodes.py").write_text(MODULE)
        (folder / "beside.py").write_text("WIDTH = 32\n")
        self.file, self.folder = folder / "experiment.toml", folder / name
        self.file.write_text(FILE.format(rounds=rounds))
        command = ["run", str(self.file), "--out", str(self.folder), "--json", *words]
        command += ["--set", "runtime.checkpoint_every=10"]
        self.process = cluster.run(*command, number=number, **variables)

    def wait_for_rounds(self, rounds: int) -> None:
        wait_for_rounds(self.folder, rounds, lambda: self.process.poll() is None)

    def wait_for_workers(self, number: int) -> None:
        """Until so many run, and no others are expected."""
        wait_for(lambda: (events := self.events("workers")) and events[-1]["reason"].startswith(f"all {number} "), 600)

    def is_stopped(self) -> tuple[dict[str, Any], str]:
        """`ended`, of a run that ends after the current round."""
        self.process.send_signal(signal.SIGINT)
        result, output = self.ended()
        assert result["state"] == "stopped", output
        return result, output

    def ended(self, seconds: float = 600) -> tuple[dict[str, Any], str]:
        """(the JSON object of its last line, all that it printed)."""
        output, _ = self.process.communicate(timeout=seconds)
        last = output.splitlines()[-1]
        assert last.startswith("{"), output
        return json.loads(last), output

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_lines(self.folder / "events.jsonl") if event["event"] == kind]


@pytest.fixture
def serial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[ClusterRun, int], str]:
    """serial(running, rounds) -> the hash of the same experiment in one process."""

    def serial_hash(running: ClusterRun, rounds: int) -> str:
        monkeypatch.syspath_prepend(str(running.file.parent))
        experiment = load_experiment(running.file, {"runtime.backend": "serial", "federation.rounds": rounds})
        return run(experiment, tmp_path / "serial", search_path=(str(running.file.parent),)).sha256

    return serial_hash
