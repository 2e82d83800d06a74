"""Runs, sweeps and reports work without the calls that only Linux has, which one module contains."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from paths import HELPERS, ROOT
from without_linux import ATTRIBUTES, C_FUNCTIONS, FOLDERS

from fedgen import Experiment, load_experiment, run
from fedgen.federation import Federation
from fedgen.machine import linux
from fedgen.server.doctor import machine as doctor
from fedgen.server.run import backend
from fedgen.server.run.chaos import descendants
from fedgen.server.study.execution import concurrency

NAMES = (
    *(name for names in ATTRIBUTES.values() for name in names),
    *C_FUNCTIONS,
    *("ru_maxrss", "F_SETPIPE_SZ", "epoll", "get_shared_memory_bytes"),
)
FRAGMENTS = (*(f'"{folder}' for folder in FOLDERS), "sys.platform", "platform.system", "CDLL(None", "libc.so")


def linux_calls(source: str) -> list[str]:
    names = [name for name in NAMES if name in source and re.search(rf"\b{name}\b", source)]
    return names + [fragment for fragment in FRAGMENTS if fragment in source]


@pytest.mark.ci
def test_only_one_module_uses_calls_of_linux() -> None:
    files = {path.resolve() for folder in ("fedgen", "clients", "server") for path in (ROOT / folder).rglob("*.py")}
    found = {path.relative_to(ROOT).as_posix(): linux_calls(path.read_text()) for path in files}
    assert found.pop("fedgen/machine/linux.py")
    assert {name: words for name, words in found.items() if words} == {}


# Single fallbacks.


@pytest.fixture
def macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linux, "sys", SimpleNamespace(platform="darwin"))
    for name in ("PROC", "CGROUPS", "MEMBERSHIP", "SHARED_MEMORY"):
        monkeypatch.setattr(linux, name, tmp_path / "missing")


@pytest.mark.parametrize(
    ("runtime", "expected"),
    [({"backend": "auto"}, "serial"), ({"backend": "auto", "workers": 2}, "ray"), ({"backend": "processes"}, "ray")],
    ids=["default", "workers", "processes"],
)
def test_another_backend_replaces_the_process_pool(
    runtime: dict[str, Any],
    expected: str,
    macos: None,
    tiny: Callable[..., Experiment],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backend, "cores", lambda: 4)
    monkeypatch.setattr(concurrency, "cores", lambda: 4)
    experiment = tiny(training={"block": 1}, runtime=runtime)
    chosen = backend.backend_of(Federation(experiment), {})
    assert chosen.name == expected
    assert "Linux" in chosen.reason
    assert concurrency.count_concurrent_runs("auto", experiment, runs=8) == (1 if expected == "ray" else 4)


def test_child_processes_are_found_by_their_command(macos: None) -> None:
    with subprocess.Popen(["cat", "-u"], stdin=subprocess.PIPE) as child:
        assert descendants("cat -u") == [child.pid]


def test_the_doctor_warns_only_about_the_system(macos: None) -> None:
    checks = (doctor._python, doctor._processor, doctor._memory, doctor._disk)
    assert [finding.subject for check in checks for finding in check() if finding.state == "warning"] == ["system"]


# Whole commands.

EXPERIMENT = """
data = { clients = 8, partition = "iid" }
model = { name = "logistic" }
training = { steps = 2, block = 2 }
federation = { rounds = 2, cohort = 8 }
aggregation = { rule = "median" }
"""


def fedgen(folder: Path, *words: str) -> str:
    """Return the output of a command whose processes, including workers, all lack Linux's calls."""
    (folder / "site").mkdir(exist_ok=True)
    (folder / "site/sitecustomize.py").write_text("from without_linux import remove_linux\n\nremove_linux()\n")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (folder / "site", HELPERS, ROOT)))}
    environment.pop("RAY_ADDRESS", None)
    command = [sys.executable, "-m", "fedgen.server", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "sitecustomize" not in done.stderr
    return done.stdout + done.stderr


def sha256_of(run_folder: Path) -> str:
    return json.loads((run_folder / "result.json").read_text())["sha256"]


@pytest.fixture
def expected_sha256(tmp_path: Path) -> str:
    """Write experiment.toml, and return the hash of its run with all calls of this system."""
    (tmp_path / "experiment.toml").write_text(EXPERIMENT)
    experiment = load_experiment(tmp_path / "experiment.toml")
    return run(experiment.replace(runtime={"backend": "serial"}, tracking={"report": False}), tmp_path / "real").sha256


@pytest.mark.release
def test_serial_run_and_report(expected_sha256: str, tmp_path: Path) -> None:
    fedgen(tmp_path, "run", "experiment.toml", "--out", "run", "--set", "tracking.report=false")
    assert sha256_of(tmp_path / "run") == expected_sha256
    fedgen(tmp_path, "report", "run")
    assert expected_sha256[:12] in (tmp_path / "run/report.html").read_text()


@pytest.mark.release
def test_run_on_a_local_ray(expected_sha256: str, tmp_path: Path) -> None:
    output = fedgen(tmp_path, "run", "experiment.toml", "--out", "run", "--set", "runtime.workers=1")
    assert re.search(r"\bray\b.*Linux", output)
    assert sha256_of(tmp_path / "run") == expected_sha256


@pytest.mark.release
def test_sweep_in_spawned_processes(expected_sha256: str, tmp_path: Path) -> None:
    fedgen(tmp_path, "sweep", "experiment.toml", "--seeds", "2", "--runs-at-once", "1", "--out", "study")
    hashes = {sha256_of(folder) for folder in (tmp_path / "study/runs").iterdir()}
    assert len(hashes) == 2
    assert expected_sha256 in hashes
    assert (tmp_path / "study/compare.html").exists()
