"""The imported modules can be listed while another thread imports, as it does during a study."""

import gc
import sys
from contextlib import contextmanager
from importlib import import_module
from itertools import count
from types import ModuleType

from fedgen import registry
from fedgen.clients.project.imports import serve_modules
from fedgen.plugins.flower import private
from fedgen.plugins.flower.loading import importing
from fedgen.server.pools.project.sources import user_module_files


@contextmanager
def concurrent_imports():
    """Add a module in frequent garbage collections, which let other threads run even within `list(...)`."""
    numbers, threshold, module = count(), gc.get_threshold(), ModuleType("concurrent")

    def add_module(phase, info):
        sys.modules[f"concurrent_{next(numbers)}"] = module

    gc.collect()  # empties the free list of tuples, whose reuse would start no collection
    gc.set_threshold(50)
    gc.callbacks.append(add_module)
    try:
        yield
    finally:
        gc.callbacks.remove(add_module)
        gc.set_threshold(*threshold)
        for number in range(next(numbers)):
            del sys.modules[f"concurrent_{number}"]


def test_the_user_modules_are_listed(user_module):
    path = user_module("listed_module", "")
    import_module("listed_module")
    with concurrent_imports():
        assert dict(user_module_files())["listed_module"] == path


def test_a_snapshot_is_served():
    with concurrent_imports():
        assert serve_modules({}, {}, None) is False


def test_a_flower_app_is_imported_afresh(user_module, tmp_path, monkeypatch):
    user_module("fresh_app", "")
    monkeypatch.setattr(registry, "search_folders", lambda: (str(tmp_path),))
    private.install_hooks()
    modules = []
    for _ in range(2):
        with concurrent_imports(), importing("fresh_app:app", seed=0, afresh=True):
            modules.append(import_module("fresh_app"))
    assert modules[0] is not modules[1]
