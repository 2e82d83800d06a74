"""Published data sets from the publishers' own files, of which the tests write small ones, and from OpenML."""

import bz2
import gzip
import tarfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from paths import ROOT

from fedgen.contracts.dataset import Dataset
from fedgen.data.builtin.cifar10 import BATCHES, Cifar10
from fedgen.data.builtin.download import PublishedImages
from fedgen.data.builtin.fashion_mnist import FashionMnist
from fedgen.data.builtin.mnist import Mnist
from fedgen.data.builtin.usps import Usps
from fedgen.errors import SettingError
from fedgen.plugins.tables import adult
from fedgen.plugins.tables.adult import Adult

Pixels = np.ndarray[Any, Any]
LABELS = np.arange(20, dtype=np.uint8) % 10


def pixels(*shape: int, top: int = 256) -> Pixels:
    return np.random.default_rng(0).integers(0, top, (20, *shape))


def write_ours(source: type[PublishedImages], folder: Path, x: Pixels) -> None:
    path = folder / source.folder / f"{source.folder}.npz"
    path.parent.mkdir(parents=True)
    np.savez(path, x_train=x[:15], y_train=LABELS[:15], x_test=x[15:], y_test=LABELS[15:])


def write_idx(folder: Path, x: Pixels) -> None:
    """Two bytes 0, the type, the number of dimensions, and each of them as four bytes, highest first."""
    for name, part in (("train", slice(15)), ("t10k", slice(15, 20))):
        for what, array in (("images-idx3", x[part]), ("labels-idx1", LABELS[part])):
            head = bytes([0, 0, 8, array.ndim]) + b"".join(size.to_bytes(4, "big") for size in array.shape)
            (folder / f"{name}-{what}-ubyte.gz").write_bytes(gzip.compress(head + array.astype(np.uint8).tobytes()))


def write_batches(folder: Path, x: Pixels) -> None:
    rows = np.concatenate([LABELS[:, None], x.reshape(20, -1).astype(np.uint8)], axis=1)
    for name, part in zip(BATCHES, np.split(rows, [3, 6, 9, 12, 15]), strict=True):
        (folder / name).write_bytes(part.tobytes())


def write_archive(folder: Path, x: Pixels) -> None:
    write_batches(folder, x)
    with tarfile.open(folder / "cifar-10-binary.tar.gz", "w:gz") as archive:
        for name in BATCHES:
            archive.add(folder / name, f"cifar-10-batches-bin/{name}")
            (folder / name).unlink()


def write_libsvm(folder: Path, x: Pixels) -> None:
    """Classes from 1 on; a pixel of 0 is left out."""
    values = x.reshape(20, -1) / 1000 - 1
    lines = [
        " ".join([str(label + 1), *(f"{place}:{value:.6f}" for place, value in enumerate(row, 1) if value)])
        for label, row in zip(LABELS, values, strict=True)
    ]
    for name, part in (("usps.bz2", lines[:15]), ("usps.t.bz2", lines[15:])):
        (folder / name).write_bytes(bz2.compress("\n".join(part).encode()))


def write_zip(folder: Path, x: Pixels) -> None:
    lines = [
        f"{label}.0000 {' '.join(f'{value / 1000 - 1:.4f}' for value in row)} "
        for label, row in zip(LABELS, x.reshape(20, -1), strict=True)
    ]
    for name, part in (("zip.train.gz", lines[:15]), ("zip.test.gz", lines[15:])):
        (folder / name).write_bytes(gzip.compress("\n".join(part).encode()))


FORMS: dict[str, tuple[type[PublishedImages], Callable[[Path, Pixels], None], Pixels]] = {
    "mnist": (Mnist, write_idx, pixels(28, 28)),
    "fashion_mnist": (FashionMnist, write_idx, pixels(28, 28)),
    "cifar10": (Cifar10, write_batches, pixels(3, 32, 32)),
    "cifar10 archive": (Cifar10, write_archive, pixels(3, 32, 32)),
    "usps": (Usps, write_libsvm, pixels(16, 16, top=2001)),
    "usps zip": (Usps, write_zip, pixels(16, 16, top=2001)),
}


@pytest.mark.parametrize("form", FORMS)
def test_publishers_files_give_the_same_data_as_the_npz_file(form: str, tmp_path: Path) -> None:
    source, write, x = FORMS[form]
    write_ours(source, tmp_path / "ours", x)
    lying = tmp_path / "theirs" / source.folder / "raw"
    lying.mkdir(parents=True)
    write(lying, x)
    theirs = source().load(tmp_path / "theirs")
    assert theirs.sha256 == source().load(tmp_path / "ours").sha256
    assert (len(theirs.y), len(theirs.test_y), len(theirs.classes)) == (15, 5, 10)
    assert theirs.x.max() == pytest.approx(1, abs=0.01)
    damaged = sorted(lying.iterdir())[0]
    damaged.write_bytes(damaged.read_bytes()[:-50])
    with pytest.raises(SettingError, match=rf"runtime\.data_dir: .* cannot be read as {source.title} "):
        source().load(tmp_path / "theirs")


def test_openml_gives_the_same_data_in_either_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Test samples come first here; of each class there are one or two training samples."""
    x = pixels(16, 16, top=2001)
    write_ours(Usps, tmp_path / "ours", x)
    monkeypatch.setattr(Usps, "counts", tuple(np.bincount(LABELS[:15]).tolist()))
    order = [*range(15, 20), *range(15)]
    answer = x.reshape(20, -1)[order] / 1000 - 1, (LABELS[order] + 1).astype(str).astype(object)
    monkeypatch.setattr("sklearn.datasets.fetch_openml", lambda *_, **__: answer)
    assert Usps().load(tmp_path / "fetched").sha256 == Usps().load(tmp_path / "ours").sha256
    assert (tmp_path / "fetched/usps/usps.npz").exists()
    monkeypatch.setattr(Usps, "counts", (9, 0, 0, 0, 0, 0, 0, 0, 0, 6))
    with pytest.raises(SettingError, match="published training samples"):
        Usps().load(tmp_path / "again")


PEOPLE = [
    "39, State-gov, 77516, Bachelors, 13, Never-married, Sales, Not-in-family, White, Male, 2174, 0, 40, Cuba, <=50K",
    "50, ?, 83311, HS-grad, 9, Divorced, ?, Husband, Black, Female, 0, 0, 13, ?, >50K",
    "38, Private, 215646, HS-grad, 9, Divorced, Sales, Husband, White, Male, 0, 0, 40, Cuba, <=50K",
]


def test_adult_is_read_from_the_publishers_files_and_from_openml(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "theirs" / "adult"
    folder.mkdir(parents=True)
    (folder / "adult.data").write_text("\n".join(PEOPLE) + "\n\n")
    (folder / "adult.test").write_text("|1x3 Cross validator\n" + 2 * f"{PEOPLE[1]}.\n")
    theirs: Dataset = Adult().load(tmp_path / "theirs")
    assert (theirs.classes, theirs.y.tolist(), theirs.test_y.tolist()) == (("<=50K", ">50K"), [0, 0, 1], [1, 1])
    assert theirs.columns["native-country"].tolist() == ["Cuba", "Cuba", "?"]

    cells = [line.split(", ") for line in [*2 * PEOPLE[1:2], *PEOPLE]]  # test samples first
    texts = {name: [row[place] for row in cells] for place, name in enumerate(adult.COLUMNS[:-1])}
    named = {name: sorted({*column} - {"?"}) for name, column in texts.items() if not column[0].isdecimal()}
    codes = [
        [float(cell) if name not in named else named[name].index(cell) if cell != "?" else np.nan for cell in column]
        for name, column in texts.items()
    ]
    target = np.array([row[-1] for row in cells], object)
    fetched = SimpleNamespace(data=np.array(codes).T, feature_names=[*texts], categories=named, target=target)
    monkeypatch.setattr("sklearn.datasets.fetch_openml", lambda *_, **__: fetched)
    monkeypatch.setattr(adult, "TRAINING", (2, 1))
    for _ in range(2):  # and from the file that is kept
        assert Adult().load(tmp_path / "fetched").sha256 == theirs.sha256
    (folder / "adult.data").write_text("no rows")
    with pytest.raises(SettingError, match=r"adult\.data.*15 columns"):
        Adult().load(tmp_path / "theirs")


def test_adult_has_the_columns_that_the_example_declares(tmp_path: Path) -> None:
    """Categories that are not read off the rows, and no feature for what follows from another column."""
    folder = tmp_path / "adult"
    folder.mkdir()
    single = PEOPLE[0].replace("Cuba", "?")
    (folder / "adult.data").write_text("\n".join([*PEOPLE, single]))  # the others break rules
    (folder / "adult.test").write_text(f"{single}.\n")
    found = Adult(schema=str(ROOT / "examples" / "adult.schema.toml")).load(tmp_path)
    assert (found.name, len(found.y), len(found.test_y), found.classes) == ("adult", 2, 1, ("<=50K", ">50K"))
    assert found.schema is not None
    columns = {column.name: column for column in found.schema.columns}
    assert [name for name in columns if name != "part"] == [*adult.COLUMNS]
    assert columns["native-country"].declared
    assert len(columns["native-country"].categories) == 42
    assert columns["education-num"].width == 0
