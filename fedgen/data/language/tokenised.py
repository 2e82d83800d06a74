"""Tokenised text data sets, for sentence classification and for next-token prediction."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED
from fedgen.data.client_files import FileSplit
from fedgen.data.embedded.embeddings import build_component, pin_revision
from fedgen.data.hub_models import Revision
from fedgen.data.language.text_columns import TextColumns
from fedgen.data.language.text_files import SampleFacts, TextSource
from fedgen.data.language.text_pairs import TokenPairs, encode_pairs
from fedgen.data.language.texts import (
    LearnedTokenizer,
    Sentences,
    Texts,
    Tokenizer,
    Tokens,
    cut_remark,
    pad_tokens,
    sequences,
)
from fedgen.data.splitting.copies import find_originals, number_samples
from fedgen.data.targets import name_indices
from fedgen.registry import register

Parameters = Annotated[dict[str, object], Field(description="parameters of the tokenizer")]


def tokenizer_of(name: str, parameters: dict[str, object]) -> Tokenizer:
    made: Tokenizer = build_component("tokenizer", "data.dataset.tokenizer", name, parameters)
    return made


@register("dataset", "tokenised")
@dataclass(frozen=True, kw_only=True)
class Tokenised(Sentences):
    """Labelled sentences from text files as token ids, for models that classify or score whole sentences.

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
        return self.load_with_column(folder, "")

    def load_with_column(self, folder: Path, column: str) -> Dataset:
        files = self.find_files(folder, column)
        parameters = pin_revision(self.parameters, self.revision)
        tokenizer = tokenizer_of(self.tokenizer, parameters)
        remarks: list[str] = []

        def encode_split(split: FileSplit, texts: Texts) -> Tensor:
            if self.text_pair is None:
                rows = [*tokenizer.encode(texts[0], folder)]
                x = pad_tokens(rows, self.length, tokenizer.padding)
            else:
                x, rows = encode_pairs(tokenizer, texts[0], texts[1], self.length)
            remarks.extend(cut_remark(rows, self.length, split.name, "data.dataset.length"))
            return x

        with files.decoding():
            splits = files.train, files.test
            dataset = self.encoded(files, files.name, lambda *texts: [*map(encode_split, splits, texts, strict=False)])
            learned = tokenizer.learn(folder) if isinstance(tokenizer, LearnedTokenizer) else None
        read = self.text, self.label, self.reading, self.tokenizer, self.length, tokenizer.padding, parameters
        intake = Tokens(*read, learned) if self.text_pair is None else TokenPairs(*read, pair=self.text_pair)
        return replace(dataset, remarks=(*dataset.remarks, *remarks), intake=intake)


@register("dataset", "corpus")
@dataclass(frozen=True, kw_only=True)
class Corpus(TextSource):
    """Texts of files, joined and cut into sequences of tokens, for models that predict the next one.

    x, y int64[s, length], y being the tokens that follow.  The texts of each client are joined separately.

    Raises SettingError where a file is not there or has no such columns.
    """

    text: Annotated[str, Field(description="text column; without a header, its index from 0")] = "text"
    tokenizer: Annotated[
        str, Field(description="tokenizer, a custom one as 'module:Class', or that of a pretrained model by its name")
    ] = "byte_pairs"
    parameters: Parameters = field(default_factory=dict)
    revision: Revision = None
    length: Annotated[int, Field(ge=2, description="number of tokens per sequence")] = 64
    reading: Annotated[
        Literal[1, 2, 3, 4],
        Field(description="version of the rules for reading samples; 1 to 3 reproduce older runs"),
    ] = 4

    @property
    def simplifies_clients(self) -> bool:
        return ReadingRules(self.reading).simplifies_corpus_clients

    def load(self, folder: Path) -> Dataset:
        return self.load_with_column(folder, "")

    def load_with_column(self, folder: Path, column: str) -> Dataset:
        files = self.find_files(folder, column)
        tokenizer = tokenizer_of(self.tokenizer, pin_revision(self.parameters, self.revision))
        read = TextColumns.read(files, [self.text], self.reading)
        with files.decoding():
            rows = [*tokenizer.encode(read.cells[0], folder)]
            tokens = tokenizer.names(folder)
        texts = read.facts
        names, clients = files.index_owners(texts.owner[~texts.is_test], self.reading)
        texts.owner[~texts.is_test] = np.array(names)[clients.numpy()]  # one spelling for owners such as 3 and 3.0
        groups = self._group_texts(texts, clients, bool(files.test.clients))
        joined = [sequences([rows[text] for text in group], self.length) for group in groups]
        x, y = (torch.cat(part) for part in zip(*joined, strict=True))
        first_texts = np.repeat([group[0] for group in groups], [len(inputs) for inputs, _ in joined])
        facts = files.hold_out(texts.select(first_texts), find_originals(lambda: number_samples(x)))
        if files.test.files and not files.test.clients:
            test_rows = [rows[text] for text in groups[-1]]
            facts.owner[facts.is_test] = self._find_sequence_owners(test_rows, texts.owner[groups[-1]])
        test = torch.from_numpy(facts.is_test)
        dataset = Dataset(files.name, x[~test], y[~test], x[test], y[test], tokens, kind="tokens", remarks=read.remarks)
        return files.annotate(dataset, facts, self.reading)

    def _group_texts(self, facts: SampleFacts, clients: Tensor, has_client_tests: bool) -> list[list[int]]:
        """Return the numbers of the texts that are joined. The training texts come first, and have clients[s].

        These are joined by client and by the partition's column, and test texts only if each client has a test file.
        """
        training: defaultdict[tuple[int, str], list[int]] = defaultdict(list)
        for text, client in enumerate(clients.tolist()):
            training[client, facts.group[text]].append(text)
        test: defaultdict[str, list[int]] = defaultdict(list)
        for text in range(len(clients), len(facts.owner)):
            test[facts.owner[text] if has_client_tests else ""].append(text)
        return [*(training[key] for key in sorted(training)), *test.values()]

    def _find_sequence_owners(self, rows: Sequence[list[int]], text_owners: Array) -> Array:
        """Return the owner str[s] of each test sequence, or "" if it has the texts of several.

        Test texts are joined in the file's order. If that mixes most sequences, the rest would be no fair sample.
        """
        names, indices = name_indices(text_owners)
        token_owners = [[owner] * len(row) for owner, row in zip(indices.tolist(), rows, strict=True)]
        _, target_owners = sequences(token_owners, self.length)
        has_one_owner = ((target_owners == target_owners[:, :1]) | (target_owners == IGNORED)).all(1).numpy()
        is_fair = 2 * has_one_owner.sum() >= len(has_one_owner)
        return np.where(has_one_owner & is_fair, np.array(names)[target_owners[:, 0].numpy()], "")
