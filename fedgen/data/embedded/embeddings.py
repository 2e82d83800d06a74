"""Helpers for data sets of embeddings: encoding once, caching by a hash of the inputs, and scaling."""

import base64
import hashlib
import inspect
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Protocol

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.contracts.dataset import EmbeddingOrigin
from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.custom.analysis.variable_hashes import UserModules, variables_read_by
from fedgen.custom.cuda_redirection import cuda_as_host, make_anywhere
from fedgen.custom.origin import is_custom, is_user_code
from fedgen.custom.torchscript import refuse_exported
from fedgen.data.archive import StoredEmbeddings, load_embeddings, store_embeddings
from fedgen.data.embedded.custom_encoder import embed, join_batches
from fedgen.data.embedded.encoder_device import cache_label
from fedgen.data.intake import TOGETHER
from fedgen.data.preparation import read_intake
from fedgen.errors import SettingError
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.parameters import Array
from fedgen.settings.error_messages import validate_params


class TextEncoder(Protocol):
    """The protocol of the "text_encoder" components."""

    def encode(self, texts: Sequence[str]) -> Array:
        """Return the embeddings [texts, features]."""
        ...


class TruncatingEncoder(ABC):
    """A text encoder that truncates long texts."""

    @property
    @abstractmethod
    def limit(self) -> int:
        """The maximum number of words that are read."""


class LearnedEncoder(ABC):
    """An encoder that can be rebuilt from its learned tensors, without the samples. `together` is its batch size."""

    together: ClassVar[int] = TOGETHER

    @property
    @abstractmethod
    def learned(self) -> tuple[str, ...]:
        """The names of the module's learned tensors."""

    @abstractmethod
    def restored(self, learned: Mapping[str, Tensor]) -> nn.Module:
        """Rebuild the module from its learned tensors."""


Norm = Annotated[
    Annotated[float, Field(gt=0)] | Literal["none"] | None,
    Field(description="mean L2 norm of a training embedding; none: embeddings are not scaled"),
]

Parts = tuple[Tensor, Tensor]
"""The tensors of the training and the test set."""


class ScaledEmbeddings(NamedTuple):
    """Embeddings, the factor that they were multiplied by, and what their encoder has learned, see `LearnedEncoder`."""

    parts: Parts
    factor: float
    learned: Mapping[str, Tensor]
    origin: EmbeddingOrigin


@dataclass(frozen=True)
class Encoding:
    """An encoder's name and parameters, and the mean L2 norm to which its embeddings are scaled. `key` names it."""

    name: str
    parameters: Mapping[str, object]
    norm: Norm
    key: str = "data.dataset.encoder"

    def embeddings(
        self,
        folder: Path,
        encoder: object,
        content: str,
        encode: Callable[[], Parts],
        module: Callable[[], nn.Module] | None = None,
    ) -> ScaledEmbeddings:
        """Return the scaled result of `encode`, cached in encoded/HASH.npz if the data directory is writable.

        `content` identifies the samples, and `module` builds the encoder whose learned tensors are cached too.
        """
        key = self._hash(encoder, content)
        path = folder / "encoded" / f"{key}.npz"
        names = encoder.learned if isinstance(encoder, LearnedEncoder) and module is not None else ()
        stored = load_embeddings(path, names) if key else None
        if stored is None:
            parts = encode()
            state = module().state_dict() if names and module is not None else {}
            stored = StoredEmbeddings(*parts, {name: state[name].cpu() for name in names})
            stored = store_embeddings(path, stored) if key else stored
        x, test_x, learned = stored
        factor = 1.0 if self.norm is None or self.norm == "none" else self.norm / float(x.norm(dim=1).mean())
        return ScaledEmbeddings((factor * x, factor * test_x), factor, learned, EmbeddingOrigin.of(content, x))

    def _hash(self, encoder: object, content: str) -> str:
        """Hash everything that the embeddings depend on: samples, encoder, code, device, kernel and weights.

        How samples are grouped into batches follows from the encoder's code and parameters.

        Return "" for custom code that reads what cannot be hashed, whose embeddings are then not cached.
        """
        named = [content, self.name, dict(self.parameters), torch.__version__]
        digest = hashlib.sha256(json.dumps(named, sort_keys=True).encode() + cache_label().encode())
        parts = encoder.modules() if isinstance(encoder, nn.Module) else [encoder]
        for kind in dict.fromkeys(map(type, parts)):  # the code of libraries counts by its files
            with suppress(TypeError, OSError):  # it has none, as in a notebook
                source = inspect.getfile(kind)
                digest.update(b"" if is_user_code(source) else Path(source).read_bytes())
        if isinstance(encoder, nn.Module) or is_custom(encoder):
            variables = variables_read_by({"encoder": encoder}, UserModules())
            if variables.unknown:
                return ""
            digest.update(json.dumps(variables.hashes, sort_keys=True).encode())
        return digest.hexdigest()[:32]

    def checked(self, rows: Tensor, count: int, samples: str) -> Tensor:
        """Validate the encoder's output and return it as float32[count, features]."""
        if rows.dim() != 2 or len(rows) != count or not rows.is_floating_point():
            raise SettingError(
                f"{self.key} {self.name!r} gives {tuple(rows.shape)} of {rows.dtype} for {count} {samples}s; "
                f"expected one row of numbers a {samples}, [{samples}s, features]"
            )
        return rows.float()


def encoder_of(name: str, parameters: Mapping[str, object], key: str = "data.dataset.encoder") -> Any:
    """Build an encoder with a fixed seed, so that random weights are the same in every process."""
    with own_global_generators():
        seed_global_generators(0)
        return make_anywhere(partial(build_component, "encoder", key, name, parameters))


def is_fitted(name: str, parameters: Mapping[str, object]) -> bool:
    """Return whether an encoder may learn from the training samples."""
    return learns_from_samples(encoder_of(name, parameters))


def learns_from_samples(encoder: object) -> bool:
    return bool(encoder.learned) if isinstance(encoder, LearnedEncoder) else not isinstance(encoder, nn.Module)


def module_of(encoder: Any, training: Callable[[], Tensor]) -> nn.Module:
    """Return an encoder's module in evaluation mode. `training` loads the samples that it may be fitted to."""
    module: nn.Module = encoder if isinstance(encoder, nn.Module) else encoder.module(training())
    refuse_exported(module)
    return module.eval()


def build_component(kind: str, key: str, name: str, params: Mapping[str, object]) -> Any:
    """Build a registered component with validated parameters. Errors name the setting `key`."""
    return registry.build(
        kind, name, validate_params(registry.parameters(registry.find(kind, name)), params, name, key)
    )


def pin_revision(parameters: Mapping[str, object], revision: str | None) -> dict[str, object]:
    """The parameters of an encoder or tokenizer, with the revision that a data set names beside it."""
    return {**parameters} if revision is None else {**parameters, "revision": revision}


def tensors_to_base64(tensors: Mapping[str, Tensor]) -> dict[str, Json]:
    """Serialise tensors as their shapes and base64 of their little-endian float32 values."""
    return {
        name: {
            "shape": [*tensor.shape],
            "float32": base64.b64encode(tensor.detach().cpu().numpy().astype("<f4").tobytes()).decode(),
        }
        for name, tensor in tensors.items()
    }


def read(record: Mapping[str, Any]) -> dict[str, Tensor]:
    """Invert `tensors_to_base64`. Raises KeyError, TypeError or ValueError if the record is damaged."""
    tensors = {}
    for name, entry in record.items():
        numbers = np.frombuffer(base64.b64decode(entry["float32"]), "<f4").astype(np.float32)
        tensors[name] = torch.from_numpy(numbers).reshape(entry["shape"])
    return tensors


@dataclass(frozen=True)
class EncodedInputReader(InputReader):
    """Reads new samples with `inner`, encodes them as the data set "encoded" did, and multiplies them by `factor`.

    The encoder is rebuilt from `learned` if possible, or else fitted again to the training samples of `dataset`.
    """

    name: ClassVar[str] = "encoded samples"
    what: ClassVar[str] = "samples for an encoder"

    inner: InputReader
    encoder: str
    parameters: Mapping[str, Any]
    factor: float
    dataset: Mapping[str, Any]
    learned: Mapping[str, Any] = field(default_factory=dict)

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        module = self.module(folder)
        for raw in self.inner.read(path, skip, folder):
            yield self._encode_samples(module, raw)

    def read_labelled(self, path: Path, folder: Path) -> Iterator[RawSamples]:
        module = self.module(folder)
        for raw in self.inner.read_labelled(path, folder):
            yield self._encode_samples(module, raw)

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        return self._encode_samples(self.module(folder), self.inner.take(data, skip, folder))

    def module(self, folder: Path) -> nn.Module:
        """Build the encoder, on the host and in evaluation mode."""

        def training() -> Tensor:
            named = {key: value for key, value in self.dataset.items() if key != "name"}
            x: Tensor = (
                build_component("dataset", "data.dataset.dataset", self.dataset["name"], named).load(folder).single().x
            )
            return x

        encoder = encoder_of(self.encoder, self.parameters)
        if isinstance(encoder, LearnedEncoder) and (self.learned or not encoder.learned):
            return encoder.restored(read(self.learned)).eval()
        return module_of(encoder, training).cpu()

    def _encode_samples(self, module: nn.Module, raw: RawSamples) -> RawSamples:
        x = torch.from_numpy(np.array(raw.x))
        x = x.float() if x.is_floating_point() else x
        with torch.no_grad(), cuda_as_host(":" in self.encoder), fast_layers(module):
            embeddings = join_batches((embed(module, batch) for batch in x.split(TOGETHER)), len(x)).float()
        return replace(raw, x=(self.factor * embeddings).numpy())

    def record(self) -> dict[str, Json]:
        return {**vars(self), "inner": {"kind": self.inner.name, **self.inner.record()}}

    def private_record(self) -> dict[str, Json]:
        return self.inner.private_record()

    def with_private_record(self, record: Mapping[str, Any]) -> InputReader:
        return replace(self, inner=self.inner.with_private_record(record))

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> EncodedInputReader:
        return cls(**{**record, "inner": read_intake(record["inner"])})
