"""Collects the strings of a project's code, settings and configuration files, and tells which files they name."""

import ast
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from fnmatch import translate
from itertools import pairwise
from pathlib import Path

from fedgen.clients.project.files import CONFIGURATION
from fedgen.server.pools.project.environment import INTERPOLATED

MAX_PATH_CHARACTERS = 1024

PLACEHOLDER = re.compile(r"\$?\{[^{}]*\}|%[\d.]*[dfgis]|\?(?=[\w?]*\.\w)|\[\w-\w\]")
WORD = re.compile(r"[\w./~-]+")
IMPORTS_BY_NAME = re.compile(r"import_module|__import__|spec_from_file_location|run_module")
IMPORT_STATEMENT = re.compile(r"^[^\S\n]*(?:from +[\w.]+ +)?import +(?:\([^)]*|[\w., *]+)", re.MULTILINE)


class Mentions:
    """The Python `sources` with their `literals`, all `strings`, and the names of files and folders in them.

    >>> mentions = Mentions()
    >>> mentions.add_code(b'open(f"client_{number}.csv"), load("configs/net")')
    >>> [mentions.names(Path(name)) for name in ("client_3.csv", "configs", "net.yaml", "patients.csv")]
    [True, True, True, False]
    """

    def __init__(self) -> None:
        self.sources: list[str] = []
        self.literals: set[str] = set()
        self.strings: set[str] = set()
        self._names: set[str] = set()
        self._patterns: dict[str, re.Pattern[str]] = {}
        self._imported: set[str] = set()

    def add_strings(self, strings: Iterable[str]) -> None:
        for string in set(strings) - self.strings:
            if len(string) <= MAX_PATH_CHARACTERS:
                self.strings.add(string)
                self._names.update(string.split("/"), re.split("[/=,]", string))

    def add_code(self, source: bytes) -> None:
        """Add the strings of Python code. Those that it formats or joins count as patterns."""
        self.sources.append(source.decode("utf-8", "replace"))
        with suppress(SyntaxError, ValueError):
            strings = list(_strings_in_code(ast.parse(source)))
            self.literals.update(strings)
            self.add_strings(strings)
            for pattern in filter(None, map(_pattern_in, set(strings))):
                self._patterns[pattern] = re.compile(translate(pattern.rpartition("/")[2]))

    def add_text(self, contents: bytes, only_paths: bool = False) -> None:
        """Add the words of a configuration file, or `only_paths` of what may be a list of files."""
        text = contents.decode("utf-8", "replace")
        words = [*WORD.findall(text), *INTERPOLATED.findall(text)]
        self.add_strings(word for word in words if not only_paths or re.search(r"\.[A-Za-z]", word))

    def names(self, path: Path, exactly: bool = False) -> bool:
        """Return whether a file or folder is named. Unless `exactly`, a pattern such as "*.csv" is enough."""
        if self.has_name(path.name) or (path.suffix in CONFIGURATION and self.has_name(path.stem)):
            return True
        pattern = self.pattern_for(path)
        return bool(pattern) and not (exactly and pattern.startswith("*"))

    def has_name(self, name: str) -> bool:
        """Return whether a name is among the strings, or is a part of a path there."""
        return name in self._names

    def pattern_for(self, path: Path) -> str:
        """Return a pattern that matches a path, if possible one that begins with a name; "" if there is none."""
        name = path.name
        candidates = (pattern for pattern, last_part in self._patterns.items() if last_part.match(name))
        return min(filter(path.match, candidates), key=lambda pattern: (pattern.startswith("*"), pattern), default="")

    def add_named_module(self, source: bytes) -> None:
        """Add the strings of a module that only a string names. The modules that it imports count as named too."""
        self.add_code(source)
        self._imported.update(re.findall(r"\w+", " ".join(IMPORT_STATEMENT.findall(self.sources[-1]))))

    def named_modules(self, paths: Iterable[Path]) -> Iterator[Path]:
        """Yield the Python files that are named, as net.py is by "models.net", "net.Dense" or "net.py".

        A single word, such as "test", names a module only if the code imports modules by name.
        """
        successors: dict[str, set[str]] = defaultdict(set)
        for name in self._names:
            for part, successor in pairwise(filter(None, re.split("[.:]", name))):
                successors[part].add(successor)
        words = self._imported | self._names if any(map(IMPORTS_BY_NAME.search, self.sources)) else self._imported
        for path in paths:
            module = path.parent if path.name == "__init__.py" else path.with_suffix("")
            is_named = module.name in words or module.name in successors[module.parent.name] or path.name in self._names
            if is_named or _defines_any(path, successors[module.name]):
                yield path


def _defines_any(module: Path, names: Collection[str]) -> bool:
    """Return whether a module defines or assigns one of these names, or imports it from another."""
    if not names or not os.access(module, os.R_OK):
        return False
    name = f"({'|'.join(map(re.escape, names))})"
    definition = rf"^\s*((def|class|from .* import.*) {name}\b|{name} *[=:,])"
    return bool(re.search(definition, module.read_text("utf-8", "replace"), re.MULTILINE))


def _strings_in_code(node: ast.AST, is_joined: bool = False) -> Iterator[str]:
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return
        case ast.Constant(value=str(text)):
            yield text
            if not is_joined and re.fullmatch(r"\w*\.\w+", text) and text[0] in "._":  # as in endswith(".npy")
                yield f"*{text}"
        case ast.JoinedStr() | ast.BinOp(op=ast.Add()):
            yield _as_template(node)
        case ast.Call(func=ast.Attribute(attr="startswith"), args=[ast.Constant(value=str(prefix))]):
            yield f"{prefix}*"
    joins = isinstance(node, ast.JoinedStr | ast.BinOp)
    for child in ast.iter_child_nodes(node):
        yield from _strings_in_code(child, joins)


def _as_template(node: ast.AST) -> str:
    """Return the text of an expression, with "*" for each computed part."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(_as_template, parts))
        case ast.BinOp(op=ast.Add(), left=left, right=right):
            return _as_template(left) + _as_template(right)
    return "*"


def _pattern_in(string: str) -> str:
    """Return a path from its first name to the first that has a wildcard or a placeholder, if there is one."""
    parts = re.sub(r"\*+", "*", PLACEHOLDER.sub("*", string)).split("/")
    named = [place for place, part in enumerate(parts) if re.search("[A-Za-z]{2}", part)]
    for place in named:
        if "*" in parts[place] and re.fullmatch(r"[\w*.=-]+", parts[place]):
            return "/".join(parts[named[0] : place + 1])
    return ""
