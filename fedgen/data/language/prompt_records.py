"""Turns the prompts of a text file, or those that a program passes, into records like those of a data file."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fedgen.errors import SettingError
from fedgen.files.text import read_text
from fedgen.files.values import Frame

Record = tuple[str, Mapping[str, Any]]
"""(where a prompt is from, its columns)."""


def records_of_lines(path: Path) -> list[Record]:
    """Return a record for each line of a text file that is not blank."""
    lines = re.split("(?<!\r)\r*+\n|\r", read_text(path).content)
    return [(f"{path}, line {number}", {"prompt": line}) for number, line in enumerate(lines, 1) if line.strip()]


def records_of_values(data: Any) -> list[Record]:
    """Return the records of one prompt, of several, or of a table: a data frame or {column: values}.

    A prompt is a text, a conversation (a list of messages) or a record ({column: value}).

    >>> records_of_values("Hello"), records_of_values({"question": ["Why?", "How?"]})[1]
    ([('prompt 1', {'prompt': 'Hello'})], ('prompt 2', {'question': 'How?'}))
    """
    if isinstance(data, Frame):
        return records_of_values({name: list(data[name]) for name in data.columns})
    if isinstance(data, Mapping) and not _is_record(data):
        return records_of_values(_rows_of(data))
    is_one_prompt = isinstance(data, str | Mapping) or _is_conversation(data)
    prompts = [data] if is_one_prompt else data
    rows = [prompt if isinstance(prompt, Mapping) else {"prompt": prompt} for prompt in prompts]
    return [(f"prompt {number}", row) for number, row in enumerate(rows, 1)]


def _rows_of(columns: Mapping[str, Any]) -> list[dict[str, Any]]:
    if len({len(values) for values in columns.values()}) > 1:
        raise SettingError("the columns have different lengths; give each of them one value per prompt")
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


def _is_conversation(data: Any) -> bool:
    return isinstance(data, Sequence) and any(isinstance(each, Mapping) and "role" in each for each in data)


def _is_record(data: Mapping[str, Any]) -> bool:
    """Return whether a mapping is one record rather than {column: values}."""
    return any(isinstance(value, str) or _is_conversation(value) for value in data.values())
