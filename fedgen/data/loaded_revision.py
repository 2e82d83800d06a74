"""Finds the commit from which the user has loaded a model of transformers.

The object keeps its name on the Hub, but not its revision. Loading has left the revision's weights in the Hub's cache,
so the commit is the cached one that shares the most weight matrices with the object.
"""

import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from fedgen.data.hub_models import HubSnapshot, has_weights, origin_of, package, received_files
from fedgen.errors import SettingError

COMPARED_VALUES = 64
"""The number of values of a matrix, at the start of its last row, by which it is recognised."""


def loaded_commit(model: Any) -> str | None:
    """Return the commit of a model's weights; None if it is from a folder, or the cache lacks it."""
    return next(iter(_possible_commits(model)), None)


def has_unknown_weights(model: Any) -> bool:
    """Return whether a model of the Hub shares no matrix with any cached revision, as when it is from another cache."""
    saved = {each for folder in _cached_snapshots(origin_of(model.config)) for each in _saved_fingerprints(folder)}
    loaded = _loaded_fingerprints(model) if saved else set()
    return bool(loaded) and loaded.isdisjoint(saved)


def loaded_snapshot(model: Any, needed_files: Sequence[str] = (), remedy: str = "") -> HubSnapshot:
    """Return the files that a model came from, and warn if it may have come from a commit with other `needed_files`."""
    name = origin_of(model.config)
    commits = [] if received_files(name) else _possible_commits(model)
    if not commits:
        return small_files_of(model)
    chosen = HubSnapshot.completed(name, commits[0])
    for commit in commits[1:] if needed_files else ():
        other = HubSnapshot.completed(name, commit)
        if different := [file for file in needed_files if _differ(chosen.folder / file, other.folder / file)]:
            warnings.warn(
                f"the weights of the model do not show which revision of {name!r} it was loaded from, and "
                f"{different[0]} differs between {chosen.revision}, which is used, and {commit}; {remedy}",
                stacklevel=2,
            )
            break
    return chosen


def small_files_of(model: Any, revision: str | None = None) -> HubSnapshot:
    """Return the small files of the model's origin at a revision (default: the latest), or raise SettingError."""
    try:
        return HubSnapshot.of_small_files(origin_of(model.config), revision)
    except SettingError as error:
        raise SettingError(
            f"the model object needs the tokenizer or image processor of its origin, but {error}. If you loaded it "
            "with cache_dir, set the variable HF_HUB_CACHE to that folder before Python starts; or load it from a "
            "folder that has these files"
        ) from error


def _differ(first: Path, second: Path) -> bool:
    return first.exists() and second.exists() and first.read_bytes() != second.read_bytes()


def _possible_commits(model: Any) -> list[str]:
    """Return the cached commits that fit the model's weights best. That of the branch main is first, if it fits."""
    folders = _cached_snapshots(origin_of(model.config))
    if len(folders) > 1:
        loaded = _loaded_fingerprints(model)
        shared = {folder: len(loaded.intersection(_saved_fingerprints(folder))) for folder in folders}
        folders = [folder for folder in folders if shared[folder] == max(shared.values())]
    return [folder.name for folder in folders]


def _cached_snapshots(name: str) -> list[Path]:
    """Return the cache's folders that have weights of a model: that of the branch main, then the newest first."""
    if not name or Path(name).is_dir():
        return []
    repository = Path(package("huggingface_hub.constants").HF_HUB_CACHE, f"models--{name.replace('/', '--')}")
    reference = repository / "refs" / "main"
    main = reference.read_text().strip() if reference.exists() else None
    folders = [folder for folder in repository.glob("snapshots/*") if folder.is_dir() and has_weights(str(folder))]
    return sorted(folders, key=lambda folder: (folder.name != main, -folder.stat().st_mtime))


def _loaded_fingerprints(model: Any) -> set[tuple[float, ...]]:
    matrices = (weight for weight in model.parameters() if weight.dim() > 1 and weight.numel())
    return {_fingerprint(weight.detach()[-1]) for weight in matrices if not weight.is_meta}


def _saved_fingerprints(folder: Path) -> Iterator[tuple[float, ...]]:
    """Yield those of each matrix in each dtype that it may be loaded in. Loading may change their names."""
    for path in filter(Path.exists, folder.glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            for tensor in map(file.get_slice, file.keys()):
                shape = tensor.get_shape()
                if len(shape) > 1 and all(shape):
                    row = tensor[shape[0] - 1 :]
                    yield from (_fingerprint(row.to(dtype)) for dtype in (torch.float32, torch.bfloat16, torch.float16))


def _fingerprint(row: Tensor) -> tuple[float, ...]:
    return tuple(row.flatten()[:COMPARED_VALUES].float().tolist())
