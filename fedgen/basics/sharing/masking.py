"""Hides credentials in the command lines and settings that are shown or sent, and finds them in source code."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedgen.basics.sharing import credentials

MASK = "***"

ASSIGNMENT = re.compile(r"""([\w-]+)(["']?[ \t]*=[ \t]*)("(?:[^"\\\n]|\\.)*"|'[^'\n]*'|[^\s,&"'{}\[\]]+)""")
"""A name, an equals sign, and a value with or without quotes, as in TOML, `--set` or a URL's query."""

NO_TEXT = re.compile(r"true|false|[-+]?[\d.]{1,7}(e-?\d+)?", re.IGNORECASE)

PLACEHOLDER = re.compile(
    r"[<{$%*]|\.\.\.|(.)\1{5}|your|change_?me|example|placeholder|dummy|^(my_?)?(pass(word|wd)?|pwd?|secret)$",
    re.IGNORECASE,
)

NAME_OR_PATH = re.compile(r"[A-Z][A-Z\d]*(_[A-Z\d]+)+|[~./].*|.*\.[a-z]{2,4}|\D*")
"""The name of a variable, a path, or words without a digit."""


def mask_text(text: str) -> str:
    """Hide known keys, the passwords of URLs, and the values that are assigned to the names of credentials.

    >>> mask_text('db = "sql://ann:h0rse@host/x", api_key = "abc", tokenizer = "bert", max_tokens = 64')
    'db = "sql://ann:***@host/x", api_key = "***", tokenizer = "bert", max_tokens = 64'
    """
    text = credentials.URL_WITH_PASSWORD.sub(rf"\g<user>{MASK}@", text)
    return ASSIGNMENT.sub(_mask_assignment, credentials.KNOWN_KEY.sub(MASK, text))


def _mask_assignment(match: re.Match[str]) -> str:
    name, equals, value = match.groups()
    quote = value[0] if value[0] in "\"'" else ""
    content = value[1:-1] if quote else value
    if NO_TEXT.fullmatch(value):
        return match[0]
    return f"{name}{equals}{quote}{_mask_value(name, content)}{quote}"


def _mask_value(name: str, value: str) -> str:
    return MASK if value and credentials.is_named_credential(name, value) else mask_text(value)


def mask_settings(value: Any, name: str = "") -> Any:
    """Return nested settings with their credentials hidden."""
    if isinstance(value, Mapping):
        return {key: mask_settings(item, str(key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(mask_settings(item, name) for item in value)
    return _mask_value(name, value) if isinstance(value, str) else value


def mask_command_line(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with their credentials hidden.

    >>> mask_command_line(["--token", "3Vb61Qx90Lm27Ds4", "--secret", "a canary", "logger.api_key=abc"])
    ['--token', '***', '--secret', 'a canary', 'logger.api_key=***']
    """
    certain = credentials.in_command_line(arguments)
    masked = []
    for option, argument in zip(["", *arguments], arguments, strict=False):
        is_value = option.startswith("--") and "=" not in option and not argument.startswith("-")
        is_key = is_value and _looks_random(argument) and credentials.is_named_credential(option, argument)
        masked.append(MASK if is_key or certain.get(option) == argument else mask_text(argument))
    return masked


def _looks_random(text: str) -> bool:
    is_word = len(text) >= credentials.SHORTEST_SECRET and len(text.split()) == 1
    return is_word and not NAME_OR_PATH.fullmatch(text)


def line_of_key(source: bytes) -> int | None:
    """Return the first line of Python source with a literal key or password. Names and placeholders do not count.

    >>> line_of_key(b"import os\\nTOKEN = os.environ['HF_TOKEN']\\nconnect(password='h0rse-battery')")
    3
    """
    text = source.decode("utf-8", "replace")
    matches = [*credentials.KNOWN_KEY.finditer(text), *credentials.URL_WITH_PASSWORD.finditer(text)]
    starts = [each.start() for each in matches if not PLACEHOLDER.search(each.groupdict().get("password", each[0]))]
    lines = [text.count("\n", 0, start) + 1 for start in starts]
    for name, value, line in _named_texts(source):
        if _looks_random(value) and not PLACEHOLDER.search(value) and credentials.is_named_credential(name, value):
            lines.append(line)
    return min(lines, default=None)


def _named_texts(source: bytes) -> Iterator[tuple[str, str, int]]:
    """Yield the name, the text and the line of each literal in an assignment, a keyword argument or a dictionary."""
    try:
        nodes = ast.walk(ast.parse(source))
    except (SyntaxError, ValueError):
        return
    for node in nodes:
        pairs: list[tuple[object, ast.expr | None]] = []
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            pairs = [(ast.unparse(target).rstrip("']"), node.value) for target in targets]
        elif isinstance(node, ast.keyword):
            pairs = [(node.arg, node.value)]
        elif isinstance(node, ast.Dict):
            pairs = [(getattr(key, "value", None), value) for key, value in zip(node.keys, node.values, strict=True)]
        for name, value in pairs:
            if isinstance(name, str) and isinstance(value, ast.Constant) and isinstance(value.value, str):
                yield name, value.value, value.lineno
