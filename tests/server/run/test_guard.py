"""A run whose process is ended by something else ends as failed, with its line, its result and its report."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from killed import wait_for_rounds

from fedgen import Experiment, resume, run
from fedgen.server.store.logs import read_lines

PROGRAM = """
import os, signal, sys, time
from pathlib import Path
from fedgen.server.run import signals as guard
if lost := guard.run_guarded():
    print(lost.folder, lost.reason)
    sys.exit(1)
{actions}
"""


def run_actions(actions: str) -> tuple[int, str]:
    """(exit code, output) of a guarded process that does this."""
    command = [sys.executable, "-c", PROGRAM.format(actions=actions)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert not done.stderr
    return done.returncode, done.stdout


@pytest.mark.ci
@pytest.mark.parametrize(
    ("actions", "code"),
    [
        ("guard.begin(Path('a run')); guard.end(); sys.exit(3)", 3),
        ("guard.begin(Path('a run')); guard.end(); os._exit(1)", 1),
        ("sys.exit(2)", 2),
        ("os.kill(os.getpid(), signal.SIGKILL)", 128 + signal.SIGKILL),
    ],
    ids=["ended", "ended by Ray when all was written", "refused", "killed before there was a run"],
)
def test_exit_codes_are_those_of_the_command(actions: str, code: int) -> None:
    assert run_actions(actions) == (code, "")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("action", "reason"),
    [
        ("os._exit(1)", "Ray ended the run's process"),
        ("os.kill(os.getpid(), signal.SIGKILL)", "the run's process was ended by SIGKILL, perhaps as memory ran out"),
        ("os.kill(os.getpid(), signal.SIGSEGV)", "the run's process was ended by SIGSEGV"),
    ],
)
def test_a_lost_run_is_named_with_what_ended_it(action: str, reason: str) -> None:
    code, output = run_actions(f"guard.begin(Path('a run')); {action}")
    assert code == 1
    assert output.startswith(f"a run {reason}")


@pytest.mark.ci
def test_the_process_of_a_run_ends_with_its_guard() -> None:
    command = [sys.executable, "-c", PROGRAM.format(actions="print(os.getpid(), flush=True); time.sleep(60)")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as guard:
        assert guard.stdout is not None
        child = int(guard.stdout.readline())
        guard.kill()
        assert guard.stdout.read() == ""  # the child has closed it, too
    deadline = time.monotonic() + 10
    while Path(f"/proc/{child}").exists():
        assert time.monotonic() < deadline


@pytest.mark.ci
def test_a_killed_run_resumes_to_the_same_hash(tmp_path: Path) -> None:
    file, folder = tmp_path / "experiment.toml", tmp_path / "a run"
    file.write_text('[data]\nclients = 20\n[model]\nname = "logistic"\n[federation]\nrounds = 100000\n')
    words = [sys.executable, "-m", "fedgen.server", "run", str(file), "--out", str(folder), "--json"]
    guard = subprocess.Popen(
        [*words, "--set", "runtime.backend=serial", "--set", "runtime.checkpoint_every=10"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    wait_for_rounds(folder, 20, lambda: guard.poll() is None)
    child = Path(f"/proc/{guard.pid}/task/{guard.pid}/children").read_text()
    os.kill(int(child), signal.SIGKILL)
    output, errors = guard.communicate(timeout=60)
    result = json.loads(output.splitlines()[-1])
    rounds = len(read_lines(folder / "metrics.jsonl"))
    assert (guard.returncode, result["state"], result["rounds"]) == (1, "failed", rounds)
    assert result == json.loads((folder / "result.json").read_text())
    assert "ended by SIGKILL" in errors.splitlines()[-1]
    assert "fedgen resume" in errors.splitlines()[-1]
    assert (folder / "report.html").exists()
    resolved = folder / "resolved.toml"  # nobody waits for 100,000 rounds
    resolved.write_text(resolved.read_text().replace("rounds = 100000", f"rounds = {rounds + 5}"))
    whole = Experiment(
        data={"clients": 20},
        model={"name": "logistic"},
        federation={"rounds": rounds + 5},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    assert resume(folder, overrides={"tracking.report": False}).sha256 == run(whole, tmp_path / "whole").sha256
