"""The folder of a private Ray follows the user's variables, unless Ray's sockets would not fit."""

from pathlib import Path
from tempfile import TemporaryDirectory

from fedgen.server.store.run_folder import LONGEST_TEMP, ray_parent


def test_the_first_short_enough_variable_decides(monkeypatch):
    with TemporaryDirectory(dir="/tmp", prefix="") as short:
        monkeypatch.setenv("TMPDIR", short)
        monkeypatch.setenv("RAY_TMPDIR", f"{short}/ray")
        assert ray_parent() == Path(short, "ray")
        assert ray_parent().is_dir()
        monkeypatch.setenv("RAY_TMPDIR", f"{short}/{'x' * LONGEST_TEMP}")
        assert ray_parent() == Path(short)
        monkeypatch.setenv("TMPDIR", f"{short}/{'x' * LONGEST_TEMP}")
        assert ray_parent() == Path("/tmp")
