"""Reading and writing files of arrays: data sets in the data directory, and cached embeddings."""

import os
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile, ZipFile, is_zipfile

import numpy as np
import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.amounts import note_unused
from fedgen.basics.scaling import single
from fedgen.errors import SettingError, suggest
from fedgen.files.atomic import Unwritable, atomic_path, is_read_only
from fedgen.files.folders import RECEIVED, locate
from fedgen.files.tensor_reading import read_tensors
from fedgen.parameters import Array, Tensors

Arrays = dict[str, Array]

DAMAGE = (OSError, EOFError, BadZipFile, zlib.error, MemoryError, RuntimeError, TypeError, ValueError, KeyError)
"""The exceptions that reading a damaged file, or one of another format, may raise."""


SAMPLED = ("x", "y", "classes")
"""The arrays that `fedgen sample` writes. They are read as x_train and y_train."""


def read_arrays(path: Path, names: Sequence[str], optional: Sequence[str] = ()) -> Arrays:
    """Read the required and any optional arrays of an .npz file. Raises one of `DAMAGE`."""
    content = path.read_bytes()
    if not content.startswith(b"PK"):
        raise ValueError("it is of another format")  # numpy would advise to unpickle it
    with np.load(BytesIO(content)) as file:  # through memory: numpy leaves the file of a damaged archive open
        if "x_train" in names and "x_train" not in file and {*SAMPLED} <= {*file}:
            return _as_training_set(*(file[name] for name in SAMPLED))
        if lacking := [name for name in names if name not in file]:
            raise KeyError(f"no {' and no '.join(lacking)} among its arrays {', '.join(file)}")
        return {name: file[name] for name in (*names, *(name for name in optional if name in file))}


def _as_training_set(x: Array, y: Array, classes: Array) -> Arrays:
    if y.dtype.kind not in "iu" or classes.ndim != 1 or not ((y >= 0) & (y < len(classes))).all():
        raise ValueError("its y are not indices into its classes")
    return {"x_train": x, "y_train": classes[y]}


def read_embeddings(folder: Path, name: Path, names: Sequence[str], what: str) -> Arrays:
    """Read arrays from a file in the data directory that cannot be downloaded."""
    path = folder / name
    if not path.exists():
        raise SettingError(
            f"runtime.data_dir: {what} are not at {path}; set runtime.data_dir, or the variable FEDGEN_DATA_DIR, to "
            f"the folder that holds {name}"
        )
    return read_user_arrays(path, names, key="runtime.data_dir")


def read_user_arrays(
    path: Path, names: Sequence[str], optional: Sequence[str] = (), key: str = "data.dataset.path"
) -> Arrays:
    """Read arrays from a user's .npz file. Errors name the setting `key`."""
    try:
        return read_arrays(path, names, optional)
    except DAMAGE as error:
        objects = "; arrays of Python objects are not read, save numbers or texts, as by array.astype(str)"
        raise SettingError(
            f"{key}: {path} cannot be read ({error}); expected an .npz file with {', '.join(names)}"
            f"{objects if 'allow_pickle' in str(error) else ''}"
        ) from error


def has_owner_array(folder: Path, name: str) -> bool:
    """Return whether `data.dataset.path` is an .npz file with the array client_train."""
    path = locate(folder, name, "data.dataset.path")
    if not is_zipfile(path):
        return False
    with ZipFile(path) as file:
        return "client_train.npy" in file.namelist()


def note_unused_arrays(path: Path, used: Collection[str]) -> tuple[str, ...]:
    """Return a note that names the other arrays of an .npz file, if there are any."""
    with ZipFile(path) as file:
        names = [name.removesuffix(".npy") for name in file.namelist()]
    used = used if "x_train" in names else [*used, *SAMPLED]
    return note_unused(path.name, "arrays", (name for name in names if name not in used))


def as_real_arrays(*parts: Array, where: str, reading: int = 2) -> list[Array]:
    """Convert numeric samples with `single`; values that are too large become infinite."""
    for part in parts:
        if part.dtype.kind not in "biuf":
            raise SettingError(f"{where}: samples are of {part.dtype}; expected numbers, as by array.astype('float32')")
    return single(*parts, reading=reading)


def scale_to_norm(x: Array, norm: float, like: Array | None = None) -> Array:
    """Scale x[s, d] by the factor that gives the rows of `like` (default: x) the mean L2 norm `norm`."""
    lengths = np.linalg.norm(x if like is None else like, axis=1)
    return x * x.dtype.type(norm / lengths.mean())  # type: ignore[no-any-return]


class StoredEmbeddings(NamedTuple):
    """Embeddings of the training and of the test samples, and tensors that their encoder has learned."""

    x: Tensor
    test_x: Tensor
    learned: Mapping[str, Tensor]


def load_embeddings(path: Path, learned: Sequence[str] = ()) -> StoredEmbeddings | None:
    """Load cached embeddings, or return None if the file is unreadable or lacks one of the `learned` tensors."""
    try:
        arrays = read_arrays(path, ("x_train", "x_test", *learned))
    except DAMAGE:
        return None
    with suppress(OSError):
        path.chmod(0o600)  # earlier versions followed the umask
    x, test_x, *others = map(torch.from_numpy, arrays.values())
    return StoredEmbeddings(x, test_x, dict(zip(learned, others, strict=True)))


def store_embeddings(path: Path, embeddings: StoredEmbeddings) -> StoredEmbeddings:
    """Cache the embeddings atomically and for this user alone, if the folder is writable, and return them."""
    arrays: dict[str, Any] = {name: tensor.numpy() for name, tensor in embeddings.learned.items()}
    with suppress(Unwritable, OSError):
        if not is_read_only(path):
            with atomic_path(path) as scratch, open(scratch, "wb", opener=partial(os.open, mode=0o600)) as file:
                np.savez(file, x_train=embeddings.x.numpy(), x_test=embeddings.test_x.numpy(), **arrays)
    return embeddings


WRAPPERS = ("model.", "module.", "_orig_mod.")

ADAPTER_WEIGHTS = "adapter_model.safetensors"
"""The file of tensors in the folder of a peft adapter."""


def weights_file(name: str) -> Path:
    """Locate a weights file, an adapter's file or the model of a run folder, also relative to the experiment file."""
    if received := RECEIVED.get(("model.weights", name)):
        return received
    places = [Path(name), *(Path(folder, name) for folder in registry.search_folders())]
    for place in places:
        if place.is_file():
            return place
        for file in (place / ADAPTER_WEIGHTS, place / "model.safetensors"):
            if file.is_file():
                return file
    if any(place.is_dir() for place in places):
        raise SettingError(f"model.weights = {name!r} is a folder without model.safetensors or {ADAPTER_WEIGHTS}")
    raise SettingError(f"model.weights = {name!r}: no such file; looked for {', '.join(map(str, places))}")


def _is_adapter(key: str) -> bool:
    """Whether a tensor is one of an adapter, which only a file of `model.save_trained_only` has."""
    return "parametrizations." in key and key.endswith((".a", ".b", ".coordinates", ".shift"))


def load_weights(module: nn.Module, name: str, fit: Callable[[Tensors], Tensors] = dict) -> None:
    """Load a file's tensors, converted by `fit`, into a module. Other tensors, such as a new head, are unchanged."""
    model_tensors = module.state_dict(keep_vars=True)
    tensors = {key: tensor for key, tensor in read_weights(name).items() if not _is_adapter(key)}
    tensors = fit(without_prefix(tensors, model_tensors))
    _check_fit(tensors, model_tensors, name)
    for key in tensors:
        if model_tensors[key].dtype in (torch.float16, torch.bfloat16):  # a half-precision pretrained model
            model_tensors[key].data = model_tensors[key].float()
    module.load_state_dict(tensors, strict=False)


def load_adapters(module: nn.Module, name: str) -> None:
    """Load the adapters of a file, if it has any, into a module whose adapters are already attached."""
    model_tensors = module.state_dict(keep_vars=True)
    adapters = {key: tensor for key, tensor in read_weights(name).items() if _is_adapter(key)}
    adapters = without_prefix(adapters, model_tensors)
    _check_fit(adapters, model_tensors, name)
    if any(key.endswith((".a", ".b")) and not {f"{key[:-1]}a", f"{key[:-1]}b"} <= adapters.keys() for key in adapters):
        raise SettingError(
            f"model.weights = {name!r} lacks the frozen matrices A of its adapters; name a folder that `fedgen export "
            "--adapter` has written, or the merged model"
        )
    module.load_state_dict(adapters, strict=False)


def read_weights(name: str) -> Tensors:
    path = weights_file(name)
    try:
        return read_tensors(path)
    except (OSError, SafetensorError) as error:
        raise SettingError(f"model.weights = {name!r} is not a readable .safetensors file ({error})") from error


def _check_fit(tensors: Tensors, model_tensors: Mapping[str, Tensor], name: str) -> None:
    for key, tensor in tensors.items():
        if key not in model_tensors:
            near = "set model.trained as in the run that wrote it" if _is_adapter(key) else suggest(key, model_tensors)
            raise SettingError(f"model.weights = {name!r} has a tensor {key!r}, which the model does not have; {near}")
        if model_tensors[key].shape != tensor.shape:
            shapes = f"{list(tensor.shape)} there, and {list(model_tensors[key].shape)} in the model"
            raise SettingError(f"model.weights = {name!r}: {key!r} is {shapes}")


def without_prefix(tensors: Tensors, model_tensors: Collection[str]) -> Tensors:
    """Remove what wrappers put before all names: DataParallel, torch.compile, Lightning, or an older fedgen."""
    bare = tensors
    while not all(name in model_tensors for name in bare):
        if len({name.partition(".")[0] for name in bare}) != 1 or not all(name.startswith(WRAPPERS) for name in bare):
            return tensors
        bare = {name.partition(".")[2]: tensor for name, tensor in bare.items()}
    return bare
