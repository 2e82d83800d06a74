"""Some hundred small tables become the samples, schemas, remarks and errors that they always became.

`PYTHONPATH=tests/helpers python tests/plugins/tables/inference/test_small_tables.py` rewrites them after a correction.
"""

import hashlib
import json
import os
import re
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
import torch
from paths import ROOT
from small_tables import SmallTable, small_tables

from fedgen import registry
from fedgen.basics.table_file_format import PLAIN
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError

STORED = {reading: ROOT / "tests" / "stored" / f"small-tables-{reading}.json" for reading in (2, 3)}
"""By how cells are read."""


def outcome(table: SmallTable, folder: Path, reading: int) -> str:
    """A hash of all that a data set holds, with its size; or the error."""
    table.write(folder)
    before = Path.cwd()
    os.chdir(folder)
    try:
        checked = registry.parameters(registry.find("dataset", "table")).model_validate(
            {"reading": reading, **table.settings}
        )
        dataset = registry.build("dataset", "table", checked.model_dump()).load(folder)
    except SettingError as error:
        text = re.sub("looked for .*?; ", "looked for it; ", str(error))  # in folders that other tests named, too
        return text.replace(str(folder.resolve()), "FOLDER").replace(str(folder), "FOLDER")
    finally:
        os.chdir(before)
    return f"{len(dataset.y)} + {len(dataset.test_y)} samples {digest(dataset)}"


def digest(dataset: Dataset) -> str:
    tensors = [dataset.x, dataset.y, dataset.test_x, dataset.test_y, dataset.client, *dataset.columns.values()]
    parts = [_described(tensor) for tensor in tensors]
    schema = dataset.schema and replace(dataset.schema, form=PLAIN).record()
    places = dataset.places and [dataset.places.numbers.tolist(), dataset.places.total]
    beside = [dataset.classes, dataset.clients, dataset.kind, [*dataset.columns], schema, places, dataset.remarks]
    return hashlib.sha256(json.dumps([parts, beside], default=str).encode()).hexdigest()[:12]


def _described(tensor: Any) -> Any:
    array = tensor.numpy() if isinstance(tensor, torch.Tensor) else np.array([] if tensor is None else tensor)
    return [str(array.dtype), [*array.shape], array.tolist()]


@pytest.fixture(scope="module")
def stored() -> dict[int, dict[str, str]]:
    return {reading: json.loads(path.read_text("utf-8")) for reading, path in STORED.items()}


@pytest.mark.parametrize("reading", STORED)
@pytest.mark.parametrize("table", [*small_tables()], ids=lambda table: table.name)
def test_a_small_table_is_read_as_it_was_recorded(
    table: SmallTable, reading: int, tmp_path: Path, stored: dict[int, dict[str, str]]
) -> None:
    assert outcome(table, tmp_path, reading) == stored[reading][table.name]


def write() -> None:
    for reading, path in STORED.items():
        outcomes = {}
        for table in small_tables():
            with TemporaryDirectory() as folder:
                outcomes[table.name] = outcome(table, Path(folder), reading)
        path.write_text(json.dumps(outcomes, indent=0, ensure_ascii=False) + "\n", "utf-8")


if __name__ == "__main__":
    sys.exit(write())
