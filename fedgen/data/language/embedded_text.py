"""Labelled sentences from text files, as embeddings of a frozen text encoder."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import count_duplicates
from fedgen.data.embedded.embeddings import (
    Encoding,
    Norm,
    Parts,
    ScaledEmbeddings,
    TruncatingEncoder,
    build_component,
    pin_revision,
)
from fedgen.data.embedded.encoder_device import encode_on_worker, worker_warnings
from fedgen.data.hub_models import Revision
from fedgen.data.language.texts import Embedded, Sentences, Texts
from fedgen.registry import register


@register("dataset", "text")
@dataclass(frozen=True, kw_only=True)
class EmbeddedSentences(Sentences):
    """Sentences with labels from text files, as embeddings of a frozen text encoder.

    Files are separated by commas or tabs, may be compressed by gzip, and may lack a header.  The encoder is a
    registered one, or a class of your own as 'module:Class' whose encode(texts) gives one row of numbers a text.
    Embeddings are kept in encoded/HASH.npz of the data directory, HASH being that of texts, encoder, parameters and
    code.

    Raises SettingError where a file is not there or has no such columns, or the encoder does not fit.
    """

    encoder: Annotated[
        str,
        Field(description="text encoder, a custom class as 'module:Class', or a pretrained model by its name"),
    ] = "minilm"
    parameters: Annotated[dict[str, object], Field(description="parameters of the encoder")] = field(
        default_factory=dict
    )
    revision: Revision = None
    norm: Norm = 10.0

    def load(self, folder: Path) -> Dataset:
        return self.load_with_column(folder, "")

    def load_with_column(self, folder: Path, column: str) -> Dataset:
        files = self.find_files(folder, column)
        parameters = pin_revision(self.parameters, self.revision)
        encoder = build_component("text_encoder", "data.dataset.encoder", self.encoder, parameters)
        encoding = Encoding(self.encoder, parameters, self.norm)

        remarks: list[str] = []
        results: list[ScaledEmbeddings] = []

        def encode(*splits: Texts) -> Parts:
            parts = [texts for texts, *_ in splits]
            training = {*parts[0]}
            alike = sum(text in training for text in parts[1])
            if isinstance(encoder, TruncatingEncoder):
                for file, texts in zip((files.train.name, files.test.name), parts, strict=True):
                    remarks.extend(_note_truncation(texts, encoder.limit, file))
            compute = partial(_encode_splits, encoder, encoding, parts)
            results.append(encoding.embeddings(folder, encoder, json.dumps(parts), compute))
            x, test_x = results[0].parts
            if alike and not count_duplicates(x, test_x):  # an encoder may round them differently
                remarks.append(
                    Topic.LEAK.warning(
                        f"{alike:,} of {len(parts[1]):,} texts of {files.test.name} are also in {files.train.name}; "
                        "remove them from one file"
                    )
                )
            return x, test_x

        dataset = self.encoded(files, f"{files.name} by {self.encoder}", encode)
        read = self.text, self.label, self.reading
        intake = Embedded(*read, self.encoder, results[0].factor, parameters)
        remarks += worker_warnings()
        return replace(dataset, remarks=(*dataset.remarks, *remarks), intake=intake, embedding_origin=results[0].origin)


def _encode_splits(encoder: Any, encoding: Encoding, splits: list[list[str]]) -> Parts:
    """Encode the training and the test texts, on a worker if there is one."""

    def encode(texts: list[str]) -> Tensor:
        embeddings = encode_on_worker([partial(_encode_texts, None, encoding, texts)])
        return _encode_texts(encoder, encoding, texts) if embeddings is None else embeddings

    training, test = map(encode, splits)
    return training, test


@torch.no_grad()
def _encode_texts(encoder: Any, encoding: Encoding, texts: list[str]) -> Tensor:
    """Return the embeddings [s, d] on the host. Without an `encoder`, this builds one, as a worker must."""
    if encoder is None:
        encoder = build_component("text_encoder", encoding.key, encoding.name, encoding.parameters)
    return encoding.checked(torch.as_tensor(encoder.encode(texts)).cpu(), len(texts), "text")


def _note_truncation(texts: list[str], limit: int, file: str) -> Iterator[str]:
    """Yield a remark if texts have more words than the encoder reads. A word is at least one token."""
    lengths = [len(text.split()) for text in texts]
    if cut := sum(length > limit for length in lengths):
        yield Topic.UNUSED_DATA.warning(
            f"{file}: at least {cut:,} of {len(texts):,} texts are cut, as the encoder reads {limit} words; the "
            f"longest has {max(lengths):,}, so split them or choose another encoder"
        )
