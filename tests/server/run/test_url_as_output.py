"""A URL as an output is refused, instead of becoming a local folder."""

from pathlib import Path

import pytest

import fedgen
from fedgen.files.local_path import local_path
from fedgen.server.cli import main


@pytest.mark.parametrize("out", ["s3://bucket/run", Path("gs://bucket/run"), "abfss://a@b/run", "file:///tmp/run"])
@pytest.mark.parametrize("function", ["run", "sweep", "stress", "export", "audit"])
def test_functions_refuse_a_url(function, out, tiny, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = "run" if function in ("export", "audit") else tiny(data={"clients": 20})
    with pytest.raises(fedgen.SettingError, match=r"is a URL.*mounted volume"):
        getattr(fedgen, function)(first, out=out)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["run", "sweep", "stress", "compare", "export", "replay", "topology", "describe"])
def test_commands_refuse_a_url(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main([command, "input", "--out", "s3://bucket/out"]) == 2
    assert "s3://bucket/out is a URL" in capsys.readouterr().err


def test_paths_with_a_colon_and_existing_folders_are_accepted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("s3:").mkdir()
    for name in ("runs/12:30/a", "lr:0.1", "C:/runs", "s3:/bucket/run"):
        assert local_path(name) == Path(name)
