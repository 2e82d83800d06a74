"""Apps and sites with versions of flwr that fedgen is not tested with."""

import re
import runpy
from importlib.util import find_spec

import pytest
from paths import ROOT

from fedgen import SettingError
from fedgen.plugins.flower import versions


@pytest.fixture(params=["fedgen.plugins.flower.private", "fedgen.plugins.sites.superlink.envelope"])
def load(request, monkeypatch):
    """Return a function that executes a module of apps or of sites as if that version of flwr were installed."""

    def load(installed):
        monkeypatch.setattr(versions, "version", lambda name: installed)
        runpy.run_path(find_spec(request.param).origin)

    monkeypatch.setattr(versions, "_warned", set())
    return load


def test_an_older_version_is_refused(load):
    with pytest.raises(SettingError, match=r"1\.25\.0 is installed.*flwr 1\.47.*pip install"):
        load("1.25.0")


def test_only_a_newer_version_gets_a_warning_and_only_one(load, caplog):
    for installed in ("1.47.0", "1.47.3", "1.100.0.dev1", "1.100.0.dev1"):
        load(installed)
    (message,) = caplog.messages
    assert message.startswith("warning: flwr 1.100.0.dev1 is installed")


def test_a_newer_version_without_a_needed_name_is_refused(load, monkeypatch):
    monkeypatch.delattr("flwr.app.Message")
    with pytest.raises(SettingError, match=r"1\.48\.0 lacks a name.*Message.*pip install"):
        load("1.48.0")


def test_the_tested_version_is_installed_and_required():
    for file, pattern in (("constraints.txt", r"flwr==(\d+)\.(\d+)"), ("pyproject.toml", r"flwr>=(\d+)\.(\d+)")):
        assert re.findall(pattern, (ROOT / file).read_text()) == [tuple(map(str, versions.TESTED))]
