"""Reads prompts for a language model, and compares its generated answers with the references."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import torch
from torch import Tensor

from fedgen.contracts.intake import InputReader, RawSamples
from fedgen.contracts.targets import IGNORED
from fedgen.data.embedded.embeddings import build_component
from fedgen.data.intake import ARRAYS, IMAGE_SUFFIXES, require_input
from fedgen.data.language.chat_format import ChatFormat, Decoding, Generate
from fedgen.data.language.conversations import Columns, Conversation
from fedgen.data.language.prompt_records import Record, records_of_lines, records_of_values
from fedgen.data.language.texts import PLAIN, PretrainedTokenizer, padding_mask
from fedgen.errors import SettingError
from fedgen.files.record_files import read_records


@dataclass(frozen=True)
class Prompts(InputReader):
    """Reads prompts with the parameters of the data set "chat".

    Without `is_chat`, the model continues the prompts without the chat template. `legacy` defaults to True for the
    records of older runs, which lack the field.
    """

    name: ClassVar[str] = "prompts"
    what: ClassVar[str] = "prompts: a file like that of the training data, or a .txt file with one per line"
    has_answers: ClassVar[bool] = True

    tokenizer: str
    parameters: Mapping[str, Any] = field(default_factory=dict)
    prompt: str | None = None
    completion: str | None = None
    max_new_tokens: int = 256
    answer_pattern: str | None = None
    is_chat: bool = True
    messages: str | None = None
    legacy: bool = True

    def chat_format(self) -> ChatFormat:
        """Load the tokenizer. Raises SettingError if it is not one of transformers."""
        tokenizer = build_component("tokenizer", "data.dataset.tokenizer", self.tokenizer, self.parameters)
        if not isinstance(tokenizer, PretrainedTokenizer):
            raise SettingError(
                f"data.dataset.tokenizer = {self.tokenizer!r} cannot format conversations; name a Hugging Face model"
            )
        return ChatFormat(tokenizer, self.legacy)

    def read(self, path: Path, skip: bool, folder: Path) -> Iterator[RawSamples]:
        _refuse_arrays()

    def take(self, data: Any, skip: bool, folder: Path) -> RawSamples:
        _refuse_arrays()

    @property
    def columns(self) -> Columns:
        return Columns(self.prompt, self.completion, needs_answer=False, messages=self.messages, legacy=self.legacy)

    def records(self, data: Any) -> list[Record]:
        """Return the records of a file, or of a text, a list of texts, conversations or records, or a data frame."""
        if not isinstance(data, Path):
            return records_of_values(data)
        require_input(data, self.what, (*IMAGE_SUFFIXES, *ARRAYS))
        if data.suffix.lower() in PLAIN:
            return records_of_lines(data)
        return list(read_records(data, self.columns.is_header, self.legacy))

    def tokens(self, form: ChatFormat, conversation: Conversation) -> list[int]:
        """Return the tokens that the model continues: the prompt in the chat template, or its bare last message."""
        if self.is_chat:
            return form.prompt_tokens(conversation)
        last_message = conversation.prompt[-1]["content"]
        return list(form.tokenizer.backend(last_message, verbose=False)["input_ids"])

    def exact_match(self, generate: Generate, x: Tensor, y: Tensor) -> Tensor:
        """Return float64[s]: 1 where the generated answer equals the last answer of a sample x[s, ...], y[s, t].

        An answer with unknown tokens is never matched, because the model cannot write it.
        """
        form = self.chat_format()
        samples = zip(x.cpu(), y.cpu(), strict=True)
        prompts, answers = zip(*(_split_sample(inputs, targets, form) for inputs, targets in samples), strict=True)
        limit = self.max_new_tokens
        if self.answer_pattern is None:  # a text that is much longer than its reference cannot equal it
            limit = min(limit, 2 * max(map(len, answers)) + 8)
        decoding = Decoding(limit, form.stop, form.tokenizer.backend)
        generated = [self._extract_answer(form.text(each)) for each in generate(prompts, decoding)]
        references = [self._extract_answer(form.text(each, keep_unknown=True)) for each in answers]
        is_equal = [bool(found) and found == wanted for found, wanted in zip(generated, references, strict=True)]
        return torch.tensor(is_equal, dtype=torch.float64, device=y.device)

    def _extract_answer(self, text: str) -> str | None:
        """Return the part of an answer that counts, or None if `answer_pattern` does not occur.

        That is the pattern's last match, as a model may reason before it answers: the first group, or else all of it.
        """
        if self.answer_pattern is None:
            return text
        matches = list(re.finditer(self.answer_pattern, text))
        if not matches:
            return None
        last = matches[-1]
        answer = last.group(1) if last.re.groups else last.group()
        return (answer or "").strip()  # an optional group may have matched nothing


def _refuse_arrays() -> NoReturn:
    raise SettingError("prompts have no fixed shape; `fedgen predict` generates text for them")


def _split_sample(inputs: Tensor, targets: Tensor, form: ChatFormat) -> tuple[list[int], list[int]]:
    """Return the tokens of a sample's prompt and of its last answer. `targets`[t] is IGNORED outside the answers.

    An encoder-decoder model has inputs[2, t]: the prompt, and the answer. A decoder has inputs[t], the whole
    conversation, and each target is the token that follows its input.
    """
    is_scored = targets != IGNORED
    if inputs.dim() == 2:
        prompt = inputs[0]
        is_padding = padding_mask(prompt.unsqueeze(0), form.tokenizer.padding).squeeze(0)
        return prompt[~is_padding].tolist(), targets[is_scored].tolist()

    # The last answer is the last unbroken run of scored targets.
    first = last = int(is_scored.nonzero().max())
    while first > 0 and is_scored[first - 1]:
        first -= 1

    # The targets are one token ahead of the inputs, so only they have the conversation's final token.
    conversation = [*inputs[: last + 1].tolist(), int(targets[last])]
    return form.split_last_answer(conversation, start=first + 1)
