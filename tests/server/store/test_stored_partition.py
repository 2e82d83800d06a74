"""Every run keeps whose the samples were, as the partition `file` reads it."""

import json
from gzip import decompress
from pathlib import Path
from typing import Any

import pytest
from paths import ROOT

from fedgen import Experiment, run
from fedgen.server.store.file_names import SHARDS

PATIENTS = ROOT / "examples" / "patients.csv"
TABLE = {"name": "table", "path": str(PATIENTS), "client": "hospital"}
CASES: dict[str, dict[str, Any]] = {
    "label skew": {"data": {"partition": {"name": "dirichlet", "alpha": 0.1}}},
    "samples held back": {"data": {"partition": "iid", "client_test": 0.3, "validation": 0.3}},
    "unused samples": {"data": {"partition": {"name": "few", "per_class": 2}, "validation": 0.5}},
    "turned samples": {"data": {"partition": "quantity", "feature_skew": "rotation"}},
    "liars": {"byzantine": {"attack": "label_flip", "clients": 2}},
    "gossip": {"federation": {"mode": "gossip", "rounds": 2, "cohort": 1.0}},
    "owners": {"data": {"dataset": TABLE, "partition": "natural", "clients": 6, "client_test": 0.2}},
    "a column of owners": {
        "data": {
            "dataset": {"name": "table", "path": str(PATIENTS)},
            "partition": {"name": "natural", "by": "hospital"},
            "clients": 6,
        }
    },
}


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_a_stored_partition_reproduces_its_run(case: str, tmp_path: Path) -> None:
    common: dict[str, Any] = {
        "data": {"clients": 8}, "model": {"name": "logistic"}, "training": {"steps": 2},
        "federation": {"rounds": 2, "cohort": 1.0}, "tracking": {"report": False},
    }  # fmt: skip
    given = CASES[case]
    first = Experiment(**{key: {**common.get(key, {}), **given.get(key, {})} for key in {*common, *given}})
    result = run(first, tmp_path / "first")
    kept = tmp_path / "first" / SHARDS
    again = first.replace(data={"partition": {"name": "file", "path": str(kept)}})
    assert run(again, tmp_path / "again").sha256 == result.sha256
    assert len(json.loads(decompress(kept.read_bytes()))) == first.data.clients
