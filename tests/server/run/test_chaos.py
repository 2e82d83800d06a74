"""Workers killed on purpose; `benchmarks.survival` compares the results."""

import signal
import subprocess
from pathlib import Path

import pytest
from messages import missing

from fedgen.server.cli import main
from fedgen.server.run.chaos import COMPUTING, Chaos


def test_the_older_of_two_workers_dies_and_one_is_left() -> None:
    def worker() -> subprocess.Popen[bytes]:
        return subprocess.Popen([COMPUTING, "60"], executable="sleep")

    older, younger = sorted((worker(), worker()), key=lambda process: process.pid)
    chaos = Chaos(0.01)
    chaos.start(None)  # type: ignore[arg-type]
    try:
        assert older.wait(30) == -signal.SIGKILL
        with pytest.raises(subprocess.TimeoutExpired):
            younger.wait(0.3)
    finally:
        chaos.end(None)  # type: ignore[arg-type]
        younger.kill()
        younger.wait()


def test_the_kill_interval_is_parsed_in_seconds() -> None:
    assert Chaos.of("kill-worker=2s").every_s == 2
    assert Chaos.of("kill-worker=.5s").every_s == 0.5


@pytest.mark.parametrize("text", ["kill-worker", "kill-worker=2", "kill-worker=0s", "kill-driver=2s"])
def test_an_invalid_chaos_option_is_refused_before_the_run(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "experiment.toml").touch()
    assert main(["run", str(tmp_path / "experiment.toml"), "--out", str(tmp_path / "run"), "--chaos", text]) == 2
    assert not missing(capsys.readouterr().err, f"--chaos '{text}'", "kill-worker=2s")
    assert not (tmp_path / "run").exists()
