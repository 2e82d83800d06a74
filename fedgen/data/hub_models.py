"""Locates and downloads pretrained models from the Hugging Face Hub or from local folders."""

import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module, metadata
from io import StringIO
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from fedgen import registry
from fedgen.basics.amounts import human_bytes
from fedgen.basics.json_types import Json
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.errors import SettingError
from fedgen.files.folders import MODEL_FILES, RECEIVED
from fedgen.files.progress import say
from fedgen.files.shared.outages import find_files
from fedgen.machine.transformers_version import warn_if_too_old

FILES = ("*.json", "*.txt", "*.model", "*.safetensors", "*.jinja", "README.md")
"""The files of a local model that its hash covers."""

TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "vocab.json", "vocab.txt")
PREPROCESSING_FILES = (*TOKENIZER_FILES, "preprocessor_config.json")
"""A folder with one of these has a tokenizer or an image processor."""

WEIGHT_FILES = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)
"""transformers loads the weights of a model from one of these."""

COMMIT = re.compile(r"[0-9a-f]{40}")

DIGEST = re.compile(r"[0-9a-f]{64}")
"""The revision of a local model."""

Revision = Annotated[
    str | None,
    Field(description="branch, tag or commit on the Hugging Face Hub; default: the latest when the run starts"),
]

PACKAGES = ("transformers", "huggingface_hub", "sentence-transformers", "timm")


def package(name: str, extra: str = "hub") -> Any:
    """Import a package of an optional extra, or raise SettingError with the install command."""
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # else it warns of every worker that is forked
    if name in ("transformers", "sentence_transformers", "peft"):
        warn_if_too_old()
    try:
        return import_module(name)
    except (ImportError, RuntimeError) as error:  # the latter: a torchvision that was built for another torch
        remedy = f"in fedgen's source folder, run pip install '.[{extra}]'"
        raise SettingError(f"pretrained models and data sets need the package {name} ({error}); {remedy}") from error


@contextmanager
def quiet() -> Iterator[None]:
    """Silence the progress bars and logging of transformers, since fedgen reports progress itself."""
    try:
        reports = import_module("transformers.utils.logging")
    except ImportError:
        yield
        return
    verbosity = reports.get_verbosity()
    bars = reports.is_progress_bar_enabled()
    reports.set_verbosity_error()
    reports.disable_progress_bar()
    try:
        yield
    finally:
        reports.set_verbosity(verbosity)
        if bars:
            reports.enable_progress_bar()


LARGE_MODEL_PARAMETERS = 50_000_000
"""The parameter count from which a pretrained model trains one client at a time, and is not loaded to plan a run."""

HUGE_MODEL_PARAMETERS = 1_000_000_000
"""The parameter count from which a GPU run probes a model without its weights, since the CPU would take minutes."""

_PLANNING = ContextVar("planning", default=False)


@contextmanager
def without_loading_large_models() -> Iterator[None]:
    """Enter a dry run, in which large models are not loaded and a folder needs only a configuration."""
    with _PLANNING.set(True):
        yield


def is_planning() -> bool:
    return _PLANNING.get()


def has_weights(folder: str) -> bool:
    return any(path.suffix in (".safetensors", ".bin") for path in Path(folder).iterdir())


@dataclass(frozen=True)
class HubSnapshot:
    """An immutable pretrained model. `revision` is its commit on the hub, or the hash of a local folder's files."""

    name: str
    revision: str
    folder: Path

    @classmethod
    def of(cls, name: str, revision: str | None = None, weights: bool = True) -> HubSnapshot:
        """Resolve a model at a commit, branch or tag (default: the latest), and download any missing files.

        Unless `weights` is set, the weights of a large model are not downloaded during `without_loading_large_models`.
        """
        if name == registry.HUB:
            raise SettingError("'hub' stands for the name of a model, such as 'distilbert/distilbert-base-uncased'")
        if not weights and (received := received_files(name)):
            return cls(name, revision or "", received)
        if local := _local_model(name, revision):
            folder, digest = local
            return cls(name, digest, folder)
        return _of_hub(name, revision, weights or not is_planning())

    @classmethod
    def of_small_files(cls, name: str, revision: str | None = None) -> HubSnapshot:
        """Resolve a model for its settings, tokenizer and image processor, without needing or fetching weights."""
        if name == registry.HUB or received_files(name) or _local_model(name, revision):
            return cls.of(name, revision, weights=False)
        is_immutable = revision and COMMIT.fullmatch(revision)  # so that the cache suffices
        if is_immutable and (cached := _find_cached_with(name, revision, PREPROCESSING_FILES)):
            return cls(name, cached.name, cached)
        return cls.completed(name, revision)

    @classmethod
    def completed(cls, name: str, revision: str | None) -> HubSnapshot:
        """Fetch the small files of a model of the hub, or take those of the cache if that fails."""
        # A configuration alone does not show that the model has no tokenizer, as anything may have fetched it.
        sufficient_files = [*PREPROCESSING_FILES, *WEIGHT_FILES]
        try:
            folder = _download_small_files(name, revision)
            if not any((folder / file).exists() for file in sufficient_files):
                package("huggingface_hub").model_info(name)  # raises if the download has only looked in the cache
        except Exception as error:  # from the hub, the network or the disk
            raise_if_bug()
            if (cached := _find_cached_with(name, revision, sufficient_files)) is None:
                raise _fetch_error(error, name, revision) from error
            folder = cached
        return cls(name, folder.name, folder)

    def record(self) -> dict[str, Json]:
        """Return the model's name, revision, licence and weight hashes."""
        card = self.folder / "README.md"
        licence: Json = None
        with suppress_unless_bug():  # the card is missing or malformed
            licence = package("huggingface_hub").metadata_load(card)["license"]
        return {"name": self.name, "revision": self.revision, "licence": licence, "sha256": self.weights}

    @property
    def weights(self) -> dict[str, Json]:
        """The SHA-256 of each weights file, as the hub shows it."""
        return {
            str(path.relative_to(self.folder)): _sha256(path, path.stat().st_mtime_ns)
            for path in _weights_in(self.folder)
        }


def received_files(name: str) -> Path | None:
    """Return the folder in which a worker has the coordinator's tokenizer and settings of a model, if it has any."""
    return RECEIVED.get((MODEL_FILES, name))


def origin_of(config: Any) -> str:
    """Return the name on the Hub or the folder from which a model of transformers was loaded; "" if there is none."""
    origin = str(config.name_or_path)
    as_folder = origin if "/" in origin else f"./{origin}"  # a bare name would be taken for a built-in component
    if origin and (Path(origin).is_dir() or received_files(as_folder)):
        return as_folder
    return "" if origin.startswith((".", "/")) else origin


def settings_in(folder: str, name: str) -> dict[str, Any]:
    """Read a model's JSON file, or return {} if it does not exist."""
    path = Path(folder, name)
    found: dict[str, Any] = json.loads(path.read_text("utf-8")) if path.exists() else {}
    return found


def versions() -> dict[str, Json]:
    """Return the versions of the installed packages that load pretrained models."""
    installed: dict[str, Json] = {}
    for name in PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            installed[name] = metadata.version(name)
    return installed


def display_name(folder: str) -> str:
    """Return the hub name of a model in the hub's cache, or else its folder.

    >>> display_name("/home/me/hub/models--facebook--dinov2-small/snapshots/ed25"), display_name("models/own")
    ('facebook/dinov2-small', 'models/own')
    """
    cached = [part for part in Path(folder).parts if part.startswith("models--")]
    return cached[0].removeprefix("models--").replace("--", "/") if cached else folder


def _files_in(folder: Path) -> list[Path]:
    return find_files(folder, *FILES)


def _weights_in(folder: Path) -> list[Path]:
    return [path for path in _files_in(folder) if path.suffix == ".safetensors"]


def local_revision(
    name: str, revision: str | None, kind: str, files_in: Callable[[Path], Iterable[Path]]
) -> tuple[Path, str] | None:
    """Return the folder of a model or data set and the hash of its files, or None for a name on the hub.

    Raises SettingError if `revision` is not the hash of the folder.
    """
    folder = registry.local_folder(name)
    if folder is None:
        if revision and DIGEST.fullmatch(revision):
            raise SettingError(f"the {kind} folder {name!r} does not exist on this machine; copy it to the same path")
        return None
    if revision and not DIGEST.fullmatch(revision):
        raise SettingError(
            f"revision = {revision!r}: the {kind} {name!r} is a local folder, which has no branches, tags or commits; "
            "leave revision out"
        )
    digest = _digest_of(folder, files_in(folder))
    if revision not in (None, digest):
        raise SettingError(
            f"the files in {folder} have the hash {digest[:12]}, and revision asks for {str(revision)[:12]}: the "
            f"{kind} has changed; restore it, or leave revision out"
        )
    return folder, digest


def _local_model(name: str, revision: str | None) -> tuple[Path, str] | None:
    return local_revision(name, revision, "model", _files_in)


def _digest_of(folder: Path, files: Iterable[Path]) -> str:
    """Hash files of a folder. They are read again only if their size or time of modification has changed."""
    seen = [(path, path.stat()) for path in sorted(files)]
    return _digest(folder, tuple((str(path), stat.st_size, stat.st_mtime_ns) for path, stat in seen))


@cache
def _digest(folder: Path, state: tuple[tuple[str, int, int], ...]) -> str:
    """Hash the names and contents of all files that are loaded."""
    whole = hashlib.sha256()
    for name, _, written in state:
        whole.update(f"{Path(name).relative_to(folder)}\0{_sha256(Path(name), written)}\0".encode())
    return whole.hexdigest()


@cache
def _sha256(path: Path, written: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _of_hub(name: str, revision: str | None, weights: bool) -> HubSnapshot:
    if revision and COMMIT.fullmatch(revision):  # a commit is immutable, so the cache suffices
        with suppress(OSError, ValueError):
            folder, _ = _download(name, revision, weights=True, is_local=True)
            if _is_complete(folder):
                return HubSnapshot(name, folder.name, folder)
    return _fetch(name, revision, weights)


def _fetch(name: str, revision: str | None, weights: bool) -> HubSnapshot:
    """Download a model, or take it from the cache if that fails."""
    try:
        folder, weights = _download(name, revision, weights)
    except Exception as error:  # from the hub, the network or the disk
        raise_if_bug()
        if (cached := _find_cached(name, revision)) is None:
            raise _fetch_error(error, name, revision) from error
        folder = cached
    if weights and not _is_complete(folder):
        raise SettingError(
            f"{name!r} has no weights as .safetensors, and no others are loaded, as they can hold code; choose another "
            "model, or save it so by `save_pretrained` and name the folder"
        )
    return HubSnapshot(name, folder.name, folder)


def _fetch_error(error: Exception, name: str, revision: str | None) -> SettingError:
    for needed in ("transformers", "huggingface_hub"):  # a connection would not help without them
        package(needed)
    return SettingError(f"{name!r} {explain_failure(error, name, revision)}")


def _downloader(name: str, is_local: bool) -> Callable[..., Any]:
    download = package("huggingface_hub").snapshot_download
    return partial(download, repo_id=name, local_files_only=is_local, tqdm_class=_progress(name))


def _download_small_files(name: str, revision: str | None, is_local: bool = False) -> Path:
    """Fetch a model's card and settings, and the files that its tokenizer asks for; never code."""
    fetch = _downloader(name, is_local)
    folder = Path(fetch(revision=revision, allow_patterns=["*.json", "README.md"], ignore_patterns=["*/*"]))
    if not is_local:
        with suppress_unless_bug(), quiet():  # a model of images has no tokenizer
            package("transformers").AutoTokenizer.from_pretrained(name, revision=folder.name, trust_remote_code=False)
    return folder


def _download(name: str, revision: str | None, weights: bool, is_local: bool = False) -> tuple[Path, bool]:
    """Fetch a model's small files, and then only the weights that these name.

    Large weights are fetched only with `weights`, and `is_local` only looks in the cache. Return the folder, and
    whether the weights were fetched.
    """
    folder = _download_small_files(name, revision, is_local)
    fetch = partial(_downloader(name, is_local), revision=folder.name)
    modules: Any = settings_in(str(folder), "modules.json")  # further layers of a sentence encoder
    others = [f"{module['path']}/{pattern}" for module in modules if module["path"] for pattern in FILES]
    files = [*others, *_weight_files(folder)]
    if (
        not weights
        and sum(each.file_size for each in fetch(allow_patterns=files, dry_run=True)) >= 4 * LARGE_MODEL_PARAMETERS
    ):
        return folder, False
    fetch(allow_patterns=["config.json", *others, _weight_files(folder)[0]])
    fetch(allow_patterns=["config.json", *_weight_files(folder)])  # shards, unless there was a single file
    return folder, True


def _weight_files(folder: Path) -> list[str]:
    """Return the names of the files from which transformers loads the weights, as the model's settings give them."""
    constants = package("huggingface_hub.constants")
    named = str(settings_in(str(folder), "config.json").get("transformers_weights", ""))
    single = named if named.endswith(".safetensors") else constants.SAFETENSORS_SINGLE_FILE
    index = settings_in(str(folder), named if named.endswith(".json") else constants.SAFETENSORS_INDEX_FILE)
    if not (folder / "config.json").exists():
        return ["adapter_model.safetensors", single]
    shards = sorted({name for name in index.get("weight_map", {}).values() if name.endswith(".safetensors")})
    is_sharded = shards and all((folder / name).exists() for name in shards)
    return shards if is_sharded else [single] if (folder / single).exists() else [single, *shards]


def _is_complete(folder: Path) -> bool:
    if not (folder / "config.json").exists():  # an adapter, or a sentence encoder with subfolders
        return bool(_weights_in(folder))
    return all((folder / name).exists() for name in _weight_files(folder))


def _find_cached(name: str, revision: str | None) -> Path | None:
    """Return the folder of a model that transformers has downloaded, which lacks the files that it does not read."""
    folder = _find_cached_with(name, revision, ["config.json"])
    with suppress(OSError, ValueError):
        if folder is not None and _is_complete(folder):
            return folder
    return None


def _find_cached_with(name: str, revision: str | None, files: Iterable[str]) -> Path | None:
    """Return the cache's folder of a revision if it has any of these files."""
    with suppress(OSError, ValueError):
        for file in files:
            path = package("huggingface_hub").try_to_load_from_cache(name, file, revision=revision)
            if isinstance(path, str):
                return Path(path).parent
    return None


def explain_failure(error: BaseException, name: str, revision: str | None, what: str = "model") -> str:
    """Say why a model or a data set could not be fetched, as the predicate of a sentence."""
    causes = [*_causes(error)]
    kinds = {kind.__name__ for cause in causes for kind in type(cause).__mro__}
    statuses = {getattr(getattr(cause, "response", None), "status_code", None) for cause in causes}
    if "HFValidationError" in kinds:
        return "is neither a folder nor a hub name, which is written owner/name"
    if "OfflineModeIsEnabled" in kinds:
        return "is not on this machine as a folder or in the cache, and HF_HUB_OFFLINE forbids downloading it"
    if "GatedRepoError" in kinds or 403 in statuses:
        page = f"https://huggingface.co/{name if what == 'model' else f'datasets/{name}'}"
        return f"is gated: request access at {page}, then log in by `hf auth login` ({_last(causes)})"
    if "RevisionNotFoundError" in kinds or (404 in statuses and revision):
        return f"has no revision {revision!r}; name a branch, tag or commit that its page on the hub shows"
    if statuses & {401, 404}:
        advice = "correct the name, or log in by `hf auth login`"
        return f"is neither a folder nor a hub {what} that you can access; {advice}"
    if isinstance(error, OSError) and error.errno is not None:
        return f"cannot be stored ({error.strerror}); HF_HOME names another folder"
    return f"is not on this machine, and the hub cannot be reached ({_last(causes)}); try again with a connection"


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__


def _last(causes: list[BaseException]) -> str:
    return (str(causes[-1]).strip() or type(causes[-1]).__name__).partition("\n")[0]


def _progress(name: str) -> type:
    """A tqdm progress bar that reports to the run's listeners and draws nothing."""

    class Progress(import_module("tqdm").tqdm):  # type: ignore[misc]
        def __init__(self, *arguments: Any, **settings: Any) -> None:
            settings.pop("name", None)
            super().__init__(*arguments, **{**settings, "file": StringIO(), "disable": False})

        def display(self, *arguments: Any, **settings: Any) -> None:
            if self.unit == "B" and self.n and self.total:
                say(f"loading {name}: {human_bytes(self.n)} of {human_bytes(self.total)}")

    return Progress
