"""A later run in a process does not repeat the analysis of unchanged code, but still notices every change."""

import ast
import dis
import os
import sys
from importlib import import_module, invalidate_caches, reload
from importlib.util import module_from_spec, spec_from_file_location
from unittest.mock import Mock

import pytest
from call_counts import count_calls

from fedgen import Experiment, SettingError, run
from fedgen.aggregation.mean import Mean
from fedgen.conformity import conforming
from fedgen.server.pools.project.sources import user_module_files
from fedgen.server.run.resuming import package_versions
from fedgen.server.run.resuming.code_changes import CurrentCode
from fedgen.settings.conflicts import find_conflicts

RULE = """
SCALE, OTHER = 2.0, 3.0

def rule(updates):
    return updates.mean(0) * SCALE

def replacement(updates):
    return updates.mean(0) * OTHER
"""


def tiny(seed=0, **tables):
    return Experiment(
        experiment={"seed": seed},
        data={"clients": 6},
        model={"hidden": [8]},
        training={"steps": 1, "engine": "stacked"},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
        **tables,
    )


@pytest.fixture
def rules(user_module, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    user_module("repeated_rules", RULE)
    return import_module("repeated_rules")


@pytest.fixture
def identity(rules, tmp_path):
    experiment = tiny(aggregation={"rule": "repeated_rules:rule"})
    return lambda: CurrentCode().identity(experiment, tmp_path / "runs" / "a")


def test_unchanged_code_is_neither_disassembled_nor_searched_again(identity, monkeypatch):
    first = identity()
    monkeypatch.setattr(dis, "get_instructions", disassemble := Mock(wraps=dis.get_instructions))
    monkeypatch.setattr(ast, "walk", search := Mock(wraps=ast.walk))
    assert identity().record() == first.record()
    assert disassemble.call_count == 0
    assert search.call_count <= 2  # for the strings of the function


def test_a_changed_value_is_noticed(identity, rules):
    first = identity().variables
    rules.SCALE = 4.0
    assert identity().variables["repeated_rules.SCALE"] != first["repeated_rules.SCALE"]


def test_code_that_is_replaced_in_place_is_noticed(identity, rules):
    """IPython's %autoreload keeps the function, and replaces its code."""
    first = identity().variables
    rules.rule.__code__ = rules.replacement.__code__
    assert identity().variables.keys() ^ first.keys() == {"repeated_rules.SCALE", "repeated_rules.OTHER"}


def test_an_edit_that_keeps_the_size_and_time_of_its_file_is_noticed(identity, rules, user_module):
    first, status = identity().definitions["repeated_rules"], os.stat(rules.__file__)
    path = user_module("repeated_rules", RULE.replace("* SCALE", "/ SCALE"))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert identity().definitions["repeated_rules"]["rule"] != first["rule"]


def test_a_method_that_is_replaced_is_checked_again():
    class Changing(Mean):
        pass

    conforming("rule", "changing", Changing())
    Changing.aggregate = lambda self, updates: None
    with pytest.raises(SettingError, match="'aggregate' that does not take"):
        conforming("rule", "changing", Changing())


def test_a_combination_follows_the_environment(monkeypatch):
    experiment = Experiment(runtime={"backend": "ray", "transport": "collective"})
    monkeypatch.setenv("RAY_USE_TLS", "0")
    assert not find_conflicts(experiment)
    monkeypatch.setenv("RAY_USE_TLS", "1")
    assert "RAY_USE_TLS" in "".join(find_conflicts(experiment))


def test_a_module_that_is_reloaded_from_a_clone_without_its_package_becomes_the_users(tmp_path, monkeypatch):
    """The modules of a namespace package can move in this way."""
    for home in ("site-packages", "clone"):
        (tmp_path / home / "spread").mkdir(parents=True)
        (tmp_path / home / "spread" / "nets.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    nets = import_module("spread.nets")
    for name in ("spread", "spread.nets"):  # so that both are removed after the test
        monkeypatch.setitem(sys.modules, name, sys.modules.pop(name))
    assert "spread.nets" not in dict(user_module_files())

    monkeypatch.syspath_prepend(tmp_path / "clone")
    reload(nets)
    assert dict(user_module_files())["spread.nets"] == tmp_path / "clone" / "spread" / "nets.py"


def test_a_library_that_is_reloaded_from_a_clone_becomes_the_users(tmp_path, monkeypatch):
    for home in ("site-packages", "clone"):
        (tmp_path / home / "cloned").mkdir(parents=True)
        for name in ("__init__.py", "nets.py"):
            (tmp_path / home / "cloned" / name).touch()
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    for name, file in (("cloned", "__init__.py"), ("cloned.nets", "nets.py")):
        spec = spec_from_file_location(name, tmp_path / "site-packages" / "cloned" / file)
        monkeypatch.setitem(sys.modules, name, module_from_spec(spec))
    assert "cloned.nets" not in dict(user_module_files())

    monkeypatch.syspath_prepend(tmp_path / "clone")
    reload(sys.modules["cloned"])
    reload(sys.modules["cloned.nets"])
    assert dict(user_module_files())["cloned.nets"] == tmp_path / "clone" / "cloned" / "nets.py"


def test_the_packages_are_listed_again_only_after_an_installation(tmp_path, monkeypatch):
    def install(package):
        (tmp_path / "site-packages" / f"{package}-1.0.dist-info").mkdir(parents=True)
        (tmp_path / "site-packages" / f"{package}-1.0.dist-info" / "METADATA").write_text("Version: 1.0\n")
        os.utime(tmp_path / "site-packages", ns=(0, len(package)))  # a coarse clock may not have advanced
        invalidate_caches()
        list_packages.return_value = {"installed_module": [package]}

    list_packages = Mock()
    monkeypatch.setattr("importlib.metadata.packages_distributions", list_packages)
    install("first")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    assert "first" in package_versions.package_versions(["installed_module"])
    monkeypatch.syspath_prepend(tmp_path)
    assert "first" in package_versions.package_versions(["installed_module"])
    assert list_packages.call_count == 1
    install("second")
    assert "second" in package_versions.package_versions(["installed_module"])


@pytest.mark.ci
def test_a_tiny_run_makes_few_calls(tmp_path):
    run(tiny(0), tmp_path / "first")
    _, calls = count_calls(lambda: run(tiny(1), tmp_path / "second"))
    assert calls < 135_000  # version 0.12 made 160,000
