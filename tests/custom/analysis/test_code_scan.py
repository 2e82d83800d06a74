"""The variables that custom code reads through the imports inside its functions."""

import sys
from types import ModuleType

import pytest

from fedgen.custom.analysis.code_scan import CodeScan


@pytest.mark.parametrize(
    ("package", "statement", "is_found"),
    [
        ("lab", "from .config import LR", True),
        ("lab.sub", "from lab.config import LR", True),
        ("lab.sub", "from ..config import LR", True),
        ("lab.sub", "from .. import config", True),
        ("lab.sub.inner", "from ...config import LR", True),
        ("lab.sub", "from .config import LR", False),
    ],
)
def test_a_relative_import_is_resolved_at_its_level(package, statement, is_found, monkeypatch):
    monkeypatch.setitem(sys.modules, "lab.config", ModuleType("lab.config"))
    namespace = {"__package__": package}
    exec(f"def fit():\n    {statement}", namespace)
    scan = CodeScan(["lab.config"])
    scan.scan_imports(namespace["fit"])
    assert ("lab.config" in scan.accessible_modules) == is_found
