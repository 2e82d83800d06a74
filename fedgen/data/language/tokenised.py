"""Tokenised text data sets, for sentence classification and for next-token prediction."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED
from fedgen.data.dataset import Source
from fedgen.data.embedded.embeddings import build_component, pin_revision
from fedgen.data.hub_models import Revision
from fedgen.data.language.text_pairs import TokenPairs, encode_pairs
from fedgen.data.language.texts import (
    LearnedTokenizer,
    Sentences,
    Tokenizer,
    Tokens,
    cut_remark,
    owners,
    pad_tokens,
    read_test_owners,
    remarks_on_texts,
    sequences,
)
from fedgen.data.targets import ThirdReading, owner_indices
from fedgen.files.folders import locate
from fedgen.files.table import read_columns
from fedgen.registry import register

Parameters = Annotated[dict[str, object], Field(description="parameters of the tokenizer")]


def tokenizer_of(name: str, parameters: dict[str, object]) -> Tokenizer:
    made: Tokenizer = build_component("tokenizer", "data.dataset.tokenizer", name, parameters)
    return made


@register("dataset", "tokenised")
@dataclass(frozen=True, kw_only=True)
class Tokenised(Sentences):
    """Labelled sentences from two text files as token ids, for models that classify whole sentences.

    x int64[s, length], padded with the tokenizer's pad token. Sentence pairs are int64[s, 2, length], with the token
    types below the tokens.

    Raises SettingError where a file is not there or has no such columns.
    """

    tokenizer: Annotated[
        str, Field(description="tokenizer, a custom one as 'module:Class', or that of a pretrained model by its name")
    ] = "word_pieces"
    parameters: Parameters = field(default_factory=dict)
    revision: Revision = None
    length: Annotated[int, Field(ge=2, description="maximum number of tokens; longer texts are truncated")] = 64
    text_pair: Annotated[str | None, Field(description="column of the second text, for sentence pairs")] = None

    @property
    def columns(self) -> list[str]:
        return [*super().columns, *filter(None, [self.text_pair])]

    def load(self, folder: Path) -> Dataset:
        parameters = pin_revision(self.parameters, self.revision)
        tokenizer = tokenizer_of(self.tokenizer, parameters)

        if self.text_pair is not None:
            return self._pairs(folder, self.text_pair, tokenizer, parameters)
        remarks: list[str] = []

        def encode(*parts: list[str]) -> list[Tensor]:
            rows = [[*tokenizer.encode(texts, folder)] for texts in parts]
            for file, part in zip((self.train, self.test), rows, strict=True):
                remarks.extend(cut_remark(part, self.length, file, "data.dataset.length"))
            return [pad_tokens(part, self.length, tokenizer.padding) for part in rows]

        dataset = self.dataset(folder, Path(self.train).stem, encode)
        read = self.text, self.label, self.reading
        learned = tokenizer.learn(folder) if isinstance(tokenizer, LearnedTokenizer) else None
        intake = Tokens(*read, self.tokenizer, self.length, tokenizer.padding, parameters, learned)
        return replace(dataset, remarks=(*dataset.remarks, *remarks), intake=intake)

    def _pairs(self, folder: Path, column: str, tokenizer: Tokenizer, parameters: dict[str, object]) -> Dataset:
        remarks: list[str] = []

        def encode(*parts: list[str]) -> list[Tensor]:
            encoded = []
            for key, file, first in zip(("train", "test"), (self.train, self.test), parts, strict=True):
                path = locate(folder, file, f"data.dataset.{key}")
                second = read_columns(path, [self.text, self.label, column], self.reading)[2]
                x, whole = encode_pairs(tokenizer, first, second, self.length)
                remarks.extend(cut_remark(whole, self.length, file, "data.dataset.length"))
                encoded.append(x)
            return encoded

        dataset = self.dataset(folder, Path(self.train).stem, encode)
        read = self.text, self.label, self.reading
        intake = TokenPairs(*read, self.tokenizer, self.length, tokenizer.padding, parameters, pair=column)
        return replace(dataset, remarks=(*dataset.remarks, *remarks), intake=intake)


@register("dataset", "corpus")
@dataclass(frozen=True, kw_only=True)
class Corpus(Source):
    """Texts of two files, joined and cut into sequences of tokens, for models that predict the next one.

    x, y int64[s, length], y being the tokens that follow.  With `client`, the texts of each client are joined.

    Raises SettingError where a file is not there or has no such columns.
    """

    train: Annotated[str, Field(description="CSV, TSV or JSONL file in the data directory")] = "banking77/train.csv"
    test: Annotated[str, Field(description="CSV, TSV or JSONL file in the data directory")] = "banking77/test.csv"
    text: Annotated[str, Field(description="text column; without a header, its index from 0")] = "text"
    client: Annotated[str | None, Field(description="column that names the client of each training text")] = None
    tokenizer: Annotated[
        str, Field(description="tokenizer, a custom one as 'module:Class', or that of a pretrained model by its name")
    ] = "byte_pairs"
    parameters: Parameters = field(default_factory=dict)
    revision: Revision = None
    length: Annotated[int, Field(ge=2, description="number of tokens per sequence")] = 64
    reading: ThirdReading = 3

    def load(self, folder: Path) -> Dataset:
        parameters = pin_revision(self.parameters, self.revision)
        tokenizer = tokenizer_of(self.tokenizer, parameters)
        path = locate(folder, self.train, "data.dataset.train")
        test_path = locate(folder, self.test, "data.dataset.test")
        clients, client = owners(path, self.client, self.reading)
        rows, test_rows = (
            [*tokenizer.encode(read_columns(each, [self.text], self.reading)[0], folder)] for each in (path, test_path)
        )
        (x, y), whose = self._cut(rows, client, len(clients))
        test_x, test_y = sequences(test_rows, self.length)
        text_owners = owner_indices(clients, read_test_owners(test_path, [self.text], self.client, self.reading))
        remarks = remarks_on_texts([path, test_path], [self.text], self.client, self.reading)
        if self.test == Corpus.test and path.parent != test_path.parent:
            remarks += (f"the test texts are the default, {self.test}; set data.dataset.test to use your own",)
        return Dataset(
            name=Path(self.train).stem,
            x=x,
            y=y,
            test_x=test_x,
            test_y=test_y,
            classes=tokenizer.names(folder),
            kind="tokens",
            client=whose,
            clients=clients,
            test_owner=None if text_owners is None else self._find_sequence_owners(test_rows, text_owners),
            remarks=remarks,
        )

    def _find_sequence_owners(self, rows: Sequence[list[int]], text_owners: Tensor) -> Tensor | None:
        """Return the owner int64[s] of each test sequence, or -1 if it has the texts of several.

        Test texts are joined in the file's order. If that mixes most sequences, the rest would be no fair sample.
        """
        token_owners = [[owner] * len(row) for owner, row in zip(text_owners.tolist(), rows, strict=True)]
        _, target_owners = sequences(token_owners, self.length)
        has_one_owner = ((target_owners == target_owners[:, :1]) | (target_owners == IGNORED)).all(1)
        if 2 * has_one_owner.sum() < len(has_one_owner):
            return None
        return target_owners[:, 0].where(has_one_owner, -1)

    def _cut(
        self, rows: Sequence[list[int]], client: Tensor | None, clients: int
    ) -> tuple[tuple[Tensor, Tensor], Tensor | None]:
        """Return the sequences of all texts, and their owners."""
        if client is None:
            return sequences(rows, self.length), None
        order = client.argsort(stable=True).tolist()
        ends = [0, *torch.bincount(client, minlength=clients).cumsum(0).tolist()]
        each = [sequences([rows[place] for place in order[first:last]], self.length) for first, last in pairwise(ends)]
        x, y = (torch.cat(part) for part in zip(*each, strict=True))
        return (x, y), torch.repeat_interleave(torch.tensor([len(own) for own, _ in each]))
