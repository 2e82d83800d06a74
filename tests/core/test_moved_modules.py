"""Modules that documents of released states showed are found by their old names."""

import sys
import warnings
from importlib import import_module
from pkgutil import resolve_name

import pytest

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
