"""Finds a data set on the Hugging Face Hub or in a folder of that layout, and opens it with the library `datasets`."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.data.hub_models import COMMIT, explain_failure, local_revision, package
from fedgen.errors import SettingError
from fedgen.files.progress import say
from fedgen.files.shared.outages import find_files


def dataset_revision(name: str, revision: str | None) -> str:
    """Resolve a branch or tag (default: the latest) to its commit. A folder's revision is the hash of its files."""
    if name == registry.HUB:
        raise SettingError("'hub' stands for the name of a data set, such as 'uoft-cs/cifar100'")
    if local := local_revision(name, revision, "data set", _visible_files):
        _, digest = local
        return digest
    if revision and COMMIT.fullmatch(revision):
        return revision
    try:
        return _commit_of(name, revision)
    except SettingError as error:
        if revision:
            raise
        advice = registry.advice_for_folder(name)
        raise SettingError(f"{error}. There is no local folder {name!r}; if you meant one, {advice}") from error


def _commit_of(name: str, revision: str | None) -> str:
    hub = package("huggingface_hub")
    try:
        try:  # unlike a request for the commit, this falls back on the cache
            return Path(hub.hf_hub_download(name, "README.md", repo_type="dataset", revision=revision)).parent.name
        except hub.errors.RemoteEntryNotFoundError:
            return str(hub.dataset_info(name, revision=revision).sha)
        except hub.errors.LocalEntryNotFoundError:
            with suppress(hub.errors.LocalEntryNotFoundError):  # a data set without a card may be cached all the same
                cached = {"repo_type": "dataset", "allow_patterns": "README.md", "local_files_only": True}
                return Path(hub.snapshot_download(name, revision=revision, **cached)).name
            if revision in (None, "main") and (prepared := _prepared_by_library(name)):
                return max(prepared, key=lambda folder: folder.stat().st_mtime).name
            raise
    except Exception as error:  # from the hub, the network or the disk
        package("datasets")  # a connection would not help without it
        raise SettingError(f"data.dataset {name!r} {explain_failure(error, name, revision, 'data set')}") from error


def _visible_files(folder: Path) -> list[Path]:
    files = find_files(folder, "*")
    return [path for path in files if not any(part.startswith(".") for part in path.relative_to(folder).parts)]


def open_splits(name: str, revision: str, config: str | None) -> dict[str, Any]:
    """Download a data set at a revision of `dataset_revision`, and return {split: datasets.Dataset}. No code is run."""
    os.environ.setdefault("HF_UPDATE_DOWNLOAD_COUNTS", "0")  # else each worker counts as a download, at another host
    datasets = package("datasets")
    folder = registry.local_folder(name)
    # Without a connection, the library takes whichever revision it has cached last.
    cache = Path(datasets.config.HF_DATASETS_CACHE, "revisions", revision)
    place = {"path": name, "revision": revision} if folder is None else {"path": str(folder)}
    say(f"loading {name}")
    try:
        if folder is None:
            _link_prepared(name, revision, cache)
        with _without_progress_bars(datasets):
            return dict(datasets.load_dataset(**place, name=config, cache_dir=str(cache), trust_remote_code=False))
    except Exception as error:  # of many kinds: the network, the disk, a script, a format or an unknown config
        reason = " ".join(str(error.__cause__ if not str(error) else error).split())
        raise SettingError(f"data.dataset {name!r} cannot be loaded ({type(error).__name__}: {reason})") from error


def _prepared_by_library(name: str) -> list[Path]:
    """Return the folders <configuration>/<version>/<commit> that a user's own `load_dataset` has completed."""
    datasets = package("datasets")
    owner, _, own_name = name.rpartition("/")
    home = Path(datasets.config.HF_DATASETS_CACHE, f"{owner}___{datasets.naming.camelcase_to_snakecase(own_name)}")
    return [folder for folder in home.glob("*/*/*") if COMMIT.fullmatch(folder.name)]


def _link_prepared(name: str, commit: str, cache: Path) -> None:
    """Link into the cache of a commit what the library has prepared for it, which then needs no connection."""
    for link in cache.glob("*/*/*/*"):
        if not link.exists():  # the user has cleaned the library's cache
            link.unlink(missing_ok=True)
    for folder in _prepared_by_library(name):
        if folder.name == commit:
            link = cache.joinpath(*folder.parts[-4:])
            link.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                link.symlink_to(os.path.relpath(folder, link.parent))


@contextmanager
def _without_progress_bars(datasets: Any) -> Iterator[None]:
    had_bars = datasets.is_progress_bar_enabled()
    datasets.disable_progress_bars()
    try:
        yield
    finally:
        if had_bars:
            datasets.enable_progress_bars()
