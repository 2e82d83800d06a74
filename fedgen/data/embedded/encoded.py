"""A data set of embeddings from a frozen encoder, computed once and cached."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from fedgen.basics.notes import Topic
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset, RawTest
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.seeding import seeded
from fedgen.custom.tracebacks import format_exception
from fedgen.data.dataset import Source
from fedgen.data.embedded.custom_encoder import embed, join_batches
from fedgen.data.embedded.embeddings import (
    EncodedInputReader,
    Encoding,
    LearnedEncoder,
    Norm,
    Parts,
    build_component,
    encoder_of,
    learns_from_samples,
    module_of,
    pin_revision,
    tensors_to_base64,
)
from fedgen.data.embedded.encoder_device import (
    device_label,
    encode_on_worker,
    encoded_batches,
    encoder_device,
    worker_warnings,
)
from fedgen.data.hub_models import Revision
from fedgen.data.intake import TOGETHER
from fedgen.data.preparation import intake_of
from fedgen.data.splitting.copies import with_input_numbers
from fedgen.data.targets import reading_of
from fedgen.errors import FedgenError, SettingError
from fedgen.files.progress import say
from fedgen.lazy_samples import is_random
from fedgen.machine.device import HOST
from fedgen.machine.fast_layers import fast_layers
from fedgen.registry import find, is_pretrained, parameters, register
from fedgen.settings.label_kinds import WITH_KIND

SECOND_READINGS = {"table": 3, "images": 2, "text": 2, "tokenised": 2, "corpus": 2}
"""The readings that were the default of these data sets when that of `encoded` was 2."""

SIXTH_READINGS = {"table": 5, "text": 4, "tokenised": 4, "corpus": 3, "chat": 2}
"""The same for its reading 6."""

EIGHTH_READINGS = {"table": 7, "text": 5, "tokenised": 5}
"""The same for its reading 8."""

PART_BYTES = 512 << 20
"""The size of the samples that are sent to a worker at a time."""


@register("dataset", "encoded")
@dataclass(frozen=True, kw_only=True)
class Encoded(Source):
    """Another data set as embeddings of a frozen encoder: a registered one, or any torch.nn.Module or factory.

    x <- encoder(x), scaled to the mean length `norm`.  An encoder may learn from the training samples, never from
    labels.  Embeddings are kept in encoded/HASH.npz of the data directory, HASH being that of samples, encoder, weights
    and code; where that cannot be written they are computed again.

    Raises SettingError where the encoder cannot be made, or does not give one row of numbers a sample.
    """

    dataset: Annotated[
        str | dict[str, object], Field(description="data set that is encoded: a name, or a table with a name")
    ] = "mnist"
    encoder: Annotated[
        str, Field(description="encoder, a custom torch.nn.Module as 'module:Class', or a pretrained model by its name")
    ] = "patches"
    parameters: Annotated[dict[str, object], Field(description="parameters of the encoder")] = field(
        default_factory=dict
    )
    revision: Revision = None
    norm: Norm = 10.0
    reading: Annotated[
        Literal[0, 1, 2, 3, 4, 5, 6, 7, 8, 9],
        Field(description="version of the rules for reading samples; 0 to 8 reproduce older runs"),
    ] = 9

    def count_clients(self, folder: Path) -> int:
        return int(self.inner().count_clients(folder))

    def client_folders(self, folder: Path) -> Sequence[str]:
        return tuple(self.inner().client_folders(folder))

    def names_owners(self, folder: Path) -> bool:
        return bool(self.inner().names_owners(folder))

    def count_owners(self, folder: Path) -> int:
        return int(self.inner().count_owners(folder))

    def for_regression(self) -> Source:
        table = {"name": self.dataset} if isinstance(self.dataset, str) else self.dataset
        if table.get("name") not in WITH_KIND or (inner := self.inner()).for_regression() == inner:
            return self
        return replace(self, dataset={**table, "kind": "numbers"})

    def has_numeric_targets(self, folder: Path) -> bool:
        return bool(self.inner().has_numeric_targets(folder))

    def load(self, folder: Path) -> Dataset:
        encoding = Encoding(self.encoder, pin_revision(self.parameters, self.revision), self.norm)
        return encode_dataset(self._samples(folder), encoding, self._table(), folder)

    def _table(self) -> dict[str, object]:
        """The data set that is encoded, by its name and parameters."""
        table = {"name": self.dataset} if isinstance(self.dataset, str) else dict(self.dataset)
        name = str(table.pop("name", ""))
        rules = ReadingRules(self.reading)
        reading = None
        if not rules.has_own_version:
            reading = reading_of(parameters(find("dataset", name)), self.reading)
        elif not rules.encodes_current_files:
            reading = SECOND_READINGS.get(name)
        return {"name": name, **({} if reading is None else {"reading": reading}), **table}

    def _samples(self, folder: Path) -> Dataset:
        """Load the data set that is encoded, with remarks on what encoding does to it."""
        inner: Dataset = self.inner().load(folder).single()
        remarks = []
        if is_random(inner.x) or is_random(inner.test_x):
            remarks.append(f"{inner.name!r} is encoded only once, so its random transforms are drawn once per sample")
            source = find("dataset", str(self._table()["name"]))
            if not ReadingRules(self.reading).encodes_random_samples_as_read and reading_of(parameters(source), 2) == 2:
                inner = self.inner(reading=2).load(folder).single()  # the draws that stored runs have
        if is_pretrained(self.encoder) and inner.looks_normalised:
            remarks.append(
                Topic.DATA_SCALE.warning(
                    f"encoder {self.encoder!r} normalises its images itself, and those of {inner.name!r} have negative "
                    "pixels, so they are normalised twice; give pixels from 0 to 1"
                )
            )
        elif is_pretrained(self.encoder) and inner.looks_unscaled:
            remarks.append(
                Topic.DATA_SCALE.warning(
                    f"encoder {self.encoder!r} expects pixels from 0 to 1, and those of {inner.name!r} are far "
                    "above 1; divide them by 255, or store them as uint8"
                )
            )
        return replace(inner, remarks=(*inner.remarks, *remarks)) if remarks else inner

    def inner(self, **defaults: object) -> Any:
        """Build the data set that is encoded."""
        table = defaults | self._table()
        source = find("dataset", str(table["name"]))
        if not ReadingRules(self.reading).encodes_current_imports:
            if getattr(source, "has_custom_samples", False) and reading_of(parameters(source), 2):
                table = {"reading": max(3, self.reading)} | table
            if table["name"] == "table":
                table = {"reading": 4} | table
        if not ReadingRules(self.reading).encodes_current_clients_and_classes:
            if table["name"] in SIXTH_READINGS:
                table = {"reading": SIXTH_READINGS[str(table["name"])]} | table
            elif is_pretrained(str(table["name"])) or table["name"] == "hub":
                table = {"reading": 2} | table
            elif getattr(source, "has_custom_samples", False) and reading_of(parameters(source), 2):
                table = {"reading": 5} | table
        if not ReadingRules(self.reading).encodes_current_labels_and_domains:
            if table["name"] == "images":
                table = {"reading": 3} | table
            elif table["name"] == "table" or (
                getattr(source, "has_custom_samples", False) and reading_of(parameters(source), 2)
            ):
                table = {"reading": 6} | table
        if table["name"] in EIGHTH_READINGS and not ReadingRules(self.reading).encodes_current_categories:
            table = {"reading": EIGHTH_READINGS[str(table["name"])]} | table
        return build_component("dataset", "data.dataset.dataset", str(table.pop("name")), table)


def encode_dataset(inner: Dataset, encoding: Encoding, table: Mapping[str, object], folder: Path) -> Dataset:
    """Replace the samples of a data set, which `table` names, by their embeddings. `folder` has the cache."""
    encoder = encoder_of(encoding.name, encoding.parameters, encoding.key)
    module = cache(lambda: module_of(encoder, lambda: inner.x))
    together = encoder.together if isinstance(encoder, LearnedEncoder) else TOGETHER
    sample_encoder = _SampleEncoder(encoding, together, inner.name)
    encode = partial(_encode_samples, sample_encoder, encoder, module, inner)
    (x, test_x), factor, learned, origin = encoding.embeddings(folder, encoder, inner.sha256, encode, module)
    intake = EncodedInputReader(
        intake_of(inner), encoding.name, encoding.parameters, factor, table, tensors_to_base64(learned)
    )
    return replace(
        with_input_numbers(inner),
        name=f"{inner.name} by {encoding.name}",
        x=x,
        test_x=test_x,
        scaling=None,
        schema=None,
        intake=intake,
        raw_test=_raw_test(inner) if ":" in encoding.name else None,
        remarks=(*inner.remarks, *worker_warnings()),
        embedding_origin=replace(origin, sha256=(inner.embedding_origin or origin).sha256),
    )


def _raw_test(inner: Dataset) -> RawTest | None:
    """Return a few test samples as the encoder gets them, for the check at the end of a run."""
    raw = inner.raw_test
    if is_random(inner.test_x) or (raw is None and inner.is_converted):  # `raw_test` would change their targets
        return None
    raw = raw or RawTest(RawTest.spread(inner.test_x))
    x = inner.test_x[raw.numbers]
    return replace(raw, x=x if raw.x is None else raw.x.to(x))


def _encode_samples(
    sample_encoder: _SampleEncoder, encoder: object, make_module: Callable[[], nn.Module], inner: Dataset
) -> Parts:
    """Encode the training and the test samples, on a worker if there is one. `make_module` caches its result."""

    def list_jobs(samples: Tensor) -> Iterator[Callable[[], Tensor]]:
        fitted = make_module() if learns_from_samples(encoder) else None  # a worker builds any other encoder itself
        batch_bytes = sample_encoder.together * samples.shape[1:].numel() * samples.dtype.itemsize
        size = sample_encoder.together * max(1, PART_BYTES // batch_bytes)
        for first in range(0, len(samples), size):
            say(f"encoding {inner.name} on a worker: {first:,} of {len(samples):,} samples")
            yield partial(sample_encoder.encode_part, fitted, samples[first : first + size].clone(), first)

    def encode(samples: Tensor) -> Tensor:
        embeddings = encode_on_worker(list_jobs(samples))
        return sample_encoder.encode(make_module(), samples) if embeddings is None else embeddings

    return encode(inner.x), encode(inner.test_x)


@dataclass(frozen=True)
class _SampleEncoder:
    """Passes the samples of the data set `name` through an encoder, in batches of `together`."""

    encoding: Encoding
    together: int
    name: str

    def encode_part(self, fitted: nn.Module | None, samples: Tensor, first: int) -> Tensor:
        """The job of a worker, for the samples from number `first`."""
        if fitted is not None:
            return self.encode(fitted, samples, first)
        encoder = encoder_of(self.encoding.name, self.encoding.parameters, self.encoding.key)
        return self.encode(module_of(encoder, lambda: samples), samples, first)

    @torch.no_grad()
    def encode(self, module: nn.Module, samples: Tensor, first: int = 0) -> Tensor:
        """Return the embeddings [s, d] on the host."""
        device = encoder_device()
        encode_batch = partial(self._encode_batch, module.to(device), device, samples, first)
        batches = [slice(start, start + self.together) for start in range(0, len(samples), self.together)]

        def checked_parts() -> Iterator[Tensor]:
            parts = encoded_batches(encode_batch, batches, in_threads=":" not in self.encoding.name)
            for batch, part in zip(batches, parts, strict=True):
                done = min(batch.stop, len(samples))
                yield self.encoding.checked(part, done - batch.start, "sample")
                say(f"encoding {self.name}: {done:,} of {len(samples):,} samples")

        with fast_layers(module):
            return join_batches(checked_parts(), len(samples))

    def _encode_batch(
        self, module: nn.Module, device: torch.device, samples: Tensor, first: int, batch: slice
    ) -> Tensor:
        if ":" not in self.encoding.name:
            return embed(module, samples[batch].to(device))
        x = samples[batch].to(device, copy=True)  # which custom code may change in place
        try:
            with seeded("encoder", first + batch.start), cuda_as_host(bool(device_label()) and device == HOST):
                return embed(module, x)
        except FedgenError, torch.OutOfMemoryError:
            raise
        except Exception as error:
            raise SettingError(
                f"{self.encoding.key} {self.encoding.name!r} cannot take the samples of the data, which are "
                f"{str(x.dtype).removeprefix('torch.')}{[*x.shape[1:]]} each ({format_exception(error)})"
            ) from error
