"""Converts the records of instruction data, in any of the usual layouts, to conversations.

A record has `messages`, ShareGPT's `conversations`, `prompt` and `completion` (texts or lists of messages), Alpaca's
`instruction`, `input`, `output` and `history`, or Dolly's `context` and `response`. A column `system` adds a system
message. Texts are normalised to NFC, and cells of a table lose their surrounding blanks unless they are indented or
have several lines.
"""

import ast
import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np

from fedgen.errors import SettingError, suggest
from fedgen.files.record_files import read_records
from fedgen.files.table import matching_name

Message = dict[str, str]
"""{"role": "system", "user" or "assistant", "content": the text}, as chat templates take it."""

Turn = tuple[Message, bool]
"""A message, and whether it counts in the loss if it is an answer."""

ROLES = {
    **{"system": "system", "developer": "system"},
    **{"user": "user", "human": "user"},
    **{"assistant": "assistant", "gpt": "assistant", "model": "assistant"},
}

LISTS = ("messages", "conversations")
"""Columns that hold a whole conversation."""

PAIRS = (("prompt", "completion"), ("instruction", "output"), ("instruction", "response"), ("prompt", "response"))
"""Columns that hold a prompt and its answer."""

CONTEXTS = ("input", "context")
"""Columns whose text follows the instruction."""

MASKS = ("weight", "loss_mask", "loss", "train", "training")
"""Fields of a message that keep an answer out of the loss if they are 0 or false."""

METADATA = re.compile(r"\s*(\S{1,40}\s+){0,3}\S{1,40}\s*")
"""A value of up to four words, such as a category or an identifier."""


@dataclass(frozen=True)
class Conversation:
    """The messages of one record. `place` names its file and line, and `client` its owner.

    `masked` has the indices of answers that are only context, and `unused` describes the ignored fields, of which
    `metadata` are the columns with a label or an identifier. `group` is the value of the partition's column.
    """

    place: str
    messages: tuple[Message, ...]
    client: str = ""
    masked: frozenset[int] = frozenset()
    unused: tuple[str, ...] = ()
    metadata: tuple[str, ...] = ()
    group: str = ""

    @property
    def answer(self) -> str | None:
        """The last message, if it is the assistant's."""
        return self.messages[-1]["content"] if self.messages[-1]["role"] == "assistant" else None

    @property
    def prompt(self) -> tuple[Message, ...]:
        """The messages before `answer`."""
        return self.messages if self.answer is None else self.messages[:-1]


@dataclass(frozen=True)
class Columns:
    """The columns that the experiment names. The layout of a record without `prompt` is recognised by its columns.

    needs_answer: Whether records are for training or evaluation. Prompts for generation need no answer.
    legacy: Read as older runs did: without history and masks, and without contexts if `prompt` is named.
    group: The column by which the conversations are partitioned, which a record may lack.
    """

    prompt: str | None = None
    completion: str | None = None
    client: str | None = None
    needs_answer: bool = True
    messages: str | None = None
    legacy: bool = False
    group: str = ""

    def read(self, path: Path) -> Iterator[Conversation]:
        """Yield the conversations of a file. Raises SettingError with the first line that holds none."""
        for place, record in read_records(path, self.is_header, self.legacy):
            yield self.conversation(place, record)

    def conversation(self, place: str, record: Mapping[str, Any]) -> Conversation:
        """Convert one record. Raises SettingError that begins with `place`."""
        unused: list[str] = []
        rest = dict(record)
        try:
            client = (
                "" if self.client is None else _text(_take_required(dict(record), self.client), self.client).strip()
            )
            group = _take(dict(record), self.group) if self.group else None
            group = "" if group is None else _text(group, self.group).strip()
            turns = self._turns(rest, unused)
            messages = self._until_last_answer(turns)
        except ValueError as error:
            raise SettingError(f"{place}: {error}") from None
        if self.group:
            _take(rest, self.group)
        values = {f"the column {name!r}": value for name in [*rest] if (value := _take(rest, name)) is not None}
        metadata = tuple(column for column, value in values.items() if _is_metadata(value))
        unused += values
        unused += ["messages after the last answer"] * (len(messages) < len(turns))
        masked = frozenset(number for number, (_, counts) in enumerate(turns) if not (counts or self.legacy))
        return Conversation(place, messages, client, masked, tuple(dict.fromkeys(unused)), metadata, group)

    def is_header(self, names: Collection[str]) -> bool:
        return bool(self._layouts(names))

    @property
    def _named(self) -> tuple[str, ...]:
        """The layout that the experiment names, if any."""
        if self.messages:
            return (self.messages,)
        return (self.prompt or "prompt", self.completion or "completion") if self.prompt or self.completion else ()

    def _layouts(self, names: Collection[str]) -> list[tuple[str, ...]]:
        """Return the layouts that have their columns among these: (messages,) or (prompt, answer)."""
        known: list[tuple[str, ...]] = [*((name,) for name in LISTS), *PAIRS]
        if self._named:
            known = [self._named] if self.needs_answer else [self._named, *known]
        needed = 2 if self.needs_answer else 1
        return [each for each in known if all(matching_name(name, names) in names for name in each[:needed])]

    def _turns(self, record: dict[str, Any], unused: list[str]) -> list[Turn]:
        """Return all messages. Their columns are removed from `record`, and their other fields added to `unused`."""
        layouts = self._layouts(record)
        if not layouts:
            raise ValueError(self._no_layout(record))
        first, *second = max(layouts, key=lambda names: all(_take(dict(record), name) is not None for name in names))
        answers: list[Turn] = []
        whole = dict(record)
        prompt = _take_required(record, first)
        if second and (self.needs_answer or _take(dict(record), second[0]) is not None):
            answer = _take_required(whole, second[0])
            _take(record, second[0])
            listed = _parse_turns(answer, second[0], unused)
            answers = listed or [({"role": "assistant", "content": _text(answer, second[0])}, True)]
        turns = _parse_turns(prompt, first, unused, is_list=not second)
        if turns is None:
            is_alpaca = first == "instruction" and not self.prompt if self.legacy else first.lower() == "instruction"
            contexts = [(_take(record, name), name) for name in CONTEXTS if is_alpaca]
            parts = [_text(value, name) for value, name in ((prompt, first), *contexts) if value is not None]
            history = [] if self.legacy else _history(record, unused)
            turns = [*history, ({"role": "user", "content": "\n\n".join(parts)}, True)]
        elif second:  # as in TRL, only the completion counts
            turns = [(message, False) for message, _ in turns]
        if turns[0][0]["role"] != "system" and (system := _take(record, "system")) is not None:
            turns.insert(0, ({"role": "system", "content": _text(system, "system")}, True))
        return [*turns, *answers]

    def _until_last_answer(self, turns: list[Turn]) -> tuple[Message, ...]:
        messages = tuple(message for message, _ in turns)
        if not self.needs_answer and (len(messages) > 1 or messages[0]["role"] != "assistant"):
            return messages
        answers = [number for number, message in enumerate(messages) if number and message["role"] == "assistant"]
        if not answers:
            raise ValueError("no message of the role 'assistant' follows a prompt; add the answer, or delete the line")
        if not (answers := [number for number in answers if turns[number][1] or self.legacy]):
            raise ValueError("every answer has the weight 0 or is masked; unmask one, or delete the line")
        return messages[: answers[-1] + 1]

    def _no_layout(self, names: Collection[str]) -> str:
        if self._named:
            missing = next(name for name in self._named if matching_name(name, names) not in names)
            return f"there is no column {missing!r}; {suggest(missing, names)}"
        return (
            f"expected the columns messages, prompt and completion, or instruction and output, but found "
            f"{', '.join(map(repr, names)) or 'none'}; name others with data.dataset.prompt and "
            "data.dataset.completion, or with data.dataset.messages"
        )


def _take(record: dict[str, Any], name: str) -> Any:
    """Remove a column and return its value, or None if it is missing or empty."""
    value = record.pop(name if name in record else matching_name(name, record), None)
    value = value.tolist() if isinstance(value, np.ndarray) else value  # as pandas reads the lists of Parquet
    is_empty = value != value or value in ([], {}) or (isinstance(value, str) and not value.strip())  # pandas has NaN
    return None if is_empty else value


def _is_metadata(value: Any) -> bool:
    """Return whether a value is a number or a short name, such as a category, rather than text for the model."""
    return isinstance(value, int | float) or (isinstance(value, str) and METADATA.fullmatch(value) is not None)


def _take_required(record: dict[str, Any], name: str) -> Any:
    if matching_name(name, record) not in record:
        raise ValueError(f"there is no column {name!r}; {suggest(name, record)}")
    if (value := _take(record, name)) is None:
        raise ValueError(f"{name!r} is empty; fill it, or delete the line")
    return value


def _text(value: Any, name: str) -> str:
    """Return a string, a number, or the joined parts of [{"type": "text", "text": ...}], in Unicode's NFC."""
    if isinstance(value, list) and all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in value):
        value = "".join(part["text"] for part in value)
    if not isinstance(value, str | int | float):
        raise ValueError(f"{name!r} must be text, but is {value!r:.40}")
    text = json.dumps(value) if isinstance(value, bool) else str(value)
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{name!r} has half of a surrogate pair, {text[error.start]!a}; delete it") from None
    return normalize("NFC", text)


def _parse_list(value: Any) -> Any:
    """Return the list in a CSV cell, which has it as JSON or as pandas prints it, or else the value."""
    for parse in (json.loads, ast.literal_eval) if isinstance(value, str) else ():
        with suppress(ValueError, SyntaxError, TypeError):
            return parse(value.strip())
    return value


def _history(record: dict[str, Any], unused: list[str]) -> list[Turn]:
    """Take Alpaca's earlier turns, [[prompt, answer], ...] or messages. A column with anything else is left."""
    value = _parse_list(_take(dict(record), "history"))
    if not isinstance(value, list) or any(isinstance(each, str) for each in value):
        return []
    _take(record, "history")
    if all(isinstance(pair, list | tuple | np.ndarray) and len(pair) == 2 for pair in value):
        roles = ("user", "assistant")
        value = [{"role": role, "content": text} for pair in value for role, text in zip(roles, pair, strict=True)]
    return _parse_turns(value, "history", unused) or []


def _parse_turns(value: Any, name: str, unused: list[str], is_list: bool = False) -> list[Turn] | None:
    """Return the messages of a list, or None for a text, which is an error if `is_list` is set."""
    value = _parse_list(value) if is_list else value
    if not isinstance(value, list) or not value:
        if is_list:
            raise ValueError(f'{name!r} must be a list of {{"role": ..., "content": ...}}, but is {value!r:.40}')
        return None
    return [_turn(each, f"message {number} of {name!r}", unused) for number, each in enumerate(value, 1)]


def _turn(value: Any, name: str, unused: list[str]) -> Turn:
    """Convert {"role", "content"}, or ShareGPT's {"from", "value"}. Only a system message may be empty."""
    keys = ("from", "value") if isinstance(value, Mapping) and "role" not in value else ("role", "content")
    if not isinstance(value, Mapping) or keys[0] not in value:
        raise ValueError(f'{name} must be {{"role": ..., "content": ...}}, but is {value!r:.40}')
    role = ROLES.get(str(value[keys[0]]).strip().lower())
    if role is None:
        raise ValueError(f"{name} has the role {value[keys[0]]!r}; use system, user or assistant")
    if value.get("tool_calls"):
        raise ValueError(f"{name} has tool calls, which are not supported; write them into its content")
    if role == "assistant" and value.get("weight") not in (None, 0, 1):
        raise ValueError(f"{name} has the weight {value['weight']!r}, and all answers count equally; write 0 or 1")
    content = "" if value.get(keys[1]) is None else _text(value[keys[1]], keys[1])
    if role != "system" and not content.strip():
        raise ValueError(f"{name} has no content; fill it, or delete the line")
    masks = {key: value[key] for key in MASKS if value.get(key) in ((0, 1) if role == "assistant" else (0,))}
    rest = {key: each for key, each in value.items() if key not in (*keys, *masks)}
    for part in value[keys[1]] if isinstance(value.get(keys[1]), list) else ():
        rest |= {key: each for key, each in part.items() if key not in ("type", "text")}
    unused += [f"the field {key!r} of {role} messages" for key in [*rest] if _take(rest, key) is not None]
    return {"role": role, "content": content}, all(masks.values())
