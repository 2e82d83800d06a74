"""Finds the files that code only writes, such as a log to which a run may never have added a line."""

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import PurePath
from types import ModuleType

from fedgen.custom.analysis.fingerprint import globals_read_by
from fedgen.custom.analysis.option_fields import closure_and_defaults
from fedgen.custom.analysis.reachable_code import Reach

WRITING_MODE = re.compile(r"[wax][bt]?")

TENSOR_WRITERS = {"save_file": 1, "savez": 0, "savez_compressed": 0, "to_parquet": 0, "write_table": 1}
"""Functions of safetensors, NumPy, pandas and pyarrow that write a file, with the position of its path."""


def names_only_written(code: Sequence[ast.AST], reach: Reach) -> set[str]:
    """Return the file names that some code uses only to open a file for writing, as literals or through variables.

    >>> names_only_written([ast.parse('open("out/a.txt", "a"), open("b.txt", "w"), load("b.txt")')], Reach())
    {'a.txt'}
    """
    nodes = [node for statement in code for node in ast.walk(statement)]
    in_written_paths = {part for path in filter(None, map(_written_path, nodes)) for part in ast.walk(path)}
    if not in_written_paths:
        return set()
    written, others = set[str](), set[str]()
    for node in nodes:
        match node:
            case ast.Constant(value=str(word)) | ast.Name(id=word) | ast.Attribute(attr=word):
                (written if node in in_written_paths else others).add(word)
    written_values, other_values = set[str](), set[str]()
    for key, value in held_values(reach):
        if isinstance(value, str | PurePath):
            name = str(key).strip(".[]'")  # the fields that are read of options have keys such as ".lr"
            (written_values if name in written and name not in others else other_values).add(str(value))
    return _file_names(written | written_values) - _file_names(others | other_values)


def _written_path(node: ast.AST) -> ast.expr | None:
    """Return the path of a call such as `open(path, "a")`, `path.write_text(text)` or `torch.save(x, path)`."""
    match node:
        case ast.Call(func=ast.Attribute(value=path, attr="write_text" | "write_bytes")):
            return path
        case ast.Call(func=ast.Attribute(value=ast.Name(id="torch"), attr="save"), args=[_, path, *_]):
            return path
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=given) if name in TENSOR_WRITERS:
            return next(iter(given[TENSOR_WRITERS[name] :]), None)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="np" | "numpy"), attr="save"), args=[path, *_]):
            return path
        case ast.Call(func=ast.Name(id="open") | ast.Attribute(attr="open") as function):
            arguments = [*node.args[:2], *(keyword.value for keyword in node.keywords if keyword.arg == "mode")]
            owner = [function.value] if isinstance(function, ast.Attribute) else []
            match [*owner, *arguments]:
                case [*_, path, ast.Constant(value=str(mode))] if WRITING_MODE.fullmatch(mode):
                    return path
    return None


def held_values(reach: Reach) -> Iterator[tuple[object, object]]:
    """Yield the variables, attributes and items that the code can reach, each with its name or position."""
    for function in reach.functions:
        yield from (globals_read_by(function) | closure_and_defaults(function)).items()
    for holder in reach.objects:
        if type(holder) in (list, tuple, set, frozenset):
            yield from enumerate(holder)  # type: ignore[arg-type]
        elif isinstance(holder, dict):
            yield from holder.items()
        elif not isinstance(holder, ModuleType) or holder.__name__ in reach.modules:
            yield from getattr(holder, "__dict__", {}).items()


def _file_names(strings: set[str]) -> set[str]:
    return {string.rpartition("/")[2] for string in strings}
