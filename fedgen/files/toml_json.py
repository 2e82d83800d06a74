"""Reads TOML and JSON, tolerating pasted typographic quotes and spaces, and writes both."""

import json
import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.files.text import read_text

PIECES = re.compile(
    r'"""(?:.|\n)*?"""|(?<!\\)"(?:\\.|[^"\\\n])*+"|\'[^\'\n]*\'|#[^\n]*'
    r"|(?P<marked>[\u201c\u201d\u201e\u00ab\u00bb][^\u201c\u201d\u201e\u00ab\u00bb\n]*[\u201c\u201d\u201e\u00ab\u00bb]"
    r"|\"[^\"\u201c\u201d\n]*[\u201c\u201d]|[\u2018\u2019\u201a][^\u2018\u2019\u201a\n]*[\u2018\u2019\u201a])"
    r"|(?P<spare>//[^\n]*|,(?=\s*[\]}]))"
    r"|(?P<blank>[\u00a0\u2000-\u200b\u202f\u3000])|(?P<minus>[\u2212\u2013])(?=[0-9.])"
)
"""Matches strings and comments, which are kept, and the typographic characters outside them."""

NUMBER = re.compile(
    r'"""(?:.|\n)*?"""|(?<!\\)"(?:\\.|[^"\\\n])*+"|\'[^\'\n]*\'|#[^\n]*'
    r"|(?<![\w.])(?P<key>(?<!-)[\w-]++\s*=\s*)?(?P<number>[+-]?(?:\.\d+|\d+\.(?![\w.])|\d+\.(?=[eE]))(?:[eE][+-]?\d+)?)"
)
"""Strings and comments, and numbers without a digit before or behind their point, with the key that gets one."""

NONE = {"__none__": True}
"""The table that stands for None, which TOML lacks."""

NONE_IN_LIST = re.compile(r'(?<!\\)"(?:\\.|[^"\\\n])*+"|(?:(?<=\[)|(?<=, ))(None)(?=[,\]])')
"""Matches strings, and the word None outside them, which versions up to 0.12 wrote into lists."""

MOST_NESTED = 100
"""The maximum nesting depth of lists and tables."""


def read_toml(text: str) -> Table:
    """Parse TOML, tolerating typographic quotes and spaces. Raises tomllib.TOMLDecodeError.

    >>> read_toml("\\ufeffname = “a”\\r\\nrates\\u00a0= [−1, 'it’s']")
    {'name': 'a', 'rates': [-1, 'it’s']}
    """
    text = unicodedata.normalize("NFC", text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n"))
    text = strip_code_fence(text)
    if _nesting_depth(text) > MOST_NESTED:
        raise tomllib.TOMLDecodeError(f"more than {MOST_NESTED} lists and tables are nested")
    try:
        return load_toml(text)
    except tomllib.TOMLDecodeError:
        if (typed := replace_typography(text)) == text:
            raise
        return load_toml(typed)


def load_toml(text: str) -> Table:
    """Parse TOML as fedgen writes it, with the values None. Raises tomllib.TOMLDecodeError.

    >>> load_toml("rates = [{__none__ = true}, 0.2]"), load_toml('rates = [None, "[None]"]')
    ({'rates': [None, 0.2]}, {'rates': [None, '[None]']})
    """
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        repaired = NONE_IN_LIST.sub(lambda match: toml_value(NONE) if match[1] else match[0], text)
        if repaired == text:
            raise
        tables = tomllib.loads(repaired)
    return {key: _with_none(value) for key, value in tables.items()}


def _with_none(value: object) -> object:
    if isinstance(value, dict):
        return None if value == NONE else {key: _with_none(item) for key, item in value.items()}
    return [*map(_with_none, value)] if isinstance(value, list) else value


def number_in_toml(text: str) -> str:
    """Return the correction of the first number that is invalid in TOML, or "" if the error is another one.

    >>> number_in_toml('it = {name = "a", lr = .01}'), number_in_toml("it = [1., 2"), number_in_toml("it = [0, -1.]")
    ('lr = 0.01', '', '-1.0')
    """

    def repair(match: re.Match[str]) -> str:
        if not match["number"]:
            return match.group()
        return (match["key"] or "") + re.sub(r"\.(?!\d)", ".0", re.sub(r"(?<!\d)\.", "0.", match["number"]))

    try:
        read_toml(NUMBER.sub(repair, text))
    except tomllib.TOMLDecodeError:
        return ""
    return next((repair(match) for match in NUMBER.finditer(text) if match["number"]), "")


def read_json(path: Path) -> Any:
    """Read a JSON file, tolerating typographic quotes, comments and trailing commas."""
    text = strip_code_fence(read_text(path).content)
    if _nesting_depth(text) > MOST_NESTED:
        raise SettingError(f"{path}: more than {MOST_NESTED} lists and tables are nested")
    try:
        return json.loads(text, object_pairs_hook=_unique_keys)
    except SettingError as error:
        raise SettingError(f"{path} {error}") from error
    except ValueError as error:
        try:
            return json.loads(replace_typography(text), object_pairs_hook=_unique_keys)
        except ValueError:
            raise SettingError(f"{path} cannot be read as JSON ({error})") from error


def replace_typography(text: str) -> str:
    """Replace typographic characters outside strings with ASCII, and drop // comments and trailing commas."""

    def replace_piece(match: re.Match[str]) -> str:
        if match["marked"]:
            return json.dumps(match["marked"][1:-1].strip("\u00a0"), ensure_ascii=False)
        if match["spare"]:
            return ""
        return " " if match["blank"] else "-" if match["minus"] else match.group()

    return PIECES.sub(replace_piece, text)


def argument(text: str) -> str:
    """Undo a word processor's changes to the dashes and quotation marks of a command-line argument.

    >>> [argument(text) for text in ("—set", "“model=mlp”", "-1", "a=“b”")]
    ['--set', 'model=mlp', '-1', 'a=“b”']
    """
    inside = re.fullmatch("[\u201c\u201d\u201e]([^\u201c\u201d\u201e]*)[\u201c\u201d]", text)
    return re.sub("^[\u2013\u2014]-?(?=[a-z])", "--", inside[1] if inside else text)


def strip_code_fence(text: str) -> str:
    """Remove a Markdown code fence that was copied with the text."""
    if not text.lstrip().startswith("```"):
        return text
    return text.lstrip().partition("\n")[2].rstrip().removesuffix("```")


def _unique_keys(pairs: list[tuple[str, Any]]) -> Table:
    """Build a JSON object, and raise SettingError for a duplicate key."""
    table = dict(pairs)
    if len(table) < len(pairs):
        name, _ = Counter(name for name, _ in pairs).most_common(1)[0]
        raise SettingError(f"names {name!r} twice; rename one, or put them together")
    return table


def _nesting_depth(text: str) -> int:
    """Return the nesting depth of lists and tables, estimated from the brackets."""
    depth = deepest = 0
    for bracket in re.findall(r"[\[\]{}]", re.sub(r'(?<!\\)"(?:\\.|[^"\\\n])*+"', "", text)):
        depth += 1 if bracket in "[{" else -1
        deepest = max(deepest, depth)
    return deepest


WIDTH = 120
"""The line width at which values are wrapped."""


def storable_tables(tables: Mapping[str, object]) -> Table:
    """Replace None by the table that stands for it. Raises SettingError for what would not be read as it is."""
    return {name: _storable(value, name) for name, value in tables.items()}


def _storable(value: Any, key: str) -> Any:
    if isinstance(value, Mapping) and all(isinstance(name, str) for name in value) and value != NONE:
        return {name: _storable(item, f"{key}.{name}") for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_storable(item, key) for item in value]
    if isinstance(value, str | int | float | None):
        return NONE if value is None else value
    raise SettingError(
        f"{key} = {value!r:.80} cannot be stored in a run folder, which takes numbers, texts, None, and lists and "
        "tables of these with texts as keys; bind the value with functools.partial"
    )


def toml_key(name: str) -> str:
    """Format a key, quoting it if needed.

    >>> print(toml_key("hours-per-week"), toml_key("a.b"), toml_key('a "b"'))
    hours-per-week "a.b" "a \\"b\\""
    """
    return name if re.fullmatch("[A-Za-z0-9_-]+", name) else toml_value(name)


def toml_value(value: object, spaced: bool = True) -> str:
    """Format a value on one line, leaving out None entries of tables. `spaced` pads their braces.

    >>> toml_value({"type": "number", "range": [0, 0.5], "cells": {"a b": True}, "unit": None})
    '{ type = "number", range = [0, 0.5], cells = { "a b" = true } }'
    """
    match value:
        case str():  # as JSON does, but for the character DEL
            text = json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
            if unicodedata.is_normalized("NFC", text):
                return text
            return "".join(
                each if each.isascii() else f"\\U{ord(each):08x}" for each in text
            )  # or reading would join them
        case Mapping():
            pairs = (f"{toml_key(key)} = {toml_value(item, spaced)}" for key, item in value.items() if item is not None)
            return f"{{ {', '.join(pairs)} }}" if spaced else f"{{{', '.join(pairs)}}}"
        case Sequence():
            return f"[{', '.join(toml_value(item, spaced) for item in value)}]"
        case bool():
            return str(value).lower()
        case int():  # a subclass, such as an enumeration, has another `repr`
            return repr(int(value))
        case float():
            return repr(float(value))
    return repr(value)


def toml_entry(name: str, keys: Mapping[str, object], comment: str) -> str:
    """Format `name = { ... }  # comment`, wrapping long lists and moving a long comment above the line."""
    comment = re.sub(r"[\x00-\x08\x0a-\x1f\x7f]", " ", comment)  # which TOML's comments may not have
    whole = f"{toml_key(name)} = {toml_value(keys)}"
    if len(whole) > WIDTH:
        whole = (
            f"{toml_key(name)} = {{ {', '.join(f'{toml_key(key)} = {_cut(value)}' for key, value in keys.items())} }}"
        )
    return f"# {comment}\n{whole}" if len(whole) + len(comment) + 4 > WIDTH else f"{whole}  # {comment}"


def _cut(value: object) -> str:
    """Wrap a long list. Inline tables stay on one line, as TOML requires."""
    if isinstance(value, str | Mapping) or not isinstance(value, Sequence) or len(toml_value(value)) < WIDTH // 2:
        return toml_value(value)
    return f"[\n{in_lines(map(toml_value, value))}\n]"


def in_lines(words: Iterable[str]) -> str:
    """Join words with trailing commas into lines of at most `WIDTH` columns."""
    lines = [" "]
    for word in words:
        if len(lines[-1]) + len(word) + 2 > WIDTH and lines[-1].strip():
            lines.append(" ")
        lines[-1] += f" {word},"
    return "\n".join(lines)
