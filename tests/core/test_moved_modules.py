"""Modules of released versions are found by their old paths, and keep these in hashes and stored settings."""

import pickle
import sys
import warnings
from importlib import import_module
from pkgutil import resolve_name

import pytest
from paths import ROOT

from fedgen import Experiment
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.moved_modules import CURRENT_PATHS
from fedgen.network.topology import ring_and_lattices
from fedgen.old_names import OLD, OldName


@pytest.mark.parametrize(("old", "new"), [(row.old, row.new) for row in OLD if row.kind == "module"])
def test_the_old_name_imports_the_current_module(old: str, new: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, old, raising=False)
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        found = import_module(old)
    assert found is import_module(new)
    assert f"{old} is now {new}" in [str(each.message) for each in warned]


@pytest.mark.parametrize("row", [row for row in OLD if row.kind == "function"], ids="{0.of}.{0.old}".format)
def test_the_old_name_gives_the_renamed_function(row: OldName) -> None:
    module = import_module(row.of)
    with pytest.warns(FutureWarning, match=f"{row.old} is now {row.new}"):
        assert getattr(module, row.old) is resolve_name(row.new if "." in row.new else f"{row.of}:{row.new}")
    assert not hasattr(module, "no_such_function")


def test_every_old_path_leads_to_one_module_and_hides_none():
    def source_of(module):
        path = ROOT.joinpath(*module.split("."))
        return next((file for file in (path.with_suffix(".py"), path / "__init__.py") if file.exists()), None)

    assert len(set(CURRENT_PATHS.values())) == len(CURRENT_PATHS)
    for old, current in CURRENT_PATHS.items():
        assert source_of(current), current
        assert not source_of(old) or current.startswith(f"{old}."), old
        package, _, name = old.rpartition(".")
        if package in CURRENT_PATHS and (in_moved_package := f"{CURRENT_PATHS[package]}.{name}") != current:
            assert not source_of(in_moved_package), old


@pytest.mark.parametrize("old", ["fedgen.topology.lattices", "fedgen.tables.draft", "fedgen.models.resnet"])
def test_a_moved_module_is_imported_from_its_old_package(old, monkeypatch):
    package, _, name = old.rpartition(".")
    monkeypatch.delitem(sys.modules, old, raising=False)
    monkeypatch.delattr(import_module(package), name, raising=False)
    imported = {}
    exec(f"from {package} import {name}", imported)
    assert imported[name] is import_module(CURRENT_PATHS[old])


@pytest.mark.parametrize(
    ("old", "name"),
    [("fedgen.topology.lattices", "Ring"), ("fedgen.models.resnet", "ResNet"), ("fedgen.tables.draft", "Draft")],
)
def test_a_pickle_with_an_old_path_loads_without_a_warning(old, name):
    assert pickle.loads(f"c{old}\n{name}\n.".encode()) is getattr(import_module(CURRENT_PATHS[old]), name)


def test_a_moved_class_keeps_the_hash_and_the_name_that_version_0_5_stored():
    assert fingerprint([ring_and_lattices, ring_and_lattices.Ring])[0][:16] == "153217ad49d4e4de"
    experiment = Experiment(federation={"mode": "gossip"}, gossip={"topology": ring_and_lattices.Ring})
    assert experiment.gossip.topology.name == "fedgen.topology.lattices:Ring"
