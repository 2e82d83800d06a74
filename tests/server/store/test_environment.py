"""The commit that a run notes where fedgen runs from a checkout."""

import subprocess
from pathlib import Path

from paths import ROOT

from fedgen.custom.origin import HOME
from fedgen.server.run.resuming.run_record import checkout


def git(folder: Path, *words: str) -> str:
    identity = ["-c", "user.name=somebody", "-c", "user.email=somebody@example.org"]
    done = subprocess.run(["git", "-C", str(folder), *identity, *words], check=True, capture_output=True, text=True)
    return done.stdout.strip()


def test_checkout_returns_the_commit_and_the_dirty_flag(tmp_path: Path) -> None:
    assert checkout(tmp_path) is None
    git(tmp_path, "init")
    git(tmp_path, "commit", "--allow-empty", "-m", "First")
    commit = git(tmp_path, "rev-parse", "HEAD")
    assert checkout(tmp_path) == {"commit": commit, "dirty": False}
    (tmp_path / "new.py").touch()
    assert checkout(tmp_path) == {"commit": commit, "dirty": True}
    (tmp_path / "inside").mkdir()
    assert checkout(tmp_path / "inside") is None


def test_the_checkout_is_looked_up_in_the_repository_root() -> None:
    assert HOME.parent == ROOT
