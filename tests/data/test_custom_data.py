"""Data of a user's own without a class: tables, images, sequences, LEAF's files, data sets of other libraries."""

import gzip
import json
import shutil
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from data_files import load, write
from paths import ROOT
from PIL import Image

from fedgen import Experiment
from fedgen.contracts.targets import IGNORED
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.server.experiment_file import load_experiment
from fedgen.server.run.start import resume, run

EXAMPLES = ROOT / "examples"

ROWS = [
    "age,city,client,sick",
    *(f"{20 + each},{'AB'[each % 2]},{'xyz'[each % 3]},{'ny'[each // 6]}" for each in range(12)),
]


def test_a_table_has_numbers_categories_labels_and_owners(tmp_path: Path) -> None:
    """One sample of each class is for training; of the ten others, 0.25 x 12 = 3 are for testing."""
    write(tmp_path, "table.csv", ROWS)
    data = load(tmp_path, "table", test=0.25)
    assert (len(data.y), len(data.test_y)) == (9, 3)
    assert data.classes == ("n", "y")
    x, y = torch.cat([data.x, data.test_x]), torch.cat([data.y, data.test_y])
    place = x[:, 0].argsort()
    assert x[place].tolist() == [[20.0 + each, 1.0 - each % 2, each % 2] for each in range(12)]
    assert y[place].tolist() == [0] * 6 + [1] * 6
    assert data.clients == ("x", "y", "z")
    assert data.client is not None
    assert data.client.tolist() == ((data.x[:, 0] - 20) % 3).tolist()
    assert load(tmp_path, "table", test=0.25).sha256 == data.sha256


@pytest.mark.parametrize("form", ["semicolons", "tabs", "gzip", "Excel", "spaces", "Windows", "blank lines", "Parquet"])
def test_every_form_of_a_table_is_the_same_data(form: str, tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ROWS)
    text = "\n".join(ROWS) + "\n"
    name = "other.csv"
    if form == "Parquet":
        arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
        names, *rows = (row.split(",") for row in ROWS)
        columns = dict(zip(names, zip(*rows, strict=True), strict=True)) | {"age": range(20, 32)}
        name = "other.parquet"
        parquet.write_table(arrow.table({key: list(cells) for key, cells in columns.items()}), tmp_path / name)
    else:
        forms: Mapping[str, str | bytes] = {
            "semicolons": text.replace(",", ";"),
            "tabs": text.replace(",", "\t"),
            "gzip": gzip.compress(text.encode()),
            "Excel": b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode(),
            "spaces": text.replace(",", " , "),
            "Windows": text.replace("\n", "\r\n"),
            "blank lines": text.replace("\n", "\n\n"),
        }
        write(tmp_path, name, forms[form])
    assert load(tmp_path, "table", path=name).sha256 == load(tmp_path, "table").sha256


def test_test_rows_come_from_a_file_or_a_column(tmp_path: Path) -> None:
    """A second file may lack the owners, and have its columns in another order."""
    write(tmp_path, "table.csv", ROWS)
    write(tmp_path, "test.csv", ["sick,city,age", "y,A,99", "n,C,98"])
    data = load(tmp_path, "table", test="test.csv")
    assert len(data.y) == 12
    assert data.test_x.tolist() == [[99, 1, 0, 0], [98, 0, 0, 1]]
    assert data.test_y.tolist() == [1, 0]
    parts = [f"{row},{part}" for row, part in zip(ROWS, ["part", *4 * ["train", "train", "test"]], strict=True)]
    write(tmp_path, "parts.csv", parts)
    data = load(tmp_path, "table", path="parts.csv", test="part")
    assert data.x[:, 0].tolist() == [20, 21, 23, 24, 26, 27, 29, 30]
    assert data.x.shape[1] == 3, "the column that says which rows are for testing is no feature"


def test_cells_without_a_value_are_left_out_or_a_category(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [*ROWS, "40,?,x,n", "41,A,y,y"])
    assert len(load(tmp_path, "table", missing="drop").columns["city"]) + 3 == 13
    assert load(tmp_path, "table", missing="category").x.shape[1] == 4


def test_a_column_may_have_the_name_of_one_of_its_values(tmp_path: Path) -> None:
    """And columns may be numbered, as some programs do."""
    write(tmp_path, "table.csv", ["x,y", *(f"{each},{'ny'[each % 2]}" for each in range(10))])
    assert load(tmp_path, "table").classes == ("n", "y")
    write(tmp_path, "table.csv", ["0,1", *(f"{each},{each % 2}" for each in range(10))])
    assert load(tmp_path, "table").classes == ("0", "1")


@pytest.mark.ci
def test_numbers_are_predicted_and_a_file_may_lack_a_header(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", [f"{each},{each / 4}" for each in range(10)])
    data = load(tmp_path, "table", header=False, kind="numbers")
    assert (data.kind, data.classes) == ("numbers", ())
    assert torch.equal(data.y, data.x[:, 0] / 4)
    assert load(tmp_path, "table", header=False, kind="numbers", label="0").x.max() <= 9 / 4


def rows(*changed: tuple[int, str]) -> list[str]:
    """The table with some lines changed, which count from 1."""
    lines = [*ROWS]
    for line, text in changed:
        lines[line - 1] = text
    return lines


TABLES: dict[str, tuple[str | bytes | list[str], dict[str, Any], str]] = {
    "Excel's own": (b"PK\x03\x04\x14\x00", {}, "is a workbook or an archive; name a workbook .xlsx, or save it as CSV"),
    "half a gzip": (gzip.compress("\n".join(ROWS).encode())[:-20], {}, r"table\.csv cannot be read \(EOFError"),
    "empty": ("", {}, r"table\.csv has no rows; expected one per sample"),
    "header alone": (ROWS[:1], {}, "has no rows below its header"),
    "a cell too few": (rows((4, "22,A,z")), {}, r"line 4, has 3 columns, and 4 are expected"),
    "a cell too many": (rows((4, "22,A,z,n,n")), {}, r"line 4, has 5 columns"),
    "an open quotation mark": (rows((4, '22,"A,z,n')), {}, r"line 4, has 2 columns.*quotation mark"),
    "no label": (ROWS, {"label": "sik"}, r"data\.dataset\.label: table\.csv has no column 'sik'; did you mean 'sick'"),
    "no owner": (ROWS, {"client": "who"}, r"data\.dataset\.client: .* no column 'who'; choose from"),
    "one class": (["a,b", *(f"{each},yes" for each in range(9))], {"label": "b"}, "label 'yes' in every row"),
    "one column": (["sick", *"ynyn"], {}, "no column beside 'sick' that is a feature"),
    "no header": (ROWS[1:], {}, r"line 1, looks like the rows below it \(20, A, x, n\); .*header = false"),
    "numbers as header": ([f"{each},1.5,{each % 2}" for each in range(9)], {}, "line 1, looks like the rows below"),
    "columns of one name": (rows((1, "age,age,client,sick")), {}, "names two columns 'age'"),
    "an empty cell": (rows((5, ",A,x,n")), {}, r"line 5: column 'age' has no value \(''\), as 1 of 12 rows; fill them"),
    "NaN": (rows((5, "NaN,A,x,n")), {"missing": "category"}, r"line 5: column 'age' has no value \('NaN'\)"),
    "no label in a row": (rows((5, "23,A,x,")), {}, r"line 5: column 'sick' has no value"),
    "infinite": (rows((5, "inf,A,x,n")), {}, r"line 5: column 'age' has 'inf', and numbers elsewhere; correct it, or"),
    "text among numbers": (rows((9, "old,A,x,n")), {}, r"line 9: column 'age' has 'old', and numbers elsewhere"),
    "names": (
        ["name,age,sick", *(f"n{each},{each},{each % 2}" for each in range(50))],
        {},
        r"column 'name' has 50 different texts in 50 rows, too many .* ignore = \['name'\]",
    ),
    "fractions": (["a,b", *(f"{each},{each / 4}" for each in range(9))], {}, 'got 0.25; .* data.dataset.kind = "'),
    "every label once": (["a,b", *(f"{each},{7 * each}" for each in range(50))], {"label": "b"}, "50 different labels"),
    "an ignored label": (ROWS, {"label": "sick", "ignore": ["sick"]}, "'sick' has the labels, so it cannot be ignored"),
    "texts as numbers": (ROWS, {"kind": "numbers", "label": "sick"}, r"line 2: .* 'n'; expected a number"),
    "no test file": (ROWS, {"test": "tset.csv"}, r"test = 'tset\.csv' does not exist.* no column of that name"),
    "strange parts": (ROWS, {"test": "city"}, r"line 2: column 'city' says 'A'; expected train or test"),
    "hardly any test": (ROWS, {"test": 0.01}, r"test = 0\.01 of 12 samples in 2 classes are 0"),
}  # fmt: skip


@pytest.mark.parametrize("case", TABLES)
def test_tables_that_cannot_be_used_are_explained(case: str, tmp_path: Path) -> None:
    content, parameters, message = TABLES[case]
    write(tmp_path, "table.csv", content)
    with pytest.raises(SettingError, match=message):
        load(tmp_path, "table", **parameters)


def test_a_class_of_the_test_rows_alone_is_refused(tmp_path: Path) -> None:
    write(tmp_path, "table.csv", ROWS)
    write(tmp_path, "test.csv", ["age,city,sick", "30,A,y.", "30,A,n"])
    with pytest.raises(SettingError, match=r"column 'sick'.*test.*'y\.'"):
        load(tmp_path, "table", test="test.csv")
    write(tmp_path, "test.csv", ["age,sick", "30,y"])
    with pytest.raises(SettingError, match=r"test\.csv.*'city'.*table\.csv"):
        load(tmp_path, "table", test="test.csv")


def write_images(folder: Path, part: str = "", size: tuple[int, int] = (6, 5), mode: str = "L") -> None:
    """Five images each of cats, dark, and dogs, bright."""
    for place, name in enumerate(("cat", "dog")):
        (folder / part / name).mkdir(parents=True, exist_ok=True)
        for each in range(5):
            Image.new(mode, size, 200 * place + each if mode == "L" else (9, 0, 0)).save(
                folder / part / name / f"{each}.png"
            )


def test_images_are_folders_of_files(tmp_path: Path) -> None:
    write_images(tmp_path / "images")
    write(tmp_path, "images/.DS_Store", "")
    data = load(tmp_path, "images")
    assert (data.classes, data.input_shape) == (("cat", "dog"), (1, 5, 6))
    assert torch.equal(data.y, (data.x[:, 0, 0, 0] > 0.5).long())
    assert (len(data.y), torch.bincount(data.test_y).tolist()) == (8, [1, 1])
    write_images(tmp_path / "parts", "train")
    write_images(tmp_path / "parts", "test", mode="RGB")
    data = load(tmp_path, "images", path="parts", size=[4, 3])
    assert (len(data.y), len(data.test_y), data.input_shape) == (10, 10, (3, 4, 3))


@pytest.mark.parametrize("shape", [(12, 5, 6), (12, 1, 5, 6), (12, 5, 6, 1)])
def test_images_are_arrays_of_any_order(shape: tuple[int, ...], tmp_path: Path) -> None:
    images = np.arange(12, dtype=np.uint8).reshape(-1, *[1] * (len(shape) - 1)) * np.ones(shape, np.uint8)
    arrays = {"x_train": images, "y_train": np.arange(12) % 2 + 1, "x_test": images, "y_test": np.arange(12) % 2 + 1}
    np.savez(tmp_path / "mine.npz", **arrays, client_train=np.arange(12) % 4)
    data = load(tmp_path, "images", path="mine.npz")
    assert (data.input_shape, data.classes, len(data.clients)) == ((1, 5, 6), ("1", "2"), 4)
    assert data.x[11].max() == pytest.approx(11 / 255)


@pytest.mark.parametrize("name", ["features", "images", "sequences"])
def test_arrays_without_a_test_split_hold_out_a_fraction_for_testing(name: str, tmp_path: Path) -> None:
    x = np.ones((20, 5, 6) if name == "images" else (20, 5), int)
    np.savez(tmp_path / "mine.npz", x_train=x, y_train=np.arange(20) % 2, client_train=np.arange(20) % 4)
    data = load(tmp_path, name, path="mine.npz", test=0.3)
    assert (len(data.y), torch.bincount(data.test_y).tolist(), len(data.clients)) == (14, [3, 3], 4)


def test_targets_and_domains_stay_with_their_samples_in_a_split(tmp_path: Path) -> None:
    x = np.arange(20)
    np.savez(tmp_path / "mine.npz", x_train=x[:, None], y_train=x / 8, domain_train=x // 10, targets="numbers")
    data = load(tmp_path, "features", path="mine.npz")
    assert data.test_domain is not None
    assert torch.equal(data.test_y, data.test_x[:, 0] / 8)
    assert torch.equal(data.test_domain, data.test_x[:, 0].long() // 10)
    np.savez(tmp_path / "mine.npz", x_train=x.reshape(10, 2))
    assert load(tmp_path, "sequences", path="mine.npz").test_x.shape == (2, 2)


def spoilt(folder: Path, case: str) -> None:
    write_images(folder)
    match case:
        case "size":
            Image.new("L", (7, 5)).save(folder / "dog" / "0.png")
        case "no image":
            write(folder, "dog/notes.txt", "nice dogs")
        case "half":
            path = folder / "dog" / "0.png"
            path.write_bytes(path.read_bytes()[:40])
        case "deep":
            Image.new("F", (6, 5)).save(folder / "dog" / "0.tif")
        case "empty class":
            (folder / "eel").mkdir()
        case "no folders":
            for name in ("cat", "dog"):
                (folder / name).rename(folder / f".{name}")


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("size", r"dog/0\.png is 5 x 7, and .*cat/0\.png is 5 x 6; all need one size: .*size = \[32, 32\]"),
        ("no image", r"dog/notes\.txt cannot be read as an image .*repair or remove it"),
        ("half", r"dog/0\.png cannot be read as an image"),
        ("deep", r"dog/0\.tif cannot be read .*no known white; save eight or sixteen bits"),
        ("empty class", r"eel holds no images"),
        ("no folders", r"images holds no folders; expected one for each class.* go into one folder, .*/all$"),
    ],
)
def test_folders_that_are_no_images_are_explained(case: str, message: str, tmp_path: Path) -> None:
    spoilt(tmp_path / "images", case)
    with pytest.raises(SettingError, match=message):
        load(tmp_path, "images")


LABELS = {"y_train": np.arange(8) % 2, "y_test": np.arange(4) % 2}
FINE: dict[str, Any] = LABELS | {"x_train": np.zeros((8, 4), int), "x_test": np.zeros((4, 4), int)}
GREY = FINE | {"x_train": np.zeros((8, 4, 4)), "x_test": np.zeros((4, 4, 4))}
ARRAYS: dict[str, tuple[str, dict[str, Any], str]] = {
    "Python objects": ("features", {"y_train": np.array([*"abcdefg", None])}, r"Python objects are not read, .*astype"),
    "fractions": ("images", {"y_train": np.arange(8) / 2}, r"integers or names, got 0\.5"),
    "one-hot labels": ("images", {"y_train": np.eye(8)}, r"labels are \[8, 8\]; expected one per sample"),
    "flat images": ("images", {"x_train": np.zeros((8, 16))}, r"images are \[8, 16\]; expected \[s, h, w\]"),
    "deep images": ("images", {"x_train": np.full((8, 4, 4), 1000)}, r"range from 1000 to 1000; expected 0 to 255"),
    "texts": ("images", {"x_train": np.full((8, 4, 4), "a")}, "samples are of <U1; expected numbers"),
    "labels too few": ("images", {"y_train": np.arange(7) % 2}, "training has 8 samples and 7 labels"),
    "another class": ("images", {"y_test": np.full(4, 7)}, "test samples have the label '7', which no tr"),
    "texts as features": ("features", {"x_train": np.full((8, 4), "a")}, "x_train: samples are of <U1; exp"),
    "complex features": ("features", {"x_train": np.full((8, 4), 1j)}, "samples are of complex128"),
    "owners too few": ("features", {"client_train": np.arange(3)}, r"owners are \[3\] of int64; .* the 8 train"),
    "no samples": ("features", {"x_train": np.zeros((0, 4)), "y_train": np.zeros(0)}, "0 training and 4 test samples"),
    "complex labels": ("images", {"y_train": 1j * np.arange(8)}, "labels are of complex128; expected integers"),
    "NaN as label": ("sequences", {"y_train": np.full(8, np.nan)}, "integers or names, got nan"),
    "a huge token": ("sequences", {"x_train": np.full((8, 4), 10**9)}, r"tokens run from 0 to 1000000000; number them"),
    "a negative token": ("sequences", {"x_train": np.full((8, 4), -1)}, r"tokens run from -1 to 0"),
    "no tokens": ("sequences", {"x_train": np.zeros((8, 4))}, r"x_train is float64; expected integer token ids"),
    "one test array": ("features", {"x_test": None}, "has y_test but no x_test; add it, or leave y_test out"),
    "no test labels": ("images", {"y_test": None}, r"has x_test but no y_test; add it, or leave x_test out"),
    "unequal parts": ("sequences", {"x_test": None, "y_test": None, "y_train": np.arange(3)}, r"y_train \[3\]; exp"),
    "two lengths": ("sequences", {"x_test": np.zeros((4, 5), int)}, r"x_train \(8, 4\) and x_test \(4, 5\)"),
    "nameless tokens": ("sequences", {"x_train": np.full((8, 4), 2), "tokens": np.array(["a"])}, "1 tokens are named"),
}  # fmt: skip


@pytest.mark.parametrize("case", ARRAYS)
def test_arrays_that_cannot_be_used_are_explained(case: str, tmp_path: Path) -> None:
    name, changes, message = ARRAYS[case]
    arrays = {**(GREY if name == "images" else FINE), **changes}
    np.savez(tmp_path / "mine.npz", **{key: array for key, array in arrays.items() if array is not None})
    with pytest.raises(SettingError, match=message):
        load(tmp_path, name, path="mine.npz")


@pytest.mark.parametrize("name", ["features", "images", "sequences"])
def test_damaged_archives_are_explained(name: str, tmp_path: Path) -> None:
    np.savez(tmp_path / "mine.npz", x=np.zeros(3))
    with pytest.raises(SettingError, match=r"data\.dataset\.path: .*mine\.npz cannot be read .'no x_train "):
        load(tmp_path, name, path="mine.npz")
    write(tmp_path, "table.csv", "age,ill\n3,yes\n")
    with pytest.raises(SettingError, match=r"table\.csv.*another format.*\.npz"):
        load(tmp_path, name, path="table.csv")
    write(tmp_path, "mine.npz", (tmp_path / "mine.npz").read_bytes()[:50])
    with pytest.raises(SettingError, match=r"mine\.npz.*\.npz.*x_train"):
        load(tmp_path, name, path="mine.npz")


def test_sequences_predict_the_next_token_or_a_class(tmp_path: Path) -> None:
    x = np.array([[1, 2, 3, 0], [3, 1, 0, 0]])
    np.savez(tmp_path / "sequences.npz", x_train=x, x_test=x[:1])
    data = load(tmp_path, "sequences", padding=0)
    assert (data.kind, data.classes) == ("tokens", ("0", "1", "2", "3"))
    assert data.y.tolist() == [[2, 3, IGNORED, IGNORED], [1, IGNORED, IGNORED, IGNORED]]
    np.savez(tmp_path / "sequences.npz", x_train=x, x_test=x, y_train=np.array(["b", "a"]), y_test=np.array(["a", "b"]))
    data = load(tmp_path, "sequences")
    assert (data.kind, data.classes, data.x.dtype, data.y.tolist()) == ("classes", ("a", "b"), torch.int64, [1, 0])


def test_padding_is_masked_by_position(tmp_path: Path) -> None:
    """0 ends every text, and fills it up: the first one behind a text is a target, the others are not."""
    x = np.array([[1, 0, 2, 0, 0, 0], [1, 2, 2, 1, 2, 0], [1, 2, 0, 1, 1, 2]])
    np.savez(tmp_path / "sequences.npz", x_train=x, x_test=x)
    no = IGNORED
    wanted = [[0, 2, 0, no, no, no], [2, 2, 1, 2, 0, no], [2, 0, 1, 1, 2, no]]
    assert load(tmp_path, "sequences", padding=0).y.tolist() == wanted
    np.savez(tmp_path / "sequences.npz", x_train=x, x_test=x, length_train=[3, 6, 6], length_test=[5, 6, 6])
    data = load(tmp_path, "sequences")
    assert data.y.tolist() == [[0, 2, no, no, no, no], *wanted[1:]]
    assert data.test_y.tolist() == [[0, 2, 0, 0, no, no], *wanted[1:]]


def write_leaf(folder: Path, **users: tuple[list[Any], list[Any]]) -> None:
    """One file a user, in both parts."""
    for part in ("train", "test"):
        for user, (x, y) in users.items():
            held = {"users": [user], "num_samples": [len(y)], "user_data": {user: {"x": x, "y": y}}}
            write(folder, f"leaf/{part}/{user}.json", json.dumps(held))


def test_users_of_leaf_are_clients(tmp_path: Path) -> None:
    write_leaf(tmp_path, bo=([[0.5] * 784] * 2, [3, 61]), al=([[0.25] * 784] * 3, [61, 3, 3]), none=([], []))
    data = load(tmp_path, "leaf")
    assert (data.input_shape, data.classes, data.clients) == ((1, 28, 28), ("3", "61"), ("al", "bo"))
    assert data.client is not None
    assert torch.equal(data.client, (data.x[:, 0, 0, 0] == 0.5).long())
    assert data.y.tolist() == [1, 0, 0, 0, 1]


def test_texts_of_leaf_predict_the_next_character(tmp_path: Path) -> None:
    write_leaf(tmp_path, al=(["to be", "o be "], [" ", "o"]))
    data = load(tmp_path, "leaf")
    assert (data.kind, data.classes) == ("tokens", (" ", "b", "e", "o", "t"))
    assert ["".join(data.classes[token] for token in row) for row in data.x.tolist()] == ["to be", "o be "]
    assert data.y.tolist() == [[IGNORED] * 4 + [0], [IGNORED] * 4 + [3]]


LEAF: dict[str, tuple[str, str]] = {
    "no JSON": ("{", r"train/al\.json cannot be read as JSON"),
    "no users": ("[]", "has no table user_data; expected LEAF's form"),
    "no x": ('{"user_data": {"al": {"y": [1]}}}', "user 'al' has no lists x and y"),
    "another length": ('{"user_data": {"al": {"x": [[1], [2]], "y": [1]}}}', "user 'al' has 2 x and 1 y"),
    "several lengths": (
        '{"user_data": {"al": {"x": [[1], [2, 3]], "y": [1, 2]}}}',
        "'al' have several lengths",
    ),
    "another form": (
        '{"user_data": {"al": {"x": ["ab"], "y": ["c"]}}}',
        "user 'bo' differ in form from those of 'al'",
    ),
    "pictures' names": ('{"user_data": {"al": {"x": [["a", "b"]], "y": [1]}}}', "neither numbers nor one text each"),
    "nobody": ('{"user_data": {}}', r"train: no user has samples"),
}


@pytest.mark.parametrize("case", LEAF)
def test_invalid_leaf_files_are_explained(case: str, tmp_path: Path) -> None:
    content, message = LEAF[case]
    if case != "nobody":
        write_leaf(tmp_path, bo=([[0.5], [1.5]], [0, 1]))
    write(tmp_path, "leaf/train/al.json", content)
    with pytest.raises(SettingError, match=message):
        load(tmp_path, "leaf")


OTHERS = """
import torch
from torch.utils.data import Dataset, TensorDataset
from PIL import Image

X, Y = torch.arange(40.0).view(20, 2), torch.arange(20) % 2

class Split(Dataset):
    classes = ["even", "odd"]
    def __init__(self, root, train=True, scale=1.0):
        self.part, self.scale = range(15) if train else range(15, 20), scale
    def __len__(self):
        return len(self.part)
    def __getitem__(self, place):
        return self.scale * X[self.part[place]], int(Y[self.part[place]])

def whole():
    return TensorDataset(X, Y)

def pair(folder):
    assert folder.exists()
    return TensorDataset(X[:15], X[:15, 0]), TensorDataset(X[15:], X[15:, 0])

def records():
    rows = [{"image": Image.new("L", (4, 3), 9), "label": "ab"[each % 2], "client": each // 5} for each in range(20)]
    return {"train": rows[:15], "test": rows[15:]}

def texts():
    return {"train": [{"text": "hello", "label": 1}] * 4, "test": [{"text": "you", "label": 0}] * 4}

class Endless(Dataset):
    def __getitem__(self, place):
        return torch.ones(2), place % 3

def endless():
    return Endless()

def nothing():
    return 7
"""


@pytest.fixture
def others(user_module: Callable[[str, str], Path]) -> None:
    user_module("others", OTHERS)


@pytest.mark.ci
def test_data_sets_of_other_libraries_are_named_by_import_path(others: None, tmp_path: Path) -> None:
    data = load(tmp_path, "others:Split", scale=2.0)
    assert (len(data.y), len(data.test_y), data.classes) == (15, 5, ("even", "odd"))
    assert data.x[14].tolist() == [56, 58]
    assert len(load(tmp_path, "others:whole").test_y) == 4
    assert load(tmp_path, "others:pair").kind == "numbers"
    data = load(tmp_path, "others:records")
    assert (data.input_shape, data.classes, data.clients) == ((1, 3, 4), ("a", "b"), ("0", "1", "2"))
    with pytest.raises(SettingError, match=r"not numbers or images .'hello'.*data sets text"):
        load(tmp_path, "others:texts")
    with pytest.raises(SettingError, match="'nothing' gives int; expected samples"):
        load(tmp_path, "others:nothing")
    with pytest.raises(SettingError, match="'endless': Endless has no __len__"):
        load(tmp_path, "others:endless")


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    """The example and its table, in a folder of their own."""
    for name in ("patients.toml", "patients.csv"):
        shutil.copy(EXAMPLES / name, tmp_path)
    return tmp_path / "patients.toml"


def begun(patients: Path, **data: object) -> Path:
    """The run folder of the example, which was to have three rounds."""
    changes = {"federation.rounds": 3, "runtime.backend": "serial", "tracking.report": False, **data}
    experiment = load_experiment(patients, changes)
    result = run(experiment, patients.parent / "run", search_path=[str(patients.parent)])
    assert result.state == "completed"
    return result.folder


@pytest.mark.ci
def test_the_example_of_a_table_learns_and_refuses_changed_rows(patients: Path) -> None:
    """Its files are beside the experiment, wherever the run is resumed."""
    folder = begun(patients)
    assert json.loads((folder / "partition.json").read_text())["samples"][0] > 30
    assert resume(folder, rounds=20).metrics["accuracy"] > 0.8
    table = patients.with_suffix(".csv")
    table.write_text(table.read_text().replace("Basel,66", "Basel,67"))
    with pytest.raises(SettingError, match=r"data\.dataset 'patients'.*changed"):
        resume(folder, rounds=21)


@pytest.mark.ci
def test_a_changed_file_of_lists_is_refused(patients: Path) -> None:
    lists = patients.with_name("split.json")
    lists.write_text(json.dumps([[*range(80)], [*range(80, 160)]]))
    folder = begun(patients, **{"data.partition": {"name": "file", "path": "split.json"}, "data.clients": 2})
    lists.write_text(json.dumps([[*range(70)], [*range(70, 160)]]))
    with pytest.raises(SettingError, match=r"split\.json: changed since this run began"):
        resume(folder, rounds=4)


@pytest.mark.ci
@pytest.mark.skipif(find_spec("datasets") is None, reason="pip install datasets runs this test")
@pytest.mark.filterwarnings("ignore")  # of the other library
def test_hugging_faces_data_sets_give_their_names(tmp_path: Path, user_module: Callable[[str, str], Path]) -> None:
    user_module(
        "hugging",
        "import pyarrow\n"
        "from datasets import ClassLabel, Dataset, Features, Value\n"
        "def faces():\n"
        "    label = ClassLabel(names=['no', 'yes'])\n"
        "    kinds = Features({'a': Value('float32'), 'b': Value('float32'), 'label': label})\n"
        "    rows = {'a': [1.0, 2.0] * 9, 'b': [3.0] * 18, 'label': [0, 1] * 9}\n"
        "    return Dataset(pyarrow.table(rows, schema=kinds.arrow_schema), fingerprint='faces')\n",
    )
    data = load(tmp_path, "hugging:faces")
    assert (data.classes, data.input_shape) == (("no", "yes"), (2,))


def test_a_file_given_as_data_set_is_refused_and_its_reader_is_suggested() -> None:
    with pytest.raises(SettingError, match=r'write \{ name = "table", path = "own/visits\.csv" \}'):
        Experiment(data={"dataset": "own/visits.csv"})
    with pytest.raises(SettingError, match=r"gives ndarray; expected samples \(x, y\).*compute_loss") as refused:
        Federation(Experiment(data={"dataset": np.zeros((100, 9))}))
    assert "\n" not in str(refused.value)


@pytest.mark.ci
def test_run_takes_the_file_of_an_experiment_too(patients: Path) -> None:
    """With the data beside it, as the command does."""
    text = patients.read_text() + "\n[tracking]\nreport = false\n"
    patients.write_text(text)
    result = run(patients, patients.parent / "run")
    assert result.state == "completed"
    assert (result.folder / "experiment.toml").read_text() == text
