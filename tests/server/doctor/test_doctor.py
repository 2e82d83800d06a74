"""fedgen doctor: every check says what is wrong, and a machine without faults passes."""

import errno
import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from fedgen.errors import FedgenError
from fedgen.server.cli import main
from fedgen.server.doctor import machine as doctor
from fedgen.server.doctor.machine import Finding, as_text, examine


@pytest.fixture
def healthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty data directory, a home without a token, and room everywhere."""
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10**12, total=10**12))
    monkeypatch.setattr(doctor, "LONGEST_TEMP", 1000)
    return tmp_path


def found(subject: str) -> Finding:
    (finding,) = [finding for finding in examine() if finding.subject == subject]
    return finding


def test_a_healthy_machine_has_no_problem(healthy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--json"]) == 0
    (findings,) = json.loads(capsys.readouterr().out).values()
    assert {finding["subject"] for finding in findings} >= {
        "Python",
        "torch",
        "memory",
        "disk",
        "folder of runs",
        "GPU",
    }


@pytest.mark.parametrize(
    ("subject", "fix"),
    [
        ("Ray's token", "chmod 600"),
        ("disk", "free some disk space"),
        ("path of the temporary folder", "TMPDIR"),
        ("ray", "pip"),
    ],
)
def test_a_fault_is_named_with_its_fix(
    subject: str, fix: str, healthy: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (healthy / "token").write_text("secret")
    os.chmod(healthy / "token", 0o644)
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(healthy / "token"))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10, total=10**12))
    monkeypatch.setattr(doctor, "LONGEST_TEMP", 1)
    monkeypatch.setattr(doctor, "PACKAGES", ("torch", "ray"))

    def version(name: str) -> str:
        if name == "ray":
            raise doctor.metadata.PackageNotFoundError(name)
        return "1"

    monkeypatch.setattr(doctor.metadata, "version", version)
    finding = found(subject)
    assert finding.state == "problem"
    assert fix in finding.fix
    assert fix in as_text({"here": [finding]})
    assert main(["doctor"]) == 1
    capsys.readouterr()


@pytest.mark.parametrize(
    ("variable", "value", "subject", "told"),
    [
        ("RAY_AUTH_TOKEN_PATH", "/nowhere/token", "Ray's token", "/nowhere/token does not exist"),
        ("RAY_AUTH_MODE", "token", "Ray's token", "auth_token does not exist"),
        ("FEDGEN_DATA_DIR", "/nowhere", "data directory", "/nowhere does not exist"),
        ("FEDGEN_DATA_DIR", __file__, "data directory", "is not a folder"),
    ],
)
def test_an_environment_variable_that_names_something_missing_is_a_problem(
    variable: str, value: str, subject: str, told: str, healthy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, value)
    finding = found(subject)
    assert (finding.state, told in finding.value, bool(finding.fix)) == ("problem", True, True)


@pytest.mark.ci
@pytest.mark.parametrize("named", [False, True], ids=["at home", "named"])
def test_the_advised_command_makes_a_token(named: bool, healthy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No folder ~/.ray is there yet."""
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if named:
        monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(healthy / "token"))
    advised = found("Ray's token").fix.partition("or make one: ")[2]
    subprocess.run(["bash", "-ec", advised], check=True, capture_output=True)
    assert found("Ray's token").state == "ok"


def test_a_check_that_fails_is_a_finding(healthy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def _broken() -> None:
        raise OSError("no such thing")

    monkeypatch.setattr(doctor, "CHECKS", (_broken,))
    assert [(finding.subject, finding.state, finding.value) for finding in examine()] == [
        ("broken", "problem", "OSError: no such thing")
    ]


def test_a_cluster_that_does_not_answer_is_a_finding(healthy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert main(["doctor", "--json", "--address", address]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["this machine"]
    (finding,) = found[f"cluster {address}"]
    assert (finding["subject"], finding["state"]) == ("connection", "problem")
    assert "refused" in finding["value"]
    assert finding["fix"].startswith("give the address of a running head")


def test_advice_about_the_token_is_the_fix() -> None:
    error = FedgenError("Ray could not be reached")
    error.__cause__ = FedgenError("the cluster requires a token, and this process has none: set RAY_AUTH_TOKEN_PATH")
    finding = doctor.connection_problem(error)
    assert (finding.value[-4:], finding.fix) == ("none", "set RAY_AUTH_TOKEN_PATH")


def test_data_of_the_same_size_are_distinguished(healthy: Path) -> None:
    (healthy / "table.csv").write_text("1,2\n")
    before = found("data directory").value
    assert found("data directory").value == before
    (healthy / "table.csv").write_text("1,3\n")
    assert found("data directory").value != before


def test_data_behind_links_are_distinguished(healthy: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Links to files and to folders, one of which leads back."""
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    (healthy / "pictures").symlink_to(elsewhere)
    (elsewhere / "again").symlink_to(healthy)
    (elsewhere / "one.csv").write_text("1,2\n")
    (healthy / "table.csv").symlink_to(elsewhere / "one.csv")
    before = found("data directory").value
    assert found("data directory").value == before
    (elsewhere / "two.csv").write_text("1,2\n")
    assert found("data directory").value != before


def test_a_folder_in_which_no_run_can_begin_is_named(healthy: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the root of a container; the folder `runs` counts where there is one."""

    def refuse(dir: Path) -> None:
        raise OSError(30, "Read-only file system")

    monkeypatch.chdir(healthy)
    (healthy / "runs").mkdir()
    assert found("folder of runs") == Finding("folder of runs", "ok", str(healthy / "runs"))
    monkeypatch.setattr(doctor.tempfile, "TemporaryFile", refuse)
    assert "Read-only file system); use --out elsewhere" in found("folder of runs").fix


def test_a_node_that_does_not_answer_is_a_finding() -> None:
    from ray.exceptions import GetTimeoutError, NodeDiedError

    silent = [doctor._no_answer(error) for error in (GetTimeoutError("late"), NodeDiedError("gone"))]
    assert [finding.value for finding in silent] == ["none within 120 s", "none (NodeDiedError)"]
    assert all(finding.state == "problem" and finding.fix for finding in silent)


def test_nodes_are_compared_with_this_machine() -> None:
    other = doctor._compare_finding(Finding("torch", "ok", "2.12"), {"torch": "2.13"})
    assert (other.state, other.fix[:25]) == ("problem", "this machine has 2.13: in")
    assert doctor._compare_finding(Finding("memory", "ok", "1 GB"), {"memory": "2 GB"}).state == "ok"


def test_nodes_of_one_machine_are_distinguished() -> None:
    nodes = [
        {"NodeManagerAddress": address, "NodeID": id * 7}
        for address, id in (("10.0.0.5", "6d3a1f2b"), ("10.0.0.6", "00c1d2e3"), ("10.0.0.5", "a1b2c3d4"))
    ]
    assert doctor.node_names(nodes) == ["node 10.0.0.5 (6d3a1f2b)", "node 10.0.0.6", "node 10.0.0.5 (a1b2c3d4)"]


def test_a_file_system_without_locks_is_described_and_accepted(healthy, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", refuse)
    finding = found("folder of runs")
    assert (finding.state, "without file locks" in finding.value) == ("ok", True)
