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
    with pytest.raises(SettingError, match=r"1\.25\.0 is installed.*flwr 1\.41 to 1\.42.*pip install"):
        load("1.25.0")


def test_only_a_newer_version_gets_a_warning_and_only_one(load, caplog):
    for installed in ("1.41.0", "1.42.3", "1.100.0.dev1", "1.100.0.dev1"):
        load(installed)
    (message,) = caplog.messages
    assert message.startswith("warning: flwr 1.100.0.dev1 is installed")


def test_a_newer_version_without_a_needed_name_is_refused(load, monkeypatch):
    monkeypatch.delattr("flwr.common.constant.ErrorCode")
    with pytest.raises(SettingError, match=r"1\.43\.0 lacks a name.*ErrorCode.*pip install"):
        load("1.43.0")


def test_ci_installs_the_oldest_and_the_newest_version():
    for file, tested in (("constraints.txt", versions.OLDEST), ("Makefile", versions.NEWEST)):
        assert re.findall(r"flwr==(\d+)\.(\d+)", (ROOT / file).read_text()) == [tuple(map(str, tested))]
