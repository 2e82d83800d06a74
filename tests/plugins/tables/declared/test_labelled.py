"""One column has one meaning for all participants, whatever their own files lack or write otherwise."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from messages import missing
from paths import ROOT

from fedgen.contracts.dataset import Dataset
from fedgen.data.own_images import OwnImages
from fedgen.data.preparation import Preparation, read_labelled
from fedgen.errors import SettingError
from fedgen.plugins.tables.table_source import OwnTable

PATIENTS = ROOT / "examples" / "patients.csv"
HEAD, *ROWS = PATIENTS.read_text().splitlines()


@pytest.fixture(scope="module")
def server() -> Dataset:
    return OwnTable(path=str(PATIENTS)).load(PATIENTS.parent).standardised()


def read(server: Dataset, path: Path) -> Dataset:
    preparation = Preparation.read(Preparation.of(server).record(), "the schema")
    return read_labelled(preparation, path, path.parent, server.schema)


def write(path: Path, lines: list[str]) -> Path:
    path.write_text("\n".join(lines) + "\n")
    return path


def test_the_same_file_has_the_same_samples(server: Dataset, tmp_path: Path) -> None:
    found = read(server, write(tmp_path / "own.csv", [HEAD, *ROWS]))
    both = torch.cat([server.x, server.test_x])
    assert sorted(map(tuple, found.x.tolist())) == sorted(map(tuple, both.tolist()))
    assert found.classes == server.classes


def test_a_file_without_a_category_or_class_has_the_columns_of_all(server: Dataset, tmp_path: Path) -> None:
    label = HEAD.split(",").index(server.intake.target)  # type: ignore[union-attr]
    kind = server.classes[1]
    some = [row for row in ROWS if row.split(",")[label] == kind][:5]
    found = read(server, write(tmp_path / "own.csv", [HEAD, *some]))
    assert found.x.shape == (5, server.x.shape[1])
    assert found.y.tolist() == [1] * 5


def test_columns_may_be_in_another_order(server: Dataset, tmp_path: Path) -> None:
    turned = [",".join(reversed(row.split(","))) for row in [HEAD, *ROWS[:9]]]
    first = read(server, write(tmp_path / "own.csv", [HEAD, *ROWS[:9]]))
    assert torch.equal(read(server, write(tmp_path / "turned.csv", turned)).x, first.x)


def test_every_undeclared_label_is_named_with_its_line(server: Dataset, tmp_path: Path) -> None:
    label = HEAD.split(",").index(server.intake.target)  # type: ignore[union-attr]
    rows = [row.split(",") for row in ROWS[:5]]
    rows[1][label] = rows[4][label] = "perhaps"
    rows[3][label] = ""
    path = write(tmp_path / "own.csv", [HEAD, *map(",".join, rows)])
    with pytest.raises(SettingError) as caught:
        read(server, path)
    first, second = str(caught.value).splitlines()
    assert f"{path}, line 3 and 1 more: column" in first
    assert not missing(first, "'perhaps'", "none of the classes")
    assert f"{path}, line 5: column" in second


def test_every_cell_that_does_not_fit_is_named_at_once(tmp_path: Path) -> None:
    rows = [f"{20 + each},{'AB'[each % 2]},{'ny'[each % 2]}" for each in range(30)]
    path = write(tmp_path / "all.csv", ["age,ward,sick", *rows])
    server = OwnTable(path=str(path)).load(tmp_path)
    wrong = {3: "21,X,n", 4: "old,A,y", 5: "22,Y,n", 6: "23,X,y", 7: "24,,n", 8: ",B,n", 9: "25,A,perhaps"}
    lines = ["age,ward,sick", *(wrong.get(line, row) for line, row in enumerate(rows, 2))]
    with pytest.raises(SettingError) as caught:
        read(server, write(tmp_path / "own.csv", lines))
    assert [line.partition(";")[0].replace(f"{tmp_path}/", "") for line in str(caught.value).splitlines()] == [
        "own.csv, line 4: column 'age' has 'old'",
        "own.csv, line 8: column 'age' has no value ('')",
        "own.csv, line 3 and 1 more: column 'ward' has 'X'",
        "own.csv, line 5: column 'ward' has 'Y'",
        "own.csv, line 7: column 'ward' has no value ('')",
        "own.csv, line 9: column 'sick' has 'perhaps', none of the classes that were agreed on (choose from n, y)",
    ]


def test_a_file_without_labels_is_refused(server: Dataset, tmp_path: Path) -> None:
    label = HEAD.split(",").index(server.intake.target)  # type: ignore[union-attr]
    cut = [",".join(cell for place, cell in enumerate(row.split(",")) if place != label) for row in [HEAD, *ROWS[:4]]]
    with pytest.raises(SettingError, match=r"column 'diabetes'.*predicted"):
        read(server, write(tmp_path / "own.csv", cut))


def test_numbers_are_predicted_in_their_own_unit(tmp_path: Path) -> None:
    rows = [f"{place},{place * 1.5}" for place in range(30)]
    path = write(tmp_path / "all.csv", ["x,price", *rows])
    server = OwnTable(path=str(path), kind="numbers").load(tmp_path)
    assert read(server, write(tmp_path / "own.csv", ["price,x", "4.5,3"])).y.tolist() == [4.5]
    with pytest.raises(SettingError, match=r"line 2.*'price'.*'dear'.*number"):
        read(server, write(tmp_path / "own.csv", ["price,x", "dear,3"]))


@pytest.mark.parametrize("names", [["cat", "dog"], [3, 7]])
def test_images_in_folders_have_the_classes_of_the_server(names: Any, tmp_path: Path) -> None:
    from PIL import Image

    random = np.random.default_rng(0)
    for home in ("server", "site"):
        for name in names if home == "server" else names[1:]:
            folder = tmp_path / home / str(name)
            folder.mkdir(parents=True)
            for number in range(6):
                Image.fromarray(random.integers(0, 255, (8, 8), np.uint8)).save(folder / f"{number}.png")
    server = OwnImages(path=str(tmp_path / "server")).load(tmp_path)
    found = read(server, tmp_path / "site")
    assert found.y.tolist() == [1] * 6
    assert found.classes == server.classes


def test_an_undeclared_category_cannot_be_skipped(server: Dataset, tmp_path: Path) -> None:
    place = HEAD.split(",").index("ward") if "ward" in HEAD else None
    if place is None:
        pytest.skip("the example has no categories")
    rows = [row.split(",") for row in ROWS[:3]]
    rows[2][place] = "moon"
    with pytest.raises(SettingError, match=r"'moon'.*or have the server's schema take it"):
        read(server, write(tmp_path / "own.csv", [HEAD, *map(",".join, rows)]))
