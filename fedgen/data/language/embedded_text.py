"""Labelled sentences from text files, as embeddings of a frozen text encoder."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.data.dataset import count_duplicates
from fedgen.data.embedded.embeddings import Encoding, Norm, Parts, TruncatingEncoder, build_component, pin_revision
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
        factors: list[float] = []

        def encode(*splits: Texts) -> Parts:
            parts = [texts for texts, *_ in splits]
            training = {*parts[0]}
            alike = sum(text in training for text in parts[1])
            if isinstance(encoder, TruncatingEncoder):
                for file, texts in zip((files.train.name, files.test.name), parts, strict=True):
                    remarks.extend(_note_truncation(texts, encoder.limit, file))
            (x, test_x), factor, _ = encoding.embeddings(
                folder, encoder, json.dumps(parts), lambda: self._encode_samples(encoder, encoding, *parts)
            )
            factors.append(factor)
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
        intake = Embedded(*read, self.encoder, factors[0], parameters)
        return replace(dataset, remarks=(*dataset.remarks, *remarks), intake=intake)

    @staticmethod
    def _encode_samples(encoder: Any, encoding: Encoding, *parts: list[str]) -> Parts:
        def rows(texts: list[str]) -> Tensor:
            return encoding.checked(torch.as_tensor(encoder.encode(texts)), len(texts), "text")

        with torch.no_grad():
            training, test = map(rows, parts)
        return training, test


def _note_truncation(texts: list[str], limit: int, file: str) -> Iterator[str]:
    """Yield a remark if texts have more words than the encoder reads. A word is at least one token."""
    lengths = [len(text.split()) for text in texts]
    if cut := sum(length > limit for length in lengths):
        yield Topic.UNUSED_DATA.warning(
            f"{file}: at least {cut:,} of {len(texts):,} texts are cut, as the encoder reads {limit} words; the "
            f"longest has {max(lengths):,}, so split them or choose another encoder"
        )
