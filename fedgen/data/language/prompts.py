"""Reads prompts for a language model, and compares its generated answers with the references."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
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
from fedgen.data.language.texts import PLAIN, PretrainedTokenizer, padding_mask
from fedgen.errors import SettingError
from fedgen.files.record_files import read_records
from fedgen.files.text import read_text
from fedgen.files.values import Frame

Record = tuple[str, Mapping[str, Any]]
"""(where a prompt is from, its columns)."""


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
        if isinstance(data, Path):
            if require_input(data, self.what, (*IMAGE_SUFFIXES, *ARRAYS)).suffix.lower() not in PLAIN:
                return [*read_records(data, self.columns.is_header, self.legacy)]
            lines = enumerate(re.split("\r*\n|\r", read_text(data).content), 1)
            return [(f"{data}, line {number}", {"prompt": line}) for number, line in lines if line.strip()]
        if isinstance(data, Frame):
            data = {name: [*data[name]] for name in data.columns}
        if isinstance(data, Mapping) and not _is_record(data):
            if len({*map(len, data.values())}) > 1:
                raise SettingError("the columns have different lengths; give each of them one value per prompt")
            data = [dict(zip(data, values, strict=True)) for values in zip(*data.values(), strict=True)]
        if isinstance(data, str | Mapping) or _is_conversation(data):
            data = [data]
        rows = [each if isinstance(each, Mapping) else {"prompt": each} for each in data]
        return [(f"prompt {number}", row) for number, row in enumerate(rows, 1)]

    def tokens(self, form: ChatFormat, conversation: Conversation) -> list[int]:
        if self.is_chat:
            return form.prompt_tokens(conversation)
        return list(form.tokenizer.backend(conversation.prompt[-1]["content"], verbose=False)["input_ids"])

    def exact_match(self, generate: Generate, x: Tensor, y: Tensor) -> Tensor:
        """Return float64[s]: 1 where the generated answer equals the last answer of a sample x[s, ...], y[s, t].

        An answer with unknown tokens is never matched, because the model cannot write it.
        """
        form = self.chat_format()
        prompts, answers = zip(*_last_answers(x.cpu(), y.cpu(), form), strict=True)
        limit = self.max_new_tokens
        if self.answer_pattern is None:  # a text that is much longer than its reference cannot equal it
            limit = min(limit, 2 * max(map(len, answers)) + 8)
        decoding = Decoding(limit, form.stop, form.tokenizer.backend)
        generated = [self._extract_answer(form.text(each)) for each in generate(prompts, decoding)]
        references = [self._extract_answer(form.text(each, keep_unknown=True)) for each in answers]
        is_equal = [bool(found) and found == wanted for found, wanted in zip(generated, references, strict=True)]
        return torch.tensor(is_equal, dtype=torch.float64, device=y.device)

    def _extract_answer(self, text: str) -> str | None:
        """Return the part of an answer that counts, or None if the pattern does not occur."""
        if self.answer_pattern is None:
            return text
        matches = [*re.finditer(self.answer_pattern, text)]
        return (matches[-1][bool(matches[-1].re.groups)] or "").strip() if matches else None


def _refuse_arrays() -> NoReturn:
    raise SettingError("prompts have no fixed shape; `fedgen predict` generates text for them")


def _is_conversation(data: Any) -> bool:
    return isinstance(data, Sequence) and any(isinstance(each, Mapping) and "role" in each for each in data)


def _is_record(data: Mapping[str, Any]) -> bool:
    """Return whether a mapping is one record rather than {column: values}."""
    return any(isinstance(value, str) or _is_conversation(value) for value in data.values())


def _last_answers(x: Tensor, y: Tensor, form: ChatFormat) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of the prompt and of the last answer of each sample."""
    for inputs, targets in zip(x, y, strict=True):
        scored = (targets != IGNORED).nonzero().flatten().tolist()
        if inputs.dim() == 2:
            yield inputs[0][~padding_mask(inputs[:1], form.tokenizer.padding)[0]].tolist(), targets[scored].tolist()
            continue
        start = next(place for place in reversed(scored) if not place or targets[place - 1] == IGNORED)
        yield form.split_last_answer([*inputs[: scored[-1] + 1].tolist(), int(targets[scored[-1]])], start + 1)
