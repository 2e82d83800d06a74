"""By their first readings, data sets are bit for bit what runs of earlier formats began with."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from stored_runs import FORMATS, STORED

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.federation.samples import load_dataset
from fedgen.settings.experiment import Experiment

CASES: dict[str, tuple[int, dict[str, Any]]] = {
    f"{commit}: {name}": (reading, case)
    for commit, reading in FORMATS.items()
    for name, case in json.loads((STORED / commit / "readings.json").read_text()).items()
}
"""Name -> reading, and what that commit says: the table data.dataset, data.standardise, and the hash of the samples.
There are pictures with palettes, transparent pixels and marks of a camera, numbers that float32 cuts, names that are
spelled in several ways, filled sequences, and labels with gaps."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files, where encoders may write."""
    copy = tmp_path_factory.mktemp("first") / "data"
    for commit in FORMATS:
        shutil.copytree(STORED / commit / "data", copy, dirs_exist_ok=True)
    registry.search_in([str(copy)])
    return copy


def sha256(folder: Path, dataset: dict[str, Any], standardise: bool) -> str:
    data = {"dataset": dataset, "standardise": standardise, "clients": 2}
    return load_dataset(Experiment(data=data, runtime={"data_dir": str(folder)})).dataset.sha256


@pytest.mark.parametrize("name", CASES)
def test_the_first_reading_reproduces_the_stored_data_hashes(name: str, folder: Path) -> None:
    reading, case = CASES[name]
    dataset, standardise, expected = case.values()
    assert sha256(folder, {**dataset, "reading": reading}, standardise) == expected
    if name != "c6ccffd: sequences":
        assert sha256(folder, dataset, standardise) != expected


def test_an_unknown_reading_is_an_error(folder: Path) -> None:
    for name in ("images", "own_samples:pictures"):
        with pytest.raises(SettingError, match=r"reading.* expected 1(, 2, 3, 4, 5, 6 or 7|, 2, 3 or 4| or 2)"):
            sha256(folder, {"name": name, "reading": 9}, standardise=False)
