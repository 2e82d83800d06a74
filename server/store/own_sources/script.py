"""Extracts the code of `__main__`, the user's script or notebook, that defines some of its names.

Other processes cannot import `__main__`, and most of its statements do not affect a run. Only those that define the
experiment's components are therefore stored, hashed and sent.
"""

import ast
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from importlib.util import decode_source
from pathlib import Path
from symtable import SymbolTable, symtable

from fedgen.custom.origin import notebook
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.files.shared.outages import is_file, read_bytes
from fedgen.server.store.pickled_objects import dumps

SOURCE = "__fedgen_source__"
"""The variable of `__main__` in which a process has the source of what another one has sent it."""


def main_code(names: Iterable[str]) -> str:
    """Return the statements of `__main__` that last defined these names and all that they use, in their order."""
    statements = [statement for text in main_texts() for statement in statements_of(text)]

    # Find the statement that last defined each name. A cell that ran again keeps its first place, so that running it
    # again does not change the result.
    first_place: dict[str, int] = {}
    place_of_name: dict[str, int] = {}
    for place, (defined, text) in enumerate(statements):
        first_place.setdefault(text, place)
        place_of_name |= dict.fromkeys(defined, first_place[text])

    # Follow the names that these statements read.
    used: dict[int, str] = {}
    waiting = list(names)
    while waiting:
        found = place_of_name.get(waiting.pop())
        if found is not None and found not in used:
            _, used[found] = statements[found]
            waiting += global_names(symtable(used[found], "__main__", "exec"))
    return "".join(f"{used[place]}\n" for place in sorted(used))


def by_value(names: Collection[str]) -> bytes:
    """Pickle {name: value} of `__main__` with their source, for a snapshot of the project; empty without names."""
    if not names:
        return b""
    main = vars(sys.modules["__main__"])
    values = {name: main[name] for name in names}
    source = main_code(names)
    try:
        return dumps({**values, SOURCE: source})
    except Exception as error:
        paths = " or ".join(repr(f"__main__:{name}") for name in sorted(names))
        raise SettingError(
            f"{paths} cannot be sent to other processes with the variables that it uses ({format_exception(error)}); "
            "copy the options that it reads into plain variables, or move it to a module that creates the object, or "
            'make a single run with runtime={"backend": "serial"}'
        ) from error


def main_texts() -> list[str]:
    """Return the notebook's cells in the order in which they ran, or the script; none for an interactive Python."""
    main = vars(sys.modules["__main__"])
    if SOURCE in main:
        return [main[SOURCE]]
    shell = notebook()
    if shell is not None:
        return list(shell.history_manager.input_hist_parsed)
    file = main.get("__file__")
    return [decode_source(read_bytes(Path(file)))] if file is not None and is_file(file) else []


def statements_of(text: str) -> list[tuple[set[str], str]]:
    """Return (the names that it defines, its text) for each top-level statement; none of a cell that is no Python."""
    lines = text.splitlines()
    try:
        return [_statement(lines, node) for node in ast.parse(text).body]
    except SyntaxError:
        return []


def _statement(lines: Sequence[str], node: ast.stmt) -> tuple[set[str], str]:
    first = min([node.lineno, *(each.lineno for each in getattr(node, "decorator_list", []))])
    text = "\n".join(lines[first - 1 : node.end_lineno])
    symbols = symtable(text, "__main__", "exec").get_symbols()
    return {symbol.get_name() for symbol in symbols if symbol.is_assigned() or symbol.is_imported()}, text


def global_names(table: SymbolTable) -> Iterator[str]:
    """Yield the names that a text reads from its module, at any depth."""
    for symbol in table.get_symbols():
        if symbol.is_referenced() and (table.get_type() == "module" or symbol.is_global()):
            yield symbol.get_name()
    for child in table.get_children():
        yield from global_names(child)
