"""Adds the small data files that the settings name, and the tokenizer of a model object, to a snapshot for nodes."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from fedgen import registry
from fedgen.basics.sharing import credentials
from fedgen.clients.project.files import InputFile, hash_file
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.custom import objects
from fedgen.custom.origin import is_pretrained_model
from fedgen.data.client_files import TEST
from fedgen.data.hub_models import HubSnapshot, origin_of
from fedgen.data.language.text_files import TextSource
from fedgen.data.loaded_revision import loaded_snapshot
from fedgen.errors import SettingError
from fedgen.federation.data.reading import build_source
from fedgen.files.folders import DATA_FILES, MODEL_FILES, expand_pattern, file_names, locate
from fedgen.files.workbook import file_of
from fedgen.server.pools.project.files import FEW_FILES, SIZE_LIMIT_BYTES, SMALL_BYTES, FileSelection, entries_of
from fedgen.settings.experiment import Experiment, data_folder_of

TOKENIZER_FILES = (
    *("config.json", "*processor_config.json", "tokenizer*", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.*", "*vocab*", "merges.txt", "*.codes", "*.model", "*.spm"),
)
"""The files of a model from which transformers loads its tokenizer or image processor."""

TOO_LARGE = f"it exceeds the size limit for data, or has more than {FEW_FILES:,} files"
"""Unlike the limit for what code names, this gives no warning, as large data is usually on the nodes."""

IN_OBJECT = "the model object has its weights"


class StaysBehind(Exception):
    """A file does not travel, for the reason in the argument."""


def with_data_files(snapshot: ProjectSnapshot, experiment: Experiment) -> ProjectSnapshot:
    """Add each file, folder or pattern that the settings name, if all its files may travel, or else the reason."""
    folder = data_folder_of(experiment)
    selection = _DataSelection(snapshot, experiment.runtime.send, [folder, Path.cwd(), *registry.search_folders()])
    inputs, paths, left_out = {}, {}, {}
    patterns: dict[str, list[str]] = {}

    # The last entry stands for the test file that `test = "auto"` finds, which no setting names.
    names = dict.fromkeys(file_names(experiment.model_dump(include={"data", "virtual_time"})))
    for key, name in [*((DATA_FILES, name) for name in names), (TEST, "auto")]:
        # A name stands for one path, or for the matches of a pattern. Each path has a group of files, as it may be a
        # folder.
        try:
            matches = expand_pattern(folder, name, key="")
            if key == TEST:
                places = _default_test_file(experiment, folder)
            else:
                places = {each: _absolute(locate(folder, each, key="")) for each in matches or [name]}
            groups = dict(zip(places, selection.select([*map(file_of, places.values())]), strict=True))
        except SettingError, OSError:  # it names no file, or the run reports that
            continue
        except StaysBehind as reason:
            left_out[str(_absolute(Path(name)) if matches else places[name])] = str(reason)
            continue

        is_in_project = all(place == Path.cwd() / each and not os.path.isabs(each) for each, place in places.items())
        if is_in_project and all(path in snapshot.files for files in groups.values() for path in files):
            continue  # a node finds them in its copy of the working directory

        # A node gets the matches of a pattern with it, so that it need not search for them.
        patterns |= {name: matches} if matches else {}
        for each, files in groups.items():
            inputs[key, each] = [InputFile(path, hash_file(path)) for path in files]
            paths[key, each] = places[each]
    return _with_inputs(replace(snapshot, patterns=patterns, left_out={**snapshot.left_out, **left_out}), inputs, paths)


def _default_test_file(experiment: Experiment, folder: Path) -> dict[str, Path]:
    """Return {"auto": the file} if `test = "auto"` stands for a file beside the training texts."""
    dataset = experiment.data.dataset
    has_default = dataset.params.get("test") == "auto"
    if not (has_default and issubclass(registry.declared_class("dataset", dataset.name), TextSource)):
        return {}
    chosen = cast(TextSource, build_source(experiment)).default_test(folder)
    return {"auto": _absolute(locate(folder, chosen, key=""))} if isinstance(chosen, str) else {}


def _absolute(path: Path) -> Path:
    return Path(os.path.abspath(path))


class _DataSelection:
    """Applies the limits on data files. Those that `runtime.send` names, relative to one of the `tops`, have none."""

    def __init__(self, snapshot: ProjectSnapshot, send: Sequence[str], tops: Sequence[str | Path]) -> None:
        self._tops = [_absolute(Path(top)) for top in tops]
        self._project = FileSelection(send)
        self._project.add_requested(self._tops)
        self._counted = snapshot.files.keys() | self._project.files.keys()
        others = (snapshot.files[path] for path in snapshot.files.keys() - self._project.files.keys())
        self._bytes = sum(len(file.contents) for file in others)

    def select(self, named: Sequence[Path]) -> list[list[Path]]:
        """Return the files of each of these files or folders. Raises StaysBehind if any of them may not travel."""
        groups, added_bytes = [], 0
        for top in named:
            files, waiting = [], [top]
            for path in waiting:  # which grows in the loop
                if path.is_dir():
                    waiting += [entry for entry in entries_of(path) if not entry.name.startswith(".")]
                elif path.is_file():
                    files.append(path)
                    added_bytes += self._check(path)
                is_too_many = len(named) + len(waiting) > FEW_FILES + len(self._project.files)
                if is_too_many or (added_bytes and self._bytes + added_bytes > SIZE_LIMIT_BYTES):
                    raise StaysBehind(TOO_LARGE)
            groups.append(files)
        self._bytes += added_bytes
        self._counted |= {path for files in groups for path in files}
        return groups

    def _check(self, path: Path) -> int:
        """Return the bytes that a file adds to the snapshot. Raises StaysBehind."""
        if path in self._project.files:
            return 0
        # The project itself, or the data directory, may lie in a hidden folder.
        folders = (folder for folder in path.parents if not any(top.is_relative_to(folder) for top in self._tops))
        for part in (path, *folders):
            if self._project.is_excluded(part) and part in self._project.left_out:
                raise StaysBehind(self._project.left_out[part])
        if path.stat().st_size > SMALL_BYTES:
            raise StaysBehind(TOO_LARGE)
        if credentials.PRIVATE_KEY.search(path.read_bytes()):
            raise StaysBehind(credentials.WHY)
        return 0 if path in self._counted else path.stat().st_size


def with_model_files(snapshot: ProjectSnapshot, experiment: Experiment) -> ProjectSnapshot:
    """Add the tokenizer and the image processor of a model object, whose weights travel in its pickle."""
    held = objects.lookup(experiment.model.name)
    if held is None or not objects.is_module(held.value):
        return snapshot
    folders = {}
    tokenizer, revision = (experiment.data.dataset.params.get(key) for key in ("tokenizer", "revision"))
    origin = origin_of(held.value.config) if is_pretrained_model(held.value) else ""
    with suppress(SettingError):  # this machine lacks the files, too
        if registry.is_pretrained(str(tokenizer)):
            folders[str(tokenizer)] = HubSnapshot.of_small_files(str(tokenizer), revision).folder
        if origin and origin not in folders and not experiment.training.compute_loss:
            folders[origin] = Path(origin) if Path(origin).is_dir() else loaded_snapshot(held.value).folder
    paths = {(MODEL_FILES, name): _absolute(folder) for name, folder in folders.items()}
    inputs = {}
    for setting, folder in paths.items():
        files = {path for pattern in TOKENIZER_FILES for path in folder.glob(pattern) if path.is_file()}
        inputs[setting] = [InputFile(path, hash_file(path)) for path in sorted(files)]
    if origin and (home := str(_absolute(Path(origin)))) in snapshot.left_out:  # its size needs no warning
        snapshot = replace(snapshot, left_out={**snapshot.left_out, home: IN_OBJECT})
    return _with_inputs(snapshot, inputs, paths)


def _with_inputs(
    snapshot: ProjectSnapshot, inputs: Mapping[tuple[str, str], list[InputFile]], paths: Mapping[tuple[str, str], Path]
) -> ProjectSnapshot:
    inputs = {setting: files for setting, files in inputs.items() if files}
    sent = {str(file.path) for files in inputs.values() for file in files}
    sent |= {str(paths[setting]) for setting in inputs if setting[0] != MODEL_FILES}  # also whole folders
    return replace(
        snapshot,
        inputs={**snapshot.inputs, **inputs},
        input_paths={**snapshot.input_paths, **paths},
        left_out={name: reason for name, reason in snapshot.left_out.items() if name not in sent},
        missed=[name for name in snapshot.missed if name not in sent],
    )
