"""Collects what the code of a run names: the strings in the functions that it can reach, and in the values they read.

The snapshot of a project searches whole modules, as sending too much does no harm. Here, too much gives false warnings.
So only the functions in use count, and of options such as `args` only the fields that the code names.
"""

import ast
import linecache
import re
from argparse import Namespace
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from pathlib import PurePath
from types import FunctionType, SimpleNamespace

from fedgen.custom.analysis.bytecode import walk_code
from fedgen.custom.analysis.code_scan import READS_ANY_ATTRIBUTE, import_statements
from fedgen.custom.analysis.job_environment import describes_job
from fedgen.custom.analysis.object_graph import ValueGraph
from fedgen.custom.analysis.reachable_code import Reach, find_reach
from fedgen.server.pools.project.environment import read_variables
from fedgen.server.pools.project.mentions import Mentions
from fedgen.server.run.resuming.named_outputs import names_only_written
from fedgen.server.store.own_sources import ProjectModules, parse_source
from fedgen.server.store.used_code import UsedCode

PARSES_COMMAND_LINE = re.compile(r"\bargv\b|\bparse_\w*args\w*\((?!(args=)?\[)|\b(from_cli|docopt|tyro\.cli)\(")
LISTS_ENVIRONMENT = re.compile(r"\bin (os\.)?environ\b|\benviron\.(items|keys|copy)\b")
OUTPUT_OPTION = re.compile(r"(^|_)(out|log|save|result|plot|fig|report|dest|export)", re.IGNORECASE)


class CodeMentions:
    """What the code behind some objects names. `texts` are their parameters in the settings.

    Attributes:
        functions: The module, the package and the syntax of each of the user's functions that the objects can reach.
        words: All words in the source of this code, and in that of the modules which it imports inside functions.
        mentions: The strings that may name files.
        outputs: The names of the files that the code only opens for writing.
    """

    def __init__(self, roots: Iterable[object], texts: Collection[str]) -> None:
        reach = find_reach(roots, ProjectModules(), texts, ValueGraph())
        self.functions = [
            (function.__globals__["__name__"], function.__globals__.get("__package__") or "", node)
            for function in reach.functions
            for node in _syntax_of(function)
        ]
        self._sources: list[str] = []
        self.mentions = Mentions()
        statements = [node for _, _, node in self.functions]
        imported = UsedCode(texts)  # by their source, as it must not matter whether they have been imported yet
        with suppress(RecursionError):  # a source that is nested too deeply
            for module, package, node in self.functions:
                imported.add_imports(module, package, node)
            statements += imported.statements()
            for node in statements:
                self._sources.append(source := ast.unparse(node))
                self.mentions.add_code(ast.unparse(_WithoutKeys().visit(parse_source(source))).encode())
        self._text = "\n".join(self._sources)
        self.words = set(re.findall(r"\w+", self._text))
        own_files = {function.__globals__.get("__file__") for function in reach.functions}
        self.mentions.add_strings(reach.strings - self._unread_options(reach) - own_files)
        self.outputs = names_only_written(statements, reach) - {PurePath(text).name for text in texts}

    @property
    def parses_command_line(self) -> bool:
        return PARSES_COMMAND_LINE.search(self._text) is not None

    def add_configuration(self, text: str) -> None:
        """Add the words of a configuration file, except the values of keys that the code does not name."""
        named = self.words | self.mentions.strings
        for entry in re.split(r"[,\n]", text):
            key = re.match(r"""[\s{-]*["']?(\w+)["']?\s*[:=]""", entry)
            if not entry.lstrip().startswith("#") and (key is None or key[1] in named):
                self.mentions.add_text(entry[key.end() if key else 0 :].encode())
                self.outputs.difference_update(re.findall(r"[\w.-]+", entry))

    def environment_variables(self) -> dict[str, str]:
        """Return the variables that the code names, also in two parts as in f"LAB_{name}". None is a credential."""
        in_strings = {word for string in self.mentions.strings for word in re.findall(r"\w+", string)}
        parts = {word.upper().strip("_") for word in self.words | in_strings}
        prefixes = [repr(f"{word.upper().rstrip('_')}_") for word in in_strings]
        listed = tuple(word for word in in_strings if word.endswith("_") and LISTS_ENVIRONMENT.search(self._text))
        candidates, _ = read_variables([*self._sources, *prefixes], self.mentions.strings, send=())
        return {
            name: value
            for name, value in candidates.items()
            if (_consists_of(name.upper(), parts) or name.startswith(listed)) and not describes_job(name)
        }

    def _unread_options(self, reach: Reach) -> set[str]:
        """Return the texts in tables of options that the code seems not to read, such as the script's output file."""
        named = self.words | reach.strings
        reads_any_field = not self.words.isdisjoint({*READS_ANY_ATTRIBUTE, "asdict"})
        unread, read = set[str](), set(self.mentions.literals)
        for table in reach.objects:
            has_fields = isinstance(table, Namespace | SimpleNamespace) or is_dataclass(type(table))
            entries = table if isinstance(table, dict) else getattr(table, "__dict__", {}) if has_fields else {}
            for key, value in entries.items():
                if isinstance(key, str) and isinstance(value, str | PurePath):
                    is_unread = key not in named and ((has_fields and not reads_any_field) or OUTPUT_OPTION.search(key))
                    if is_unread:
                        unread.add(str(value))
                    elif key in named:
                        read.add(str(value))
        return unread - read


def _consists_of(name: str, parts: Collection[str]) -> bool:
    """Return whether a name is one of these parts, or one followed by another or by a number."""
    halves = ((name[:end].strip("_"), name[end:].strip("_")) for end in range(1, len(name) + 1))
    return any(first in parts and (not rest or rest in parts or rest.isdecimal()) for first, rest in halves)


class _WithoutKeys(ast.NodeTransformer):
    """Removes the keys of dictionaries, as in batch["data"], which name no folder."""

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        node.slice = _without_word(node.slice)
        return self.generic_visit(node)

    def visit_Dict(self, node: ast.Dict) -> ast.AST:
        node.keys = [key and _without_word(key) for key in node.keys]
        return self.generic_visit(node)


def _without_word(key: ast.expr) -> ast.expr:
    return ast.Constant(0) if isinstance(key, ast.Constant) and str(key.value).isidentifier() else key


def _syntax_of(function: FunctionType) -> Iterator[ast.stmt]:
    """Yield the definition of a function. If its source is missing, yield the imports and texts of its bytecode."""
    code = function.__code__
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename, function.__globals__))
    if definitions := _functions_in(source).get((code.co_name, code.co_firstlineno)):
        yield from definitions
        return
    for nested in walk_code(code):
        texts = [constant for constant in nested.co_consts if isinstance(constant, str)]
        names = [name for name in nested.co_names if name.isidentifier()]
        yield from parse_source(f"{texts!r}, [{', '.join(names)}]").body
        for module, level in import_statements(nested):
            yield from parse_source(f"from {'.' * level}{module} import *").body


@lru_cache(maxsize=64)
def _functions_in(source: str) -> dict[tuple[str, int], list[ast.stmt]]:
    """Return the functions of a source by their names and first lines. Several lambdas may share a line."""
    functions = defaultdict[tuple[str, int], list[ast.stmt]](list)
    for node in ast.walk(parse_source(source)):
        if isinstance(node, ast.Lambda):
            functions["<lambda>", node.lineno].append(ast.Expr(node))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            functions[node.name, min(each.lineno for each in (node, *node.decorator_list))].append(node)
    return dict(functions)
