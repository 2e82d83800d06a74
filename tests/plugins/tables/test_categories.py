"""A category is what a person reads, whichever program wrote it, in every file of a data set."""

import json
import unicodedata
from pathlib import Path

import numpy as np
import pytest
import torch
from data_files import load, write
from messages import missing
from PIL import Image

from fedgen.data.language.tokenised import Corpus
from fedgen.errors import SettingError
from fedgen.files.categories import reading

PAIRS = {
    "pandas' numbers": ("3", "3.0"),
    "Excel's truth": ("True", "TRUE"),
    "R's truth": ("true", "TRUE"),
    "accents": (unicodedata.normalize("NFC", "Zürich"), unicodedata.normalize("NFD", "Zürich")),
    "no-break spaces": ("St. Gallen", "St.\u00a0Gallen"),
    "two spaces": ("St. Gallen", "St.  Gallen"),
    "full-width forms": ("A12", "\uff21\uff11\uff12"),
    "no width": ("Bern", "Bern\u200b"),
    "apostrophes": ("L'Aquila", "L\u2019Aquila"),
    "large numbers": ("10000000000000000", "1e+16"),
}


@pytest.mark.parametrize("pair", PAIRS)
def test_test_rows_in_another_notation_are_the_same_data(pair: str, tmp_path: Path) -> None:
    """The same table, once written by one program, once by two."""
    ours, theirs = PAIRS[pair]
    write(
        tmp_path,
        "table.csv",
        ["place,age,sick", *(f"{(ours, 'Basel')[each % 2]},{each},{each % 2}" for each in range(8))],
    )
    for name, cell in (("one.csv", ours), ("two.csv", theirs)):
        write(tmp_path, name, ["place,age,sick", f"{cell},3,0", "Basel,4,1"])
    one, two = (load(tmp_path, "table", test=name, categorical=["place"]) for name in ("one.csv", "two.csv"))
    assert torch.equal(two.test_x, one.test_x)
    assert two.sha256 == one.sha256
    assert two.remarks == ()


@pytest.mark.parametrize(
    ("one", "other"), [("007", "7"), ("a", "A"), ("E11.1", "E11.10"), ("A-1", "A1"), ("1e5", "100000")]
)
def test_different_categories_stay_distinct(one: str, other: str) -> None:
    assert reading(one) != reading(other)


def test_a_category_of_test_rows_alone_is_named(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ["ward,age,sick", *(f"{'ab'[each % 2]},{each},{each % 2}" for each in range(10))])
    write(tmp_path, "test.csv", ["ward,age,sick", "a,3,0", *(f"heart,{age},1" for age in range(4, 9))])
    [remark] = load(tmp_path, "table", test="test.csv").remarks
    assert not missing(remark, "'ward' has 'heart'", "(5 of 6)")


def test_labels_and_owners_are_read_alike(tmp_path: Path) -> None:
    rows = ["Zürich,1,yes", "Zu\u0308rich,2,YES", "Bern,3,no", "Bern\u00a0,4,No"]
    write(tmp_path, "table.csv", ["client,age,sick", *rows * 3])
    data = load(tmp_path, "table")
    assert (len(data.clients), len(data.classes)) == (2, 2)
    write(tmp_path, "texts.csv", ["text,who", "a,3", "b,3.0", "c,4"])
    tokenizer = {"parameters": {"files": ["texts.csv:text"]}}
    assert Corpus(train="texts.csv", test="texts.csv", client="who", **tokenizer).load(tmp_path).clients == ("3", "4")


def test_labels_of_arrays_are_read_alike(tmp_path: Path) -> None:
    """Numbers in one part, names in the other."""
    x = np.zeros((4, 3), np.float32)
    for training, test in (([3, 4, 3, 4], ["4", "3", "4.0", "3.0"]), ([True, False] * 2, ["FALSE", "TRUE"] * 2)):
        given, asked = np.array(training), np.array(test)
        np.savez(tmp_path / "features.npz", x_train=x, y_train=given, x_test=x, y_test=asked, client_train=asked)
        data = load(tmp_path, "features")
        assert len(data.classes) == len(data.clients) == 2
        assert data.test_y.tolist() == [1 - each for each in data.y.tolist()]


def test_folders_and_users_are_read_alike(tmp_path: Path) -> None:
    """A Mac writes accents in two characters."""
    for part, form in (("train", "NFC"), ("test", "NFD")):
        for name in ("café", "bar"):
            folder = tmp_path / "images" / part / unicodedata.normalize(form, name)  # type: ignore[arg-type]
            folder.mkdir(parents=True)
            Image.new("L", (4, 4), 9).save(folder / "0.png")
        for each in ("NFC", "NFD"):
            user = unicodedata.normalize(each, "Zoé")  # type: ignore[arg-type]
            held = {"user_data": {user: {"x": [[0.5], [1.5]], "y": [0, 1.0]}}}
            write(tmp_path, f"leaf/{part}/{each}.json", json.dumps(held))
    assert load(tmp_path, "images").classes == ("bar", "café")
    data = load(tmp_path, "leaf")
    assert (data.clients, data.classes) == (("Zoé",), ("0", "1"))


def test_empty_cells_are_one_category_however_they_are_written(tmp_path: Path) -> None:
    write(
        tmp_path, "table.csv", ["city,age,sick", *(f"{('A', 'NA')[each % 2]},{each},{each % 2}" for each in range(8))]
    )
    write(tmp_path, "test.csv", ["city,age,sick", ",3,0", "nan,4,1", "A,3,0"])
    assert load(tmp_path, "table", test="test.csv", missing="category").test_x[:, :2].tolist() == [
        [0, 1],
        [0, 1],
        [1, 0],
    ]
    write(tmp_path, "table.csv", ["a b,c", *(f"{each},{each % 2}" for each in range(8))])
    write(tmp_path, "test.csv", ["a\u00a0b,c", "1,0"])
    assert load(tmp_path, "table", test="test.csv").test_x.tolist() == [[1]]
    with pytest.raises(SettingError, match="has no column 'b'"):
        load(tmp_path, "table", test="test.csv", label="b")
