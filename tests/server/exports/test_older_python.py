"""The code in an export runs without fedgen, so it may meet a Python that fedgen itself refuses."""

import ast

import pytest
from paths import ROOT

from fedgen.server.exports.source_excerpt import FUTURE, excerpt

OLDEST = (3, 12)


def check(source):
    ast.parse(source, feature_version=OLDEST)
    assert FUTURE in source  # without which that Python evaluates annotations at once


@pytest.mark.parametrize("name", ["exports/standalone.py", "samples/standalone.py"])
def test_a_copied_file_has_no_newer_syntax(name):
    check((ROOT / "server" / name).read_text("utf-8"))


@pytest.mark.parametrize(
    "definition",
    [("fedgen.data.vision.new_images", "new_images", ("numpy",)), ("fedgen.plugins.tables.new_rows", "new_features")],
    ids=["images", "tables"],
)
def test_an_excerpt_has_no_newer_syntax(definition):
    for source in excerpt(*definition).values():
        check(source.decode())


def test_the_loader_for_mlflow_has_no_newer_syntax():
    ast.parse((ROOT / "server/exports/mlflow_loader.py").read_text("utf-8"), feature_version=OLDEST)
