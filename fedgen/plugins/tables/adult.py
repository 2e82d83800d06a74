"""The Adult census data set: income above 50,000 dollars in 1994."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated

import numpy as np
from pydantic import Field

from fedgen.contracts.dataset import Dataset, FileOrder
from fedgen.data.archive import Arrays, read_user_arrays
from fedgen.data.builtin.download import fetch, find_training_split, store
from fedgen.data.dataset import Source
from fedgen.errors import SettingError
from fedgen.files.table import CellTable
from fedgen.parameters import Array
from fedgen.plugins.tables.drafting.draft import draft_of
from fedgen.plugins.tables.table_source import OwnTable
from fedgen.registry import register

ARCHIVE = Path("adult") / "adult.npz"
FILES = ("adult.data", "adult.test")
PARTS = ("train", "test")

COLUMNS = (
    *("age", "workclass", "fnlwgt", "education", "education-num", "marital-status", "occupation", "relationship"),
    *("race", "sex", "capital-gain", "capital-loss", "hours-per-week", "native-country", "income"),
)

TRAINING = (24_720, 7_841)
"""The number of training samples in each class: up to 50,000 dollars, and more."""

FIRST_AGES = ("39", "50", "38", "53", "28")
"""The first cells of the publisher's training file."""


@register("dataset", "adult")
@dataclass(frozen=True, kw_only=True)
class Adult(Source):
    """Adult census data, 32,561 training and 16,281 test records: is the income above 50,000 dollars? (adult/)

    x[s, 108]: six unscaled numbers (set data.standardise) and eight categorical columns, in which `?` (unknown) is a
    category. partition = { name = "natural", by = "occupation" } splits by a column.

    Raises SettingError if the files are damaged, or are missing and cannot be downloaded.
    Source: B. Becker, R. Kohavi, Adult, UCI Machine Learning Repository, 1996.
    """

    schema: Annotated[str | None, Field(min_length=1, description="file that declares the columns")] = None

    display_name = "Adult"

    def load(self, folder: Path) -> Dataset:
        arrays = self._arrays(folder)
        table, positions = _sorted_table(arrays, folder)
        if self.schema is not None:
            dataset = OwnTable(path="adult", label="income", test="part").declared(folder, self.schema).of(table)
        else:
            # The data are public, and reading 6 keeps the rare category among the usual 108 features.
            source = OwnTable(path="adult", label="income", test="part", missing="category", reading=6)
            dataset = source.of(table, folder)
            dataset = replace(dataset, draft=partial(self._draft, folder))
        return replace(dataset, file_order=_file_order(dataset, arrays["train"], positions), shuffles_evaluation=True)

    def _draft(self, folder: Path) -> str:
        table, _ = _sorted_table(self._arrays(folder), folder)
        return str(draft_of(table, Path("adult"), "income"))

    def _arrays(self, folder: Path) -> Arrays:
        path = folder / ARCHIVE
        if path.exists():
            arrays = read_user_arrays(path, PARTS, key="runtime.data_dir")
        elif all((path.parent / name).exists() for name in FILES):
            arrays = {part: _read(path.parent / name) for part, name in zip(PARTS, FILES, strict=True)}
        else:
            arrays = _download(path)
        for part in PARTS:
            if arrays[part].ndim != 2 or arrays[part].shape[1] != len(COLUMNS):
                raise SettingError(f"runtime.data_dir: {path} has {part} {arrays[part].shape}; expected [s, 15] texts")
        return arrays


def _sorted_table(arrays: Arrays, folder: Path) -> tuple[CellTable, list[Array]]:
    """Sort the rows of both parts, so that every source gives one hash. Also return their earlier positions."""
    unsorted = [arrays[part].tolist() for part in PARTS]
    positions = [sorted(range(len(part)), key=part.__getitem__) for part in unsorted]
    rows = [[part[position] for position in order] for part, order in zip(unsorted, positions, strict=True)]
    cells = [*zip(*rows[0], strict=True)], [*zip(*rows[1], strict=True)]
    columns = {name: [*first, *second] for name, first, second in zip(COLUMNS, *cells, strict=True)}
    columns["part"] = [part for part, part_rows in zip(PARTS, rows, strict=True) for _ in part_rows]
    places = [(folder / ARCHIVE, row) for row in range(1, 1 + len(columns["part"]))]
    return CellTable(columns, places), [*map(np.array, positions)]


def _file_order(dataset: Dataset, training_rows: Array, positions: Sequence[Array]) -> FileOrder:
    """Return the order of the samples in their files. A schema may have left out incomplete rows."""
    training, test = positions
    kept = training if dataset.places is None else training[dataset.places.numbers]
    may_be_published = len(training) != sum(TRAINING) or tuple(training_rows[: len(FIRST_AGES), 0]) == FIRST_AGES
    return FileOrder(
        training=kept.argsort().argsort(),
        test=test if len(test) == len(dataset.test_y) else np.arange(len(dataset.test_y)),
        may_be_published=may_be_published,
        places=dataset.places and replace(dataset.places, numbers=np.sort(kept)),
    )


def _read(path: Path) -> Array:
    """Read the cells [s, 15] of a publisher's file. The test file has an extra first line and trailing full stops."""
    try:
        lines = path.read_text(encoding="ascii").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise SettingError(f"runtime.data_dir: {path} cannot be read as Adult ({error})") from error
    rows = [line.rstrip(" .").split(",") for line in lines if line and not line.startswith("|")]
    wrong = next((row for row in rows if len(row) != len(COLUMNS)), None)
    if wrong or not rows:
        raise SettingError(
            f"runtime.data_dir: {path} cannot be read as Adult; expected rows of {len(COLUMNS)} columns, got {wrong}"
        )
    return np.array([[cell.strip() for cell in row] for row in rows])


def _download(path: Path) -> Arrays:
    openml = fetch("Adult", path, FILES, data_id=1590)
    names = [*openml.feature_names]
    columns = [_texts(openml.data[:, names.index(name)], openml.categories.get(name)) for name in COLUMNS[:-1]]
    cells = np.stack([*columns, np.asarray(openml.target).astype(str)], axis=1)
    training = find_training_split(
        (cells[:, -1] == ">50K").astype(np.int64), TRAINING, "runtime.data_dir: Adult from OpenML"
    )
    arrays = {"train": cells[training], "test": cells[~training]}
    store(path, arrays, "Adult")
    return arrays


def _texts(codes: Array, categories: Sequence[str] | None) -> Array:
    """Convert OpenML's codes to the publisher's cells, with `?` for a missing category."""
    known = np.where(np.isnan(codes), -1, codes).astype(np.int64)
    return known.astype(str) if categories is None else np.array([*categories, "?"])[known]
