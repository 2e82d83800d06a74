"""Correct use is quiet: these are the warnings with which the example experiments begin."""

import pytest
from paths import ROOT

from fedgen.server.cli import main

NEED_DOWNLOADS = ("adult", "diloco", "fedsyn-cifar", "ggeur-", "spsa-")
DATA_SETS = {
    "fedsyn-mnist": "mnist/mnist.npz",
    "study-methods": "mnist/mnist.npz",
    "study-personalised": "usps",
    "study-rules": "mnist/mnist.npz",
}
EXAMPLES = [
    pytest.param(name, marks=[pytest.mark.data(DATA_SETS[name])] if name in DATA_SETS else [])
    for name in sorted(path.stem for path in ROOT.glob("examples/*.toml"))
    if not name.startswith(NEED_DOWNLOADS) and not name.endswith(".schema")
]

WARNINGS = {"ifca": ["set aggregation.f = 2"], "tables": ["training rows are few for epsilon = 10"]}
"""Example -> a part of each of its warnings."""


@pytest.mark.extra
@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_begins_with_the_listed_warnings(name, caplog, request):
    if name in DATA_SETS:
        request.getfixturevalue("data_dir")
    if name.startswith("flower"):
        pytest.importorskip("flwr")
    assert main(["run", str(ROOT / "examples" / f"{name}.toml"), "--check"]) == 0
    warnings = [record.getMessage() for record in caplog.records if record.name == "fedgen"]
    expected = WARNINGS.get(name, [])
    assert len(warnings) == len(expected), warnings
    assert all(part in warning for part, warning in zip(expected, warnings, strict=True))
