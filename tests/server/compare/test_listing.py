"""What `fedgen runs` says of a folder."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedgen.errors import SettingError
from fedgen.server.compare.listing import list_runs
from fedgen.server.store.run_folder import lock_folder
from fedgen.server.store.stored_run import Index


def begun(folder: Path, result: dict[str, object] | None = None) -> Path:
    folder.mkdir(parents=True)
    (folder / "resolved.toml").touch()
    if result is not None:
        (folder / "result.json").write_text(json.dumps(result))
    return folder


def test_the_listing_shows_run_states_and_counts_them_for_studies(tmp_path: Path) -> None:
    begun(tmp_path / "a", {"state": "completed", "metrics": {"accuracy": 0.9}, "rounds": 3, "seconds": 2.0})
    begun(tmp_path / "b")
    playing = begun(tmp_path / "c")
    begun(tmp_path / "study" / "runs" / "first", {"state": "failed"})
    begun(tmp_path / "study" / "runs" / "second")
    runs: dict[str, dict[str, object]] = {"first": {}, "second": {}, "third": {}, "fourth": {}}
    Index(tmp_path / "study", "study", {}, (), runs, refused={"fourth": "too few"}).write()  # type: ignore[arg-type]
    with lock_folder(playing):
        lines = [" ".join(line.split()) for line in list_runs(tmp_path).splitlines()]
    assert lines == [
        "✓ completed a accuracy 90.00 %, 3 rounds, 2.0 s",
        "■ killed b no result yet",
        "… running c no result yet",
        "study study 4 runs: 1 failed, 1 killed, 1 not begun, 1 refused",
    ]


def test_a_folder_without_runs_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="holds no run"):
        list_runs(tmp_path)


def test_runs_are_sorted_by_a_metric_that_they_have(tmp_path: Path) -> None:
    for name, accuracy, distance in (("a", 0.7, 0.5), ("b", 0.9, 0.75), ("c", 0.8, 0.25)):
        run = begun(tmp_path / name, {"state": "completed", "metrics": {"accuracy": accuracy}, "rounds": 1})
        record = {"round": 0, "clients": {}, "bytes": {}, "seconds": {}, "skipped": False}
        line = {**record, "metrics": {"accuracy": accuracy}, "aggregation": {"honest_distance": distance}}
        (run / "metrics.jsonl").write_text(json.dumps(line) + "\n")
    begun(tmp_path / "d")

    def order(by: str) -> str:
        return "".join(line.split()[2] for line in list_runs(tmp_path, by).splitlines())

    assert (order(""), order("accuracy"), order("honest_distance")) == ("abcd", "bcad", "cabd")
    assert "honest distance 0.25" in list_runs(tmp_path, "honest_distance")
    assert list_runs(tmp_path, "honest distance") == list_runs(tmp_path, "honest_distance")
    with pytest.raises(SettingError, match=r"--sort acuracy.*'accuracy'"):
        list_runs(tmp_path, "acuracy")
    with pytest.raises(SettingError, match="--sort honest_cosine"):
        list_runs(tmp_path, "honest_cosine")


@pytest.mark.ci
def test_a_character_that_the_terminal_lacks_is_replaced(tmp_path: Path) -> None:
    begun(tmp_path / "a", {"state": "completed"})
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    process = subprocess.run(
        [sys.executable, "-m", "fedgen.server", "runs", str(tmp_path)], env=environment, capture_output=True
    )
    assert process.stdout.split()[:3] == [b"?", b"completed", b"a"], process.stderr.decode()
