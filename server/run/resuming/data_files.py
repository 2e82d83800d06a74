"""Hashes what a data set reads from its files, as far as the hash of its samples does not cover it.

A path has moved only if all that was read from it was compared and is equal. The samples show that, except for a
table's schema, and for custom samples that are random or too slow to be read in full.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from glob import escape, glob
from hashlib import sha256
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from fedgen.basics.arrays import Array
from fedgen.contracts.dataset import Dataset
from fedgen.data.torch_sets.custom_samples import CustomSamples
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.files.keys import get
from fedgen.files.measurements import key_of, load_or_measure
from fedgen.files.shared.outages import is_file, is_folder
from fedgen.files.text import read_text
from fedgen.files.toml_json import read_toml
from fedgen.server.run.resuming.code_changes import ALL_SAMPLES
from fedgen.server.run.resuming.named_files import files_below
from fedgen.server.store import own_sources
from fedgen.server.store.code_identity import CodeChanges
from fedgen.server.store.moved_project import DATASET, Paths, as_tuple, find_moves, texts_in
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment, data_folder_of
from fedgen.settings.predicates import dataset_before_encoding

DATA_FILES = "data_files"
"""In environment.json: {dotted key: the hash of its schema, "NAMES:CONTENTS" of its files, or "" if too large}."""

MOST_FILES, MOST_BYTES = 100_000, 4 << 30
"""The files of a setting are hashed up to these limits."""

NO_DATA = (".ipynb", ".md", ".py")
"""The suffixes of code and documents, which a folder of data may hold too."""


def data_files_record(experiment: Experiment, dataset: Dataset, data: Mapping[str, Any]) -> dict[str, str]:
    """Return the value of `DATA_FILES`. `data` is what environment.json records of the samples."""
    folder = data_folder_of(experiment)
    if schemas := _schemas(experiment):
        return {key: _hash_schema(locate(folder, str(value), key)) for key, value in schemas.items()}
    if not isinstance(dataset.samples, CustomSamples) or ALL_SAMPLES in data:
        return {}
    texts = texts_in({"data": {"dataset": experiment.data.dataset.model_dump()}})
    paths = {key: value for key, value in texts.items() if any(_is_path(each, folder) for each in as_tuple(value))}
    return {key: _hash_files(value, folder) for key, value in paths.items()}


def compare_data_files(stored: StoredRun, experiment: Experiment, dataset: Dataset) -> tuple[str, CodeChanges]:
    """Return why an experiment with a stored run's samples may not have its data, or "", and what to warn of."""
    tables, recorded = experiment.model_dump(), stored.environment.get(DATA_FILES, {})
    moves, texts, schemas = find_moves(stored.config, tables), texts_in(tables), _schemas(experiment)
    folder = data_folder_of(experiment)

    guesses = set[str]()
    for key in sorted(recorded.keys() & texts.keys()):
        value = texts[key]
        if key in schemas:
            if _hash_schema(locate(folder, str(value), key)) != recorded[key]:
                return f"the schema {value} is not the one with which the run began", CodeChanges()
        elif not recorded[key] and key in moves:
            first = get(stored.config, key)
            return f"{key} names too much to compare after a move, so keep {first!r}, as with a link", CodeChanges()
        elif recorded[key] and (current := _hash_files(value, folder)) != recorded[key]:
            if key in moves:
                return f"{key} = {value!r} has other contents than the path with which the run began", CodeChanges()
            has_same_names = current.partition(":")[0] == recorded[key].partition(":")[0]
            if has_same_names and not _holds_project(value, folder):
                return f"the files of {key} = {value!r} have been edited since the run began", CodeChanges()
            guesses.update(as_tuple(value))  # the data set need not read a new file, or one of the project

    # Earlier versions have recorded fewer hashes.
    is_sampled = isinstance(dataset.samples, CustomSamples) and ALL_SAMPLES not in stored.environment["data"]
    needed = {*schemas, *own_sources.input_settings(experiment)}
    needed |= {key for key in moves if is_sampled and key.startswith(DATASET)}
    lacking = (needed & moves.keys()) - recorded.keys() - stored.code.files.keys()
    unknown = frozenset(f"the run has no hash of {key}, which has moved" for key in lacking)
    return "", CodeChanges(unknown=unknown, guesses=frozenset(guesses))


def check_data_files(folder: Path, experiment: Experiment, dataset: Dataset) -> CodeChanges:
    """Return the warnings of `compare_data_files` for the run in a folder, or raise its reason as SettingError."""
    reason, unchecked = compare_data_files(StoredRun(folder), experiment, dataset)
    if reason:
        raise SettingError(f"{folder}: {reason}; restore the data or start a new run")
    return unchecked


def _schemas(experiment: Experiment) -> dict[str, Paths]:
    """Return {dotted key: path} of the schema file, if the data set is a table with one."""
    tables = experiment.model_dump(include={"data"})
    is_table = dataset_before_encoding(tables).get("name") in ("adult", "table")
    return {key: value for key, value in texts_in(tables).items() if is_table and key.endswith(".dataset.schema")}


def _hash_schema(path: Path) -> str:
    """Hash what a schema file declares, so that its comments and its encoding do not count."""
    return sha256(json.dumps(read_toml(read_text(path).content), default=str).encode()).hexdigest()


def _is_path(text: str, folder: Path) -> bool:
    return text.startswith(("/", "~")) or bool(_matches(text, folder))


def _matches(text: str, folder: Path) -> list[Path]:
    """Return what a path or a pattern names. An absolute path that names nothing may be a prefix of file names."""
    if not text or "\0" in text:
        return []
    with suppress(SettingError, OSError, RuntimeError):  # it is no path, or a pattern
        return [Path(text) if os.path.exists(text) else locate(folder, text, key="")]
    pattern = os.path.expanduser(text)
    matches = glob(pattern, recursive=True) or (glob(f"{escape(pattern)}*") if os.path.isabs(pattern) else [])
    return [*map(Path, sorted(matches))]


def _holds_project(value: Paths, folder: Path) -> bool:
    return any(Path.cwd().is_relative_to(top.resolve()) for text in as_tuple(value) for top in _matches(text, folder))


def _named_files(value: Paths, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield the files of a setting, each with a name that does not depend on where they are."""
    for text in as_tuple(value):
        for top in _matches(text, folder):
            if is_folder(top):
                files = (file for file in files_below(top) if file.suffix not in NO_DATA)
                yield from ((file.relative_to(top).as_posix(), file) for file in files)
            elif is_file(top):
                yield "", top


def _hash_files(value: Paths, folder: Path) -> str:
    """Hash the names and the contents of a setting's files. Return "" if they are too large or cannot be read."""

    def measure() -> dict[str, Array]:
        return {"sha256": np.array(key_of([(name, own_sources.hash_file(file)["sha256"]) for name, file in files]))}

    with suppress(PermissionError):
        files = [*islice(_named_files(value, folder), MOST_FILES + 1)]
        stamps = [(name, file.absolute(), (status := file.stat()).st_size, status.st_mtime_ns) for name, file in files]
        size = sum(size for _, _, size, _ in stamps)
        if len(files) <= MOST_FILES and size <= MOST_BYTES:
            is_small = size <= own_sources.LARGE_BYTES
            contents = (measure() if is_small else load_or_measure(key_of(DATA_FILES, stamps), measure))["sha256"]
            return f"{key_of([name for name, _ in files])}:{contents}"
    return ""
