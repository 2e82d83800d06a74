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


@pytest.mark.release(
    unless=[
        "0-2",
        "1-2",
        "2-3",
        "3-2",
        "3-3",
        "4-2",
        "4-3",
        "5-2",
        "6-2",
        "7-2",
        "8-2",
        "9-2",
        "10-2",
        "11-2",
        "12-2",
        "13-2",
        "14-2",
        "15-2",
        "16-2",
        "17-2",
        "18-2",
        "19-2",
        "20-2",
        "21-2",
        "22-2",
        "23-2",
        "23-3",
        "24-2",
        "25-2",
        "26-2",
        "27-2",
        "28-2",
        "29-2",
        "30-2",
        "31-2",
        "32-2",
        "33-2",
        "34-2",
        "35-3",
        "36-2",
        "37-2",
        "38-3",
        "39-2",
        "40-3",
        "41-2",
        "42-2",
        "43-2",
        "44-2",
        "45-2",
        "46-2",
        "47-2",
        "48-2",
        "49-2",
        "50-3",
        "51-2",
        "52-2",
        "53-3",
        "54-2",
        "55-2",
        "56-2",
        "57-2",
        "58-2",
        "59-2",
        "59-3",
        "60-3",
        "61-2",
        "62-2",
        "63-2",
        "64-2",
        "65-2",
        "66-2",
        "67-2",
        "68-2",
        "69-2",
        "70-2",
        "71-2",
        "72-3",
        "73-2",
        "74-2",
        "75-2",
        "76-2",
        "77-2",
        "78-2",
        "79-2",
        "80-2",
        "80-3",
        "81-2",
        "82-2",
        "83-2",
        "84-2",
        "85-2",
        "86-2",
        "87-2",
        "88-2",
        "89-2",
        "89-3",
        "90-2",
        "91-2",
        "92-2",
        "92-3",
        "93-2",
        "94-2",
        "95-2",
        "96-2",
        "97-2",
        "98-2",
        "99-2",
        "100-2",
        "100-3",
        "101-2",
        "102-2",
        "103-2",
        "104-2",
        "105-2",
        "106-2",
        "107-2",
        "108-2",
        "109-2",
        "111-2",
        "112-2",
        "113-2",
        "114-2",
        "115-2",
        "116-2",
        "117-2",
        "118-2",
        "119-2",
        "120-2",
        "121-2",
        "122-2",
        "123-2",
        "124-2",
        "125-2",
        "126-2",
        "127-2",
        "128-2",
        "129-2",
        "130-2",
        "130-3",
        "131-2",
        "132-2",
        "133-2",
        "138-2",
        "139-2",
        "140-2",
        "140-3",
        "142-2",
        "150-2",
        "153-2",
        "154-3",
        "155-2",
        "162-2",
        "163-2",
        "163-3",
        "164-2",
        "165-2",
        "166-2",
        "172-2",
        "172-3",
        "176-2",
        "179-2",
        "182-2",
        "183-2",
        "184-2",
        "189-2",
        "195-2",
        "195-3",
        "197-2",
        "198-2",
        "200-2",
        "202-2",
        "203-2",
        "203-3",
        "206-2",
        "206-3",
        "209-2",
        "209-3",
        "210-2",
        "212-2",
        "218-2",
        "219-2",
        "219-3",
        "222-2",
        "222-3",
        "223-2",
        "223-3",
        "224-2",
        "226-2",
        "227-2",
        "227-3",
        "230-2",
        "232-2",
        "233-2",
        "233-3",
        "234-2",
        "234-3",
        "235-2",
        "238-2",
        "239-2",
        "242-2",
        "244-2",
        "250-2",
        "250-3",
        "253-2",
        "256-2",
        "256-3",
        "257-2",
        "260-2",
        "261-2",
        "261-3",
        "269-2",
        "272-2",
        "276-2",
        "280-2",
        "281-2",
        "287-2",
        "293-2",
        "293-3",
        "294-2",
        "294-3",
        "297-2",
        "297-3",
        "300-2",
        "303-2",
        "304-2",
        "304-3",
        "308-2",
        "308-3",
        "310-2",
        "313-2",
        "318-2",
        "318-3",
        "319-2",
        "319-3",
    ]
)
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
