"""Hides credentials in the command lines and settings that are shown or sent, and finds them in source code.

It needs more evidence than `is_credential`: a hidden option joins the rows of a comparison, and a key stops an export.
"""

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedgen.basics.sharing import credentials

MASK = "***"

PASSWORD_NAME = re.compile(r"(passw(or)?d|passphrase|pwd|(db|sql|smtp|mail|ftp|proxy|user|admin)_pass)_?\d*$")
SWITCH = re.compile(r"true|false|none|\d{0,3}", re.IGNORECASE)
TOKEN = re.compile(r"(Basic |Bearer |Token )?[\w.+/=~!@#$%^&*-]{6,}", re.ASCII)
FILE_NAME = re.compile(r"\.(csv|json|py|toml|txt|ya?ml)$")
LONG_WORD = re.compile(r"[A-Za-z\d]{12,}")
READABLE = re.compile(r"[a-z]{0,20}([A-Z][a-z]{2,})*V?\d{0,3}|[A-Z]+")

QUOTED = r'''"""[\s\S]*?"""|(?<!\\)"(?:[^"\\\n]|\\.)*+"|'[^'\n]*\''''
ASSIGNMENT = re.compile(
    rf"""(?<![\w-])([\w-]+)(["']?[ \t]*=[ \t]*|["']:[ \t]*)({QUOTED}|\[(?:(?>{QUOTED})|[\s,])*\]|[^\s,&"'{{}}\[\]]+)"""
)
"""A name and its text, list of texts or bare value, as in TOML, JSON, `--set` or a URL's query."""

PLACEHOLDER = re.compile(
    r"^[<\[$%~./]|\{[^{}\n]*\}|\*\*\*|\.\.\.|\.[a-z]{2,4}$|-----$|^[A-Z][A-Z\d]*(_[A-Z\d]+)+$"
    r"|(?i:xxxx|your|change.?me|replace|example|placeholder|dummy|redacted)"
    r"|(?i:^(\D*[ _-]|my)?(pass(word|wd)?|pwd?|secret|key|token)([ _-]\D*)?$)"
)
"""What stands for a credential in source code: a template, a path, the name of a variable, or a request to fill in."""

READS_VARIABLE = ("get", "getenv", "setdefault", "add_argument")
"""The functions that take the name of a variable or an option, and then its default."""


def _is_secret(name: str, value: str) -> bool:
    """Return whether a value is a credential. The less its name says so, the more it must look like one.

    >>> _is_secret("password", "abc"), _is_secret("my_token", "Qm7vTz41"), _is_secret("cache_key", "resnet18-imagenet")
    (True, True, False)
    """
    name = credentials.in_snake_case(name)
    if SWITCH.fullmatch(value):
        return False
    is_last_word = credentials.AT_THE_END.search(name)
    if PASSWORD_NAME.search(name) or (is_last_word and credentials.UNAMBIGUOUS.search(name)):
        return True
    if not TOKEN.fullmatch(value) or FILE_NAME.search(value):
        return False
    if is_last_word:
        return bool(re.search(r"\d", value)) or not credentials.OPTION_VALUE.fullmatch(value)
    is_random = any(not READABLE.fullmatch(word) for word in LONG_WORD.findall(value))
    return is_random and credentials.is_credential(name, value)


def mask_text(text: str) -> str:
    """Hide known keys, the passwords of URLs, and the values that are assigned to the names of credentials.

    >>> mask_text('db = "sql://ann:h0rse@host/x", api_key = "abc", tokenizer = "bert", max_tokens = 64')
    'db = "sql://ann:***@host/x", api_key = "***", tokenizer = "bert", max_tokens = 64'
    """
    text = credentials.URL_WITH_PASSWORD.sub(rf"\g<user>{MASK}@", credentials.KNOWN_KEY.sub(MASK, text))
    return ASSIGNMENT.sub(lambda match: match[1] + match[2] + _mask_written(match[1], match[3]), text)


def _mask_written(name: str, written: str) -> str:
    """Mask a value as it is written, and keep its quotes or brackets."""
    if written.startswith("["):
        return re.sub(QUOTED, lambda item: _mask_written(name, item[0]), written)
    content = written.strip("\"'")
    return written.replace(content, mask_settings(content, name), 1)


def mask_settings(value: Any, name: str = "") -> Any:
    """Return nested settings with their credentials hidden."""
    if isinstance(value, Mapping):
        return {key: mask_settings(item, str(key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(mask_settings(item, name) for item in value)
    if isinstance(value, str | int) and _is_secret(name, str(value)):
        return MASK
    return mask_text(value) if isinstance(value, str) else value


def mask_command_line(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with their credentials hidden.

    >>> mask_command_line(["--token", "3Vb61Qx90Lm27Ds4", "--secret", "a canary", "logger.api_key=abc"])
    ['--token', '***', '--secret', 'a canary', 'logger.api_key=***']
    """
    certain = credentials.in_command_line(arguments)
    masked = []
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        name, value = previous if re.fullmatch(r"--[\w.-]+", previous) else "", argument
        if assigned := re.fullmatch(r"([\w.-]+)=(.*)", argument):
            name, value = (name, value) if _is_secret(name, value) else assigned.groups()
        is_secret = certain.get(name) == value or (_is_secret(name, value) and not value.startswith("--"))
        masked.append(argument.removesuffix(value) + MASK if is_secret else mask_text(argument))
    return masked


def line_of_key(source: bytes) -> int | None:
    """Return the first line of Python source with a literal key or password. Names and placeholders do not count.

    >>> line_of_key(b"import os\\nTOKEN = os.environ['HF_TOKEN']\\nconnect(password='h0rse-battery')")
    3
    """
    try:
        nodes = [*ast.walk(ast.parse(source))]
    except SyntaxError, ValueError:
        nodes = []
    identifiers = {getattr(node, field, None) for node in nodes for field in ("id", "attr", "name", "arg")}
    text = source.decode("utf-8", "replace")
    lines = [
        text.count("\n", 0, match.start()) + 1
        for match in (*credentials.KNOWN_KEY.finditer(text), *credentials.URL_WITH_PASSWORD.finditer(text))
        if match[0] not in identifiers and not PLACEHOLDER.search(match.groupdict().get("password", match[0]))
    ]
    for name, value in (pair for node in nodes for pair in _named_values(node)):
        for item in getattr(value, "elts", [value]):
            if isinstance(name, str) and isinstance(item, ast.Constant) and _is_literal_key(name, item.value):
                lines.append(item.lineno)
    return min(lines, default=None)


def _is_literal_key(name: str, value: object) -> bool:
    """Return whether a constant is a credential. Plain words may be a password, but not a key."""
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    if not isinstance(text, str) or len(text) < 6 or PLACEHOLDER.search(text) or not _is_secret(name, text):
        return False
    is_key = len(text) >= credentials.SHORTEST_SECRET and re.search(r"\d|[A-Za-z]{16}", text)
    return bool(is_key or PASSWORD_NAME.search(credentials.in_snake_case(name)))


def _named_values(node: ast.AST) -> Iterator[tuple[object, ast.expr | None]]:
    """Yield the names and values of an assignment, a keyword argument, a dictionary or defaults."""
    match node:
        case ast.Assign(targets=[*_, ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            yield from zip(map(ast.unparse, targets), values, strict=False)
        case ast.Assign(targets=[*_, target], value=value) | ast.AnnAssign(target=target, value=value):
            yield ast.unparse(target).rstrip("']"), value
        case ast.keyword():
            yield node.arg, node.value
        case ast.Dict():
            yield from zip((getattr(key, "value", None) for key in node.keys), node.values, strict=True)
        case ast.arguments():
            names = [each.arg for each in (*node.posonlyargs, *node.args, *node.kwonlyargs)]
            yield from zip(reversed(names), reversed([*node.defaults, *node.kw_defaults]), strict=False)
        case ast.Call(func=ast.Attribute(attr=function), args=[ast.Constant(value=name), *others]):
            defaults = [*others, *(each.value for each in node.keywords if each.arg == "default")]
            yield from ((name, default) for default in defaults if function in READS_VARIABLE)
