"""Instruction data: conversations as tokens, with targets for the answers only."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED
from fedgen.data.dataset import Source
from fedgen.data.embedded.embeddings import pin_revision
from fedgen.data.hub_models import Revision
from fedgen.data.language.chat_format import ChatFormat, TokenisedConversation
from fedgen.data.language.conversations import Columns, Conversation
from fedgen.data.language.prompts import Prompts
from fedgen.data.targets import name_indices, owner_indices
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.files.parquet import SUFFIXES
from fedgen.files.progress import say
from fedgen.files.table import remarks_on
from fedgen.registry import register
from fedgen.settings.history import Historical, Since

OF_MODEL = "model"
"""The default tokenizer, which the experiment replaces with that of its pretrained model."""

TOGETHER = 500
"""The number of conversations that are tokenised between two progress reports."""


class TokenisedFile(NamedTuple):
    """The examples of a file, the owner of each, and remarks on what was truncated or changed."""

    examples: list[TokenisedConversation]
    clients: list[str]
    remarks: tuple[str, ...]


@register("dataset", "chat")
@dataclass(frozen=True, kw_only=True)
class Chat(Source):
    """Conversations or prompts with answers, in the model's chat template; only the answers count in the loss.

    For a causal model, x[s, t] has the tokens and y[s, t] the tokens that follow, IGNORED outside the answers. For an
    encoder-decoder model, x[s, 2, t] has the prompt and the answer, and y[s, t] the answer. t fits the longest sample.

    Raises SettingError with the line of a record that is not a conversation.
    """

    train: Annotated[str, Field(description="JSONL, JSON, CSV or Parquet file in the data directory")] = "train.jsonl"
    test: Annotated[str, Field(description="JSONL, JSON, CSV or Parquet file in the data directory")] = "test.jsonl"
    prompt: Annotated[str | None, Field(description="prompt column; default: recognise the layout")] = None
    completion: Annotated[str | None, Field(description="answer column; default: recognise the layout")] = None
    messages: Annotated[str | None, Field(description="column of whole conversations; default: recognise it")] = None
    client: Annotated[str | None, Field(description="column that names the client of each training record")] = None
    tokenizer: Annotated[
        str, Field(description="pretrained model whose tokenizer and chat template are used; default: the model itself")
    ] = OF_MODEL
    parameters: Annotated[dict[str, object], Field(description="parameters of the tokenizer")] = field(
        default_factory=dict
    )
    revision: Revision = None
    length: Annotated[int, Field(ge=2, description="maximum number of tokens; longer samples are truncated")] = 1024
    max_new_tokens: Annotated[int, Field(ge=1, description="maximum number of tokens of a generated answer")] = 256
    answer_pattern: Annotated[
        str | None,
        Field(description="regular expression for the part of an answer that exact_match compares; default: all"),
    ] = None
    legacy: Annotated[
        bool,
        Field(description="ignore history and masks, and tokenise as older runs did"),
        Since("0.2", before=True),
        Historical(),
    ] = False

    def load(self, folder: Path) -> Dataset:
        paths = [locate(folder, self.train, "data.dataset.train"), locate(folder, self.test, "data.dataset.test")]
        conversations = [self._read(paths[0], self.client), self._read_test(paths[1])]
        prompts = self._prompts()
        say("loading the tokenizer")
        form = prompts.chat_format()
        training, test = (self._tokenise_all(form, *each) for each in zip(conversations, paths, strict=True))
        examples = [*training.examples, *test.examples]
        width = max(max(len(each.source), len(each.tokens) - (not each.source)) for each in examples)
        x, y = _tensors(training.examples, width, form.tokenizer.padding)
        test_x, test_y = _tensors(test.examples, width, form.tokenizer.padding)
        clients, client = ((), None) if self.client is None else name_indices(np.array(training.clients))
        encodings = remarks_on(*(path for path in paths if path.suffix.lower() not in SUFFIXES))
        unused = self._note_unused([*conversations[0], *conversations[1]])
        return Dataset(
            name=Path(self.train.removesuffix(".gz")).stem,
            x=x,
            y=y,
            test_x=test_x,
            test_y=test_y,
            classes=form.tokenizer.names(folder),
            kind="tokens",
            client=client,
            clients=clients,
            test_owner=owner_indices(clients, np.array(test.clients) if any(test.clients) else None),
            remarks=tuple(dict.fromkeys((*encodings, *unused, *training.remarks, *test.remarks))),
            intake=prompts,
        )

    def _read(self, path: Path, client: str | None) -> list[Conversation]:
        if self.messages and (self.prompt or self.completion):
            raise SettingError("data.dataset has messages, and also prompt or completion; leave one layout out")
        conversations = [*Columns(self.prompt, self.completion, client, True, self.messages, self.legacy).read(path)]
        if not conversations:
            raise SettingError(f"{path} has no records; expected one conversation per line")
        return conversations

    def _read_test(self, path: Path) -> list[Conversation]:
        try:
            return self._read(path, self.client)
        except SettingError:  # a test file need not name the owners
            return self._read(path, None)

    def _note_unused(self, conversations: Sequence[Conversation]) -> tuple[str, ...]:
        counts = Counter(what for each in conversations for what in each.unused)
        counts.pop(f"the column {self.client!r}", None)
        listed = ", ".join(f"{what} ({count:,} of {len(conversations):,} records)" for what, count in counts.items())
        return (
            (Topic.UNUSED_DATA.warning(f"the model does not see {listed}; move what it needs into the messages"),)
            if counts
            else ()
        )

    def _prompts(self) -> Prompts:
        if self.tokenizer == OF_MODEL:
            raise SettingError(
                "data.dataset 'chat' needs the tokenizer of a pretrained model; set model.name, such as "
                '"HuggingFaceTB/SmolLM2-135M-Instruct", or name one in data.dataset.tokenizer'
            )
        try:
            re.compile(self.answer_pattern or "")
        except re.error as error:
            raise SettingError(
                f"data.dataset.answer_pattern = {self.answer_pattern!r} is not a regular expression ({error})"
            ) from None
        parameters = pin_revision(self.parameters, self.revision)
        prompts = Prompts(self.tokenizer, parameters, self.prompt, self.completion, self.max_new_tokens)
        return replace(prompts, answer_pattern=self.answer_pattern, messages=self.messages, legacy=self.legacy)

    def _tokenise_all(self, form: ChatFormat, conversations: Sequence[Conversation], path: Path) -> TokenisedFile:
        """Tokenise and truncate the conversations. A sample is left out if none of its answer remains."""
        examples, clients, lengths = [], [], []
        changed: dict[str, list[str]] = {}
        for number, conversation in enumerate(conversations):
            if number % TOGETHER == 0:
                say(f"tokenising {path.name}: {number:,} of {len(conversations):,} records")
            own = form.examples(conversation)
            for change in own[0].changes:
                changed.setdefault(change, []).append(conversation.place)
            for example in own:
                lengths.append(max(len(example.tokens), len(example.source)))
                if (kept := self._truncate(example)) is not None:
                    examples.append(kept)
                    clients.append(conversation.client)
        remarks = tuple(
            f"{change}, in {len(places):,} of {len(conversations):,} records, first in {places[0]}"
            for change, places in changed.items()
        )
        remedy = f"the longest has {max(lengths):,}; raise data.dataset.length"
        if not examples:
            raise SettingError(f"{path}: no sample has an answer within its first {self.length} tokens, and {remedy}")
        truncated, dropped = sum(length > self.length for length in lengths), len(lengths) - len(examples)
        remark = f"{path.name}: {truncated:,} of {len(lengths):,} samples are truncated to {self.length} tokens"
        if dropped:
            remark += f", and {dropped:,} are left out because none of their answer remains"
        return TokenisedFile(
            examples,
            clients,
            (*remarks, Topic.UNUSED_DATA.warning(f"{remark}; {remedy}")) if truncated or dropped else remarks,
        )

    def _truncate(self, example: TokenisedConversation) -> TokenisedConversation | None:
        tokens, scored, source, _ = example
        if len(source) > self.length:  # it keeps the token that ends it
            source = [*source[: self.length - 1], source[-1]]
        has_target = any(scored[0 if source else 1 : self.length])
        return TokenisedConversation(tokens[: self.length], scored[: self.length], source) if has_target else None


def _tensors(examples: Sequence[TokenisedConversation], width: int, padding: int) -> tuple[Tensor, Tensor]:
    """Return x and y, padded on the right."""
    has_source = bool(examples[0].source)
    x = np.full((len(examples), 2, width) if has_source else (len(examples), width), padding, np.int64)
    y = np.full((len(examples), width), IGNORED, np.int64)
    for row, (tokens, scored, source, _) in enumerate(examples):
        if has_source:
            x[row, 0, : len(source)] = source
            x[row, 1, : len(tokens)] = y[row, : len(tokens)] = tokens
        else:
            x[row, : len(tokens) - 1] = tokens[:-1]
            y[row, : len(tokens) - 1] = np.where(scored[1:], tokens[1:], IGNORED)
    return torch.from_numpy(x), torch.from_numpy(y)
