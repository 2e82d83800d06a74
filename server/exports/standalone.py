"""The trained model of this folder, for which torch is enough: load().predict(samples).

Samples go through what those of training went through, as preparation.json says: rows {column: value} of a table,
images or arrays as tensors, or texts.  Image files and Pillow images need Pillow and NumPy.  Encoders and tokenizers
that are not in preparation.json need a function `encode` that gives embeddings or tokens.
"""

from __future__ import annotations

import builtins
import json
import math
import re
import sys
import warnings
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from hashlib import sha256
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec, spec_from_file_location
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn

TYPES = {
    **{"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "BOOL": torch.bool},
    **{"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8},
}

WORD = re.compile(r" ?\w+| ?[^\w\s]+|\s+")
"""The pieces of text within which byte pairs are merged."""

Encode = Callable[[Any], Any]
"""Texts, or other samples -> embeddings[s, d], or rows of token numbers."""


HOME = Path(__file__).resolve().parent

load: Callable[..., ExportedModel]
"""load(folder): the model of an exported folder, by default of this one, as the code in that folder reads samples."""


def _folder_on_path() -> Path | None:
    """Return the folder of the file that Python would now import under this module's name."""
    spec = PathFinder.find_spec(__name__)
    return None if spec is None or spec.origin is None else Path(spec.origin).resolve().parent


IMPORTED_BY_PATH = _folder_on_path() == HOME


def __getattr__(name: str) -> Any:
    """`load` for the exported folder that is the first on the path by now: `from model import load` in a second folder
    finds this module again, as Python imports a name once."""
    if name != "load":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    folder = _folder_on_path() if IMPORTED_BY_PATH else None
    return _loader(HOME if folder is None or not (folder / "card.json").exists() else folder)


@cache
def _loader(home: Path) -> Callable[..., ExportedModel]:
    def load(folder: str | Path = home) -> ExportedModel:
        code = Path(folder) / "model.py"
        if code.read_bytes() == Path(__file__).read_bytes():
            return ExportedModel(Path(folder))
        model: ExportedModel = _module(code).load(folder)
        return model

    load.__qualname__ = "load"
    return load


def _module(code: Path) -> Any:
    """A file of another version, under a name by its hash."""
    name = f"model_{sha256(code.read_bytes()).hexdigest()}"
    if name not in sys.modules:
        spec = spec_from_file_location(name, code)
        assert spec is not None
        assert spec.loader is not None
        sys.modules[name] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]


def _load_pyfunc(folder: str) -> Framed:
    """Load the model for `mlflow.pyfunc.load_model`, as the file MLmodel says."""
    return Framed(_loader(HOME)(folder))


class ExportedModel:
    """An exported model. Its `module` gives outputs[s, ...] for samples that went through `prepare`."""

    def __init__(self, folder: Path) -> None:
        self.card: dict[str, Any] = json.loads((folder / "card.json").read_text("utf-8"))
        self.preparation: dict[str, Any] = json.loads((folder / "preparation.json").read_text("utf-8"))
        self.folder = folder
        network = self.card["network"]
        self.one_by_one = bool(network.get("one_by_one"))
        if "layers" in network or "source" in network:
            self.module: nn.Module = (
                sequence(network["layers"]) if "layers" in network else build_from_source(folder, network)
            )
            self.module.load_state_dict(read_tensors(folder / "model.safetensors"))
            self.module.eval()
        else:
            try:
                self.module = torch.export.load(folder / network["program"]).module()
            except Exception as error:
                needed = f"torch {network.get('torch', 'of its time')}, and this is {torch.__version__}"
                raise RuntimeError(f"{folder / network['program']} needs {needed}: {error}") from error

    def predict(self, samples: Any, encode: Encode | None = None) -> list[dict[str, Any]]:
        """Return each sample's `prediction` (a class name or a number) and the `probabilities` of the classes.

        Of masks, the `prediction` has each pixel's class number, and the `probabilities` are [classes, ...].
        They are "" and NaN for a row that lacks a value, if training left such rows out.
        """
        targets = self.preparation["targets"]
        x = self.prepare(samples, encode)
        outputs = self.outputs(x)
        outputs[x.isnan().flatten(1).any(1)] = math.nan
        if targets["kind"] == "numbers":
            return [{"prediction": value} for value in outputs.reshape(-1, *targets["shape"]).tolist()]
        several = targets["kind"] == "labels"
        probabilities = self._probabilities(outputs)
        if targets["kind"] == "masks":
            return [{"prediction": each.argmax(0).tolist(), "probabilities": each.tolist()} for each in probabilities]
        chances = probabilities.tolist()
        names = targets["names"]
        if targets.get("text_form", {}).get("task") == "tags":
            tags = [[names[tag] for tag in row] for row in probabilities.argmax(-1).tolist()]
            return [{"prediction": row, "probabilities": each} for row, each in zip(tags, chances, strict=True)]
        if targets["kind"] == "tokens":
            return [{"probabilities": row} for row in chances]
        prefix = "" if names == [*map(str, range(len(names)))] else "output "
        names = [*names, *(f"{prefix}{number}" for number in range(len(names), probabilities.shape[1]))]
        by_name = [dict(zip(names, row, strict=True)) for row in chances]
        if several:
            return [
                {"prediction": [name for name, chance in row.items() if chance > 0.5], "probabilities": row}
                for row in by_name
            ]
        likeliest = [max(row, key=row.__getitem__) if math.isfinite(sum(row.values())) else "" for row in by_name]
        return [{"prediction": name, "probabilities": row} for name, row in zip(likeliest, by_name, strict=True)]

    def _probabilities(self, outputs: Tensor) -> Tensor:
        """Convert outputs to probabilities [s, classes, ...], or [s, t, classes] of tokens."""
        targets, scale = self.preparation["targets"], self.preparation.get("output_kind", "logits")
        kind, shape = targets["kind"], targets["shape"]
        if kind == "masks":
            outputs = outputs.reshape(len(outputs), -1, *shape[shape[0] == 1 :])
        elif kind != "tokens":
            outputs = outputs.reshape(len(outputs), -1)
        axis = -1 if kind == "tokens" else 1
        if kind != "labels" and (outputs.shape[axis] > 1 or targets["outputs"] == 1):
            return (outputs.clamp_min(1e-30).log() if scale == "probabilities" else outputs).softmax(axis)
        positive = outputs.sigmoid() if scale == "logits" else outputs.exp() if "log" in scale else outputs.clamp(0, 1)
        return positive if kind == "labels" else torch.cat([1 - positive, positive], 1)

    def outputs(self, x: Tensor) -> Tensor:
        """Run the module on prepared samples."""
        with torch.no_grad():
            return torch.cat([self.module(block) for block in x.split(1 if self.one_by_one else max(1, len(x)))])

    def prepare(self, samples: Any, encode: Encode | None = None) -> Tensor:
        """x[s, ...] as the module takes them."""
        intake = self.preparation["intake"]
        kind = intake["kind"]
        if kind == "table":
            reading = OwnModules(self.folder / "reading").imported("new_rows", fromlist=("new_features",))
            x = torch.tensor(reading.new_features(intake, samples), dtype=torch.float64)
        elif "texts" in kind or "encoder" in intake:
            samples = texts_of(samples, intake["column"]) if "texts" in kind else samples
            empty = [place for place, each in enumerate(samples, 1) if "texts" in kind and not _clean_text(each)]
            if empty:
                raise ValueError(f"text {empty[0]} is empty; fill it, or leave it out")
            x = encode_samples(samples, intake, encode)
        else:
            samples = samples.to_numpy(dtype=float, copy=True) if hasattr(samples, "to_numpy") else samples  # a frame
            x = self._images(samples, intake) if kind == "pictures" else torch.as_tensor(samples)
            x = x[None] if x.dim() == len(self.preparation["shape"]) else x
            if [*x.shape[1:]] != self.preparation["shape"]:
                raise ValueError(f"samples are {[*x.shape[1:]]}; the model takes {self.preparation['shape']}")
            if incomplete := (~x.isfinite().flatten(1).all(1)).nonzero().flatten().tolist():
                raise ValueError(f"sample {incomplete[0] + 1} has NaN or infinite values; fill them, or leave it out")
        x = self._standardise(x)
        return nn.functional.normalize(x.flatten(1)).view(x.shape) if self.preparation.get("unit_norm") else x

    def _images(self, samples: Any, intake: Mapping[str, Any]) -> Tensor:
        """Return the pixels from 0 to 1 of arrays, of image files or of Pillow images."""
        several = samples if isinstance(samples, list | tuple) else [samples]
        if several and all(isinstance(each, str | Path) or hasattr(each, "getexif") for each in several):
            reading = OwnModules(self.folder / "reading").imported("new_images", fromlist=("new_images",))
            return torch.from_numpy(reading.new_images(several, intake["shape"], intake["scales"], intake["reading"]))
        x = pixels(torch.as_tensor(samples), intake["shape"])
        if bool(((x < -1e-3) | (x > 1 + 1e-3)).any()):
            message = "floating-point pixels should be 0 to 1; divide them by 255, and do not normalise them"
            warnings.warn(message, stacklevel=2)
        return x

    def _standardise(self, x: Tensor) -> Tensor:
        scaling = self.preparation["scaling"]
        if scaling is None:
            return x.to(getattr(torch, self.preparation["dtype"]))
        dtype = getattr(torch, scaling["dtype"])
        mean, deviation = (torch.tensor(scaling[name], dtype=dtype) for name in ("mean", "deviation"))
        return ((x.to(dtype) - mean) / deviation).float()


class Framed:
    """The model as MLflow calls it: predictions are a data frame of pandas, which MLflow needs itself."""

    def __init__(self, model: ExportedModel) -> None:
        self.model = model

    def predict(self, samples: Any) -> Any:
        """A row for each sample, with its `prediction` and a column `probability NAME` for each class."""
        rows = [prediction_cells(each) for each in self.model.predict(samples)]
        return import_module("pandas").DataFrame(rows, index=samples.index if hasattr(samples, "to_dict") else None)


def prediction_cells(prediction: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten the prediction for one sample to the cells of a table."""
    chances = prediction.get("probabilities", {})
    if not isinstance(chances, Mapping):  # those of each token or pixel
        return dict(prediction)
    return {"prediction": prediction["prediction"], **{f"probability {name}": each for name, each in chances.items()}}


def sequence(layers: Sequence[Any]) -> nn.Sequential:
    """Layers of torch.nn from [[name, settings], ...]."""
    modules = (sequence(given) if name == "Sequential" else getattr(nn, name)(**given) for name, given in layers)
    return nn.Sequential(*modules)


def build_from_source(folder: Path, network: Mapping[str, Any]) -> nn.Module:
    """Build a custom module from its source in the folder."""
    module, _, name = network["source"].partition(":")
    part = getattr(OwnModules(folder / "source").imported(module, fromlist=(name,)), name)(**network["parameters"])
    return part if isinstance(part, nn.Module) else part.module(*network["made_for"])


class OwnModules(MetaPathFinder, Loader):
    """Imports the modules of a folder below a name by their hash, as Python knows a name only once in a process."""

    def __init__(self, folder: Path) -> None:
        texts = [str(path.relative_to(folder)).encode() + path.read_bytes() for path in sorted(folder.rglob("*.py"))]
        self.home = f"source_{sha256(b''.join(texts)).hexdigest()}"
        if self.home not in sys.modules:
            sys.modules[self.home] = ModuleType(self.home)
            sys.meta_path.insert(0, self)
        sys.modules[self.home].__path__ = [str(folder)]  # an earlier folder with the same files may be gone

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path) if fullname.startswith(f"{self.home}.") else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = self
        return spec

    def exec_module(self, module: ModuleType) -> None:
        """Execute a module with an `import` that finds the modules beside it, even inside functions."""
        vars(module)["__builtins__"] = {**vars(builtins), "__import__": self.imported}
        exec(compile(Path(str(module.__file__)).read_bytes(), str(module.__file__), "exec"), vars(module))

    def imported(self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        """Replace `__import__` for the modules of this folder."""
        first = name.partition(".")[0]
        if level or PathFinder.find_spec(first, sys.modules[self.home].__path__) is None:
            return __import__(name, globals, locals, fromlist, level)
        import_module(f"{self.home}.{name}")
        return __import__(f"{self.home}.{name if fromlist else first}", fromlist=fromlist or ("__name__",))


def read_tensors(path: Path) -> dict[str, Tensor]:
    """A file of safetensors: its length, a head in JSON, then the numbers."""
    data = path.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    tensors = {}
    for name, entry in json.loads(data[8:start]).items():
        if name != "__metadata__":
            first, last = (start + offset for offset in entry["data_offsets"])
            dtype = TYPES[entry["dtype"]]
            numbers = bytearray(data[first:last])
            flat = torch.frombuffer(numbers, dtype=dtype) if numbers else torch.empty(0, dtype=dtype)
            tensors[name] = flat.reshape(entry["shape"])
    return tensors


def pixels(x: Tensor, shape: Sequence[int]) -> Tensor:
    """Images [s, channels, height, width] as fractions; also of bytes, without channels, or with channels last."""
    channels, height, width = shape
    if x.shape in ((channels, height, width), (height, width), (height, width, channels)):  # a single image
        x = x[None]
    if x.dim() == 3:
        x = x[:, None]
    elif x.shape[1:] != torch.Size(shape) and x.shape[-1] == shape[0]:
        x = x.permute(0, 3, 1, 2)
    return x if x.is_floating_point() else x.float() / 255


def _clean_text(text: Any) -> str:
    return "" if text is None or text != text else str(text).strip()


def texts_of(samples: Any, column: str) -> Sequence[str]:
    """Texts, or that column of a data frame, of {column: values} or of rows {column: value}."""
    if hasattr(samples, "columns") or isinstance(samples, Mapping):
        if column not in samples:
            raise ValueError(f"the samples have no column {column!r}")
        samples = samples[column]
    rows = [samples] if isinstance(samples, str) else [*samples]
    return [text for each in rows for text in (texts_of(each, column) if isinstance(each, Mapping) else [each])]


def encode_samples(samples: Any, intake: Mapping[str, Any], encode: Encode | None) -> Tensor:
    """Samples by the encoder or tokenizer of the training, or by a function of yours that stands for it."""
    encoder = intake.get("encoder") or intake["tokenizer"]
    if encode is None and intake.get("learned") and encoder in LEARNED:
        codes = LEARNED[encoder](samples, intake)
    elif encode is None:
        raise ValueError(f"the model learned from samples through {encoder!r}; give a function that does that")
    else:
        codes = encode(samples)
    if "factor" in intake:
        return intake["factor"] * torch.as_tensor(codes).float()  # type: ignore[no-any-return]
    length = intake["length"]
    rows = [list(row) if len(row) <= length else [*row[: length - 1], row[-1]] for row in codes]
    return torch.tensor([row + [intake["padding"]] * (length - len(row)) for row in rows])


def patches(samples: Any, intake: Mapping[str, Any]) -> Tensor:
    """Compute the similarity of image patches to the learned filters, averaged over regions."""
    shape = intake["inner"]["shape"]
    x = pixels(torch.as_tensor(samples), shape)
    filters, offset = (
        torch.frombuffer(bytearray(b64decode(each["float32"])), dtype=torch.float32).reshape(each["shape"])
        for each in (intake["learned"][name] for name in ("filters", "offset"))
    )
    parameters = {"pools": 2, "threshold": 0.5, **intake["parameters"]}
    side = math.isqrt(len(filters) // shape[0])
    contrasts = nn.functional.unfold(x, side).mT
    contrasts = contrasts - contrasts.mean(-1, keepdim=True)
    contrasts = contrasts / (contrasts.square().mean(-1, keepdim=True) + 0.01).sqrt()
    contrasts = (contrasts @ filters - offset - parameters["threshold"]).relu().mT
    resemblance = contrasts.reshape(len(x), -1, shape[1] - side + 1, shape[2] - side + 1)
    return nn.functional.adaptive_avg_pool2d(resemblance, parameters["pools"]).flatten(1)


def byte_pairs(samples: Sequence[str], intake: Mapping[str, Any]) -> list[list[int]]:
    """The tokens of texts: bytes, joined by the pairs that were learned, in their order."""
    ranks = {(first, second): rank for rank, (first, second) in enumerate(intake["learned"])}
    names = dict.fromkeys([*map(chr, range(256)), *(first + second for first, second in ranks)])
    numbers = {name: number for number, name in enumerate(names)}
    rows = []
    for text in samples:
        row: list[str] = []
        for word in WORD.findall(text.lower() if intake["parameters"].get("lower", True) else text):
            tokens = [*word.encode().decode("latin-1")]
            while known := [(ranks[pair], pair) for pair in pairwise(tokens) if pair in ranks]:
                tokens = with_pair(tokens, min(known)[1])
            row += tokens
        rows.append([numbers[token] for token in [*row, "\n"]])
    return rows


def with_pair(tokens: Sequence[str], pair: tuple[str, str]) -> list[str]:
    """The tokens with every such pair as one."""
    joined: list[str] = []
    place = 0
    while place < len(tokens):
        together = tuple(tokens[place : place + 2]) == pair
        joined.append("".join(pair) if together else tokens[place])
        place += 1 + together
    return joined


LEARNED: Mapping[str, Callable[[Any, Mapping[str, Any]], Any]] = {"patches": patches, "byte_pairs": byte_pairs}
"""Encoders and tokenizers of which preparation.json has all that they need."""
