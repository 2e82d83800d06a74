"""Instruction data: conversations as tokens, with targets for the answers only."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import IGNORED
from fedgen.data.client_files import DataFile, FileSplit
from fedgen.data.embedded.embeddings import pin_revision
from fedgen.data.hub_models import Revision
from fedgen.data.language.chat_format import ChatFormat, TokenisedConversation
from fedgen.data.language.conversations import Columns, Conversation
from fedgen.data.language.prompts import Prompts
from fedgen.data.language.text_files import (
    TEST_SHARE,
    TRAIN,
    SampleFacts,
    TestFiles,
    TextSource,
    TrainFiles,
    records_of,
)
from fedgen.data.splitting.copies import find_originals, number_values
from fedgen.data.targets import LaterReading
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.files.progress import say
from fedgen.lazy_samples import padded_tokens
from fedgen.registry import register

OF_MODEL = "model"
"""The default tokenizer, which the experiment replaces with that of its pretrained model."""

TOGETHER = 500
"""The number of conversations that are tokenised between two progress reports."""


class TokenisedSplit(NamedTuple):
    """The examples of a split, the number of each one's conversation, and remarks on what was truncated or changed."""

    examples: list[TokenisedConversation]
    conversations: list[int]
    remarks: tuple[str, ...]


@register("dataset", "chat")
@dataclass(frozen=True, kw_only=True)
class Chat(TextSource):
    """Conversations or prompts with answers, in the model's chat template; only the answers count in the loss.

    For a causal model, x[s, t] has the tokens and y[s, t] the tokens that follow, IGNORED outside the answers. For an
    encoder-decoder model, x[s, 2, t] has the prompt and the answer, and y[s, t] the answer. t fits the longest sample.

    Raises SettingError with the line of a record that is not a conversation.
    """

    train: TrainFiles = "train.jsonl"
    test: TestFiles = "auto"
    prompt: Annotated[str | None, Field(description="prompt column; default: recognise the layout")] = None
    completion: Annotated[str | None, Field(description="answer column; default: recognise the layout")] = None
    messages: Annotated[str | None, Field(description="column of whole conversations; default: recognise it")] = None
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
    ] = False
    reading: LaterReading = 3

    @property
    def simplifies_clients(self) -> bool:
        return ReadingRules(self.reading).simplifies_chat_clients

    def default_test(self, folder: Path) -> float | str:
        if self.train != "train.jsonl":
            return TEST_SHARE
        beside = locate(folder, "train.jsonl", TRAIN).with_name("test.jsonl")
        return str(beside) if beside.exists() else TEST_SHARE

    def load(self, folder: Path) -> Dataset:
        return self.load_with_column(folder, "")

    def load_with_column(self, folder: Path, column: str) -> Dataset:
        files = self.find_files(folder, column)
        with files.decoding():
            training = [each for file in files.train.files for each in self._read(file, files.client, column)]
            test = [each for file in files.test.files for each in self._read_test(file, files.client, column)]

        # Without test files, whole conversations are held out, so that no conversation has samples in both splits.
        conversations = [*training, *test]
        owners = np.array([each.client for each in conversations])
        groups = np.array([each.group for each in conversations])
        is_in_test_file = np.arange(len(conversations)) >= len(training)
        originals = find_originals(lambda: number_values(repr(each.prompt) for each in conversations))
        facts = files.hold_out(SampleFacts(owners, groups, is_in_test_file), originals)

        # A conversation gives any number of samples. `numbers` has the index in `conversations` of each sample.
        prompts = self._prompts()
        say("loading the tokenizer")
        form = prompts.chat_format()
        examples, numbers, changes = self._tokenise_all(form, training, files.train)
        if test:
            of_test = self._tokenise_all(form, test, files.test)
            examples += of_test.examples
            numbers += [len(training) + number for number in of_test.conversations]
            changes += of_test.remarks
        facts = facts.select(numbers)

        # Without an encoder's input (`source`), inputs and targets are shifted by one token, so a row is one shorter.
        width = max(max(len(each.source), len(each.tokens) - (not each.source)) for each in examples)
        padding = form.tokenizer.padding
        has_source = bool(examples[0].source)
        x, y = _tensors([*compress(examples, ~facts.is_test)], width, padding, has_source)
        test_x, test_y = _tensors([*compress(examples, facts.is_test)], width, padding, has_source)

        remarks = (
            *self._note_unused(conversations),
            *files.note_repeated((each.client, str(each.messages)) for each in training),
            *changes,
        )
        dataset = Dataset(
            name=files.name,
            x=x,
            y=y,
            test_x=test_x,
            test_y=test_y,
            classes=form.tokenizer.names(folder),
            kind="tokens",
            remarks=tuple(dict.fromkeys(remarks)),
            intake=prompts,
        )
        return files.annotate(dataset, facts)

    def _read(self, file: DataFile, client: str | None, group: str) -> list[Conversation]:
        if self.messages and (self.prompt or self.completion):
            raise SettingError("data.dataset has messages, and also prompt or completion; leave one layout out")
        columns = Columns(self.prompt, self.completion, client, True, self.messages, self.legacy, group)
        conversations = [columns.conversation(*record) for record in records_of(file, columns.is_header, self.legacy)]
        if not conversations:
            raise SettingError(f"{file.name} has no records; expected one conversation per line")
        return [replace(each, client=file.client) for each in conversations] if file.client else conversations

    def _read_test(self, file: DataFile, client: str | None, group: str) -> list[Conversation]:
        try:
            return self._read(file, client, group)
        except SettingError:  # a test file need not name the owners
            return self._read(file, None, group)

    def _note_unused(self, conversations: Sequence[Conversation]) -> Iterator[str]:
        """Warn of unused text. Columns of metadata, such as a category, get only a note."""
        counts = Counter(what for each in conversations for what in each.unused)
        counts.pop(f"the column {self.client!r}", None)
        as_metadata = Counter(what for each in conversations for what in each.metadata)
        texts: list[str] = []
        metadata: list[str] = []
        for what, count in counts.items():
            listed = metadata if as_metadata[what] == count else texts
            listed.append(f"{what} ({count:,} of {len(conversations):,} records)")
        if texts:
            advice = "move what it needs into the messages"
            yield Topic.UNUSED_DATA.warning(f"the model does not see {', '.join(texts)}; {advice}")
        if metadata:
            yield f"the model does not see {', '.join(metadata)}"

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

    def _tokenise_all(
        self, form: ChatFormat, conversations: Sequence[Conversation], split: FileSplit
    ) -> TokenisedSplit:
        """Tokenise and truncate the conversations. A sample is left out if none of its answer remains."""
        name = Path(split.name).name
        examples = []
        numbers = []  # the conversation of each sample that is kept
        lengths = []  # of all samples, before truncation
        changed: dict[str, list[str]] = {}  # a change to the messages -> the places of the conversations that have it
        for number, conversation in enumerate(conversations):
            if number % TOGETHER == 0:
                say(f"tokenising {name}: {number:,} of {len(conversations):,} records")
            own = form.examples(conversation)
            for change in own[0].changes:
                changed.setdefault(change, []).append(conversation.place)
            for example in own:
                lengths.append(max(len(example.tokens), len(example.source)))
                if (kept := self._truncate(example)) is not None:
                    examples.append(kept)
                    numbers.append(number)

        remarks = tuple(
            f"{change}, in {len(places):,} of {len(conversations):,} records, first in {places[0]}"
            for change, places in changed.items()
        )
        remedy = f"the longest has {max(lengths):,}; raise data.dataset.length"
        if not examples:
            raise SettingError(
                f"{split.name}: no sample has an answer within its first {self.length} tokens, and {remedy}"
            )

        truncated = sum(length > self.length for length in lengths)
        dropped = len(lengths) - len(examples)
        remark = f"{name}: {truncated:,} of {len(lengths):,} samples are truncated to {self.length} tokens"
        if dropped:
            remark += f", and {dropped:,} are left out because none of their answer remains"
        if truncated or dropped:
            remarks += (Topic.UNUSED_DATA.warning(f"{remark}; {remedy}"),)
        return TokenisedSplit(examples, numbers, remarks)

    def _truncate(self, example: TokenisedConversation) -> TokenisedConversation | None:
        tokens, scored, source, _ = example
        if len(source) > self.length:  # it keeps the token that ends it
            source = [*source[: self.length - 1], source[-1]]
        has_target = any(scored[0 if source else 1 : self.length])
        return TokenisedConversation(tokens[: self.length], scored[: self.length], source) if has_target else None


def _tensors(
    examples: Sequence[TokenisedConversation], width: int, padding: int, has_source: bool
) -> tuple[Tensor, Tensor]:
    """Return x and y, padded on the right."""
    if has_source:
        answers = [each.tokens for each in examples]
        x = padded_tokens([[each.source for each in examples], answers], [padding, padding], width)
        return x, padded_tokens([answers], [IGNORED], width)
    labels = [np.where(each.scored[1:], each.tokens[1:], IGNORED) for each in examples]
    x = padded_tokens([[each.tokens[:-1] for each in examples]], [padding], width)
    return x, padded_tokens([labels], [IGNORED], width)
