"""Correct use is quiet: these are the warnings with which the example experiments begin."""

import gzip
import os
import shutil

import pytest
from paths import ROOT

from fedgen.server.cli import main

NEED_DOWNLOADS = ("fedsyn-cifar", "ggeur-pictures", "ggeur-text", "spsa-7b", "spsa-chat", "spsa-prompt", "spsa-text")
DATA_SETS = {
    "adult": ["adult/adult.csv.gz"],
    "diloco": ["banking77/train.csv"],
    "fedsyn-mnist": ["mnist/mnist.npz"],
    "fedsyn-usps": ["usps"],
    "ggeur-banking": ["banking77/minilm.npz"],
    "ggeur-mnist": ["mnist/mnist.npz"],
    "ggeur-office": ["office_caltech10/mobilenetv1_pw12.npz"],
    "spsa-gpt": ["banking77/train.csv", "sst2/sentence"],
    "spsa-gpt-start": ["banking77/train.csv", "sst2/sentence"],
    "study-methods": ["mnist/mnist.npz"],
    "study-personalised": ["usps"],
    "study-rules": ["mnist/mnist.npz"],
}
COSTLY = ("diloco", "ggeur-mnist", "spsa-gpt", "spsa-gpt-start")


def examples():
    for path in sorted([*ROOT.glob("examples/*.toml"), *ROOT.glob("examples/algorithms/*.toml")]):
        name = str(path.relative_to(ROOT / "examples").with_suffix(""))
        marks = [pytest.mark.needs(data=DATA_SETS[name])] if name in DATA_SETS else []
        if name in COSTLY:
            marks += [pytest.mark.release]
        if name not in NEED_DOWNLOADS and not name.endswith(".schema"):
            yield pytest.param(name, marks=marks)


@pytest.fixture
def own_data_dir(name, data_dir, tmp_path, monkeypatch):
    """Keep caches out of the data directory, and give Adult the form of its publisher's files."""
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path))
    for folder in {file.partition("/")[0] for file in DATA_SETS[name]}:
        shutil.copytree(data_dir.resolve() / folder, tmp_path / folder, copy_function=os.symlink)
        (tmp_path / folder).chmod(0o700)
    if name == "adult":
        rows = gzip.decompress((data_dir / "adult/adult.csv.gz").read_bytes()).splitlines(keepends=True)[1:]
        training = 2 * len(rows) // 3
        (tmp_path / "adult/adult.data").write_bytes(b"".join(rows[:training]))
        (tmp_path / "adult/adult.test").write_bytes(b"".join(rows[training:]))


WARNINGS = {
    "adult": ["rows break a rule"],
    "ggeur-banking": ["9 of 3,080 test samples also occur"],
    "ggeur-office": ["11 of 762 test samples also occur"],
    "ifca": ["set aggregation.f = 2"],
    "tables": ["training rows are few for epsilon = 10"],
}
"""Example -> a part of each of its warnings."""


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "adult",
        "byzantine",
        "fedsyn-mnist",
        "gossip",
        "ifca",
        "patients",
        "quickstart",
        "regression",
        "spsa",
        "study-methods",
        "tables",
    ]
)
@pytest.mark.parametrize("name", [*examples()])
def test_an_example_begins_with_the_listed_warnings(name, caplog, request):
    if name in DATA_SETS:
        request.getfixturevalue("own_data_dir")
    if name.startswith("flower"):
        pytest.importorskip("flwr")
    assert main(["run", str(ROOT / "examples" / f"{name}.toml"), "--check"]) == 0
    warnings = [record.getMessage() for record in caplog.records if record.name == "fedgen"]
    expected = WARNINGS.get(name, [])
    assert len(warnings) == len(expected), warnings
    assert all(part in warning for part, warning in zip(expected, warnings, strict=True))
