"""Finds and hashes the files that an experiment names: the user's modules, the script and the input files."""

from __future__ import annotations

import ast
import re
import sys
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import file_digest, sha256
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import decode_source, find_spec, resolve_name
from pathlib import Path
from symtable import SymbolTable, symtable
from threading import Lock
from typing import Any

import numpy as np

from fedgen import registry
from fedgen.custom import objects
from fedgen.custom.analysis.variable_hashes import UserModules
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import is_user_code, notebook
from fedgen.custom.tracebacks import format_exception
from fedgen.data.archive import weights_file
from fedgen.data.device_trace import KEY as TRACE
from fedgen.data.index_lists import KEY
from fedgen.errors import SettingError
from fedgen.files.folders import data_folder, locate
from fedgen.files.measurements import key_of, load_or_measure
from fedgen.files.shared.outages import is_file, read_bytes, reading
from fedgen.server.store.code_identity import Sources
from fedgen.server.store.file_names import CARD, MAIN, RESULT
from fedgen.server.store.pickled_objects import dumps
from fedgen.settings.experiment import Experiment

SOURCE = "__fedgen_source__"
"""The variable of `__main__` in which a process has the source of what another one has sent it."""


def main_code(names: Iterable[str]) -> str:
    """Return the statements of `__main__` that last defined these names and all that they use, in their order."""
    statements = [statement for text in main_texts() for statement in statements_of(text)]
    first: dict[str, int] = {}  # of a cell that ran again, so that this changes nothing
    home = {name: first.setdefault(text, place) for place, (defined, text) in enumerate(statements) for name in defined}
    used = set[int]()
    waiting = list(names)
    while waiting:
        place = home.get(waiting.pop())
        if place is not None and place not in used:
            used.add(place)
            waiting += global_names(symtable(statements[place][1], "__main__", "exec"))
    return "".join(f"{statements[place][1]}\n" for place in sorted(used))


def by_value(names: Collection[str]) -> bytes:
    """{name: value} of `__main__`, with their source, pickled for a snapshot of the project; empty without names."""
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
    """The cells of the notebook in the order in which they ran, or the script; empty for an interactive Python."""
    main = vars(sys.modules["__main__"])
    if SOURCE in main:
        return [main[SOURCE]]
    shell = notebook()
    if shell is not None:
        return list(shell.history_manager.input_hist_parsed)
    file = main.get("__file__")
    return [decode_source(read_bytes(Path(file)))] if file is not None and is_file(file) else []


def statements_of(text: str) -> list[tuple[set[str], str]]:
    """(names that it defines, its text) of every statement at the top of a text; none of a cell that is no Python."""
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
    """Names that a text reads from its module, at any depth."""
    for symbol in table.get_symbols():
        if symbol.is_referenced() and (table.get_type() == "module" or symbol.is_global()):
            yield symbol.get_name()
    for child in table.get_children():
        yield from global_names(child)


WEIGHTS, GENERATOR = "model.weights", "data.synthetic.generator"

NAMED = re.compile(r"([A-Za-z_][\w.]*):([A-Za-z_]\w*)")

LARGE_BYTES = 1 << 20
"""The hash of a larger file is cached for as long as its size and time are unchanged."""

_PARSING = Lock()
"""Held while a source is parsed, as `warnings.catch_warnings` is not thread-safe."""


def hash_modules(names: Iterable[str]) -> Sources:
    """Hash the files of the user's modules of these names, with their imports."""
    return {name: hash_file(file) for name, file in sorted(modules_of(names).items())}


def hash_script(names: Sequence[str]) -> dict[str, str]:
    """Hash the statements of `__main__` that define these names."""
    return {"file": MAIN, "sha256": sha256(main_code(names).encode()).hexdigest(), "names": " ".join(names)}


def hash_file(file: Path) -> dict[str, str]:
    return {"file": str(file), "sha256": reading(file, lambda: _hash_contents(file)) if is_file(file) else ""}


def _hash_contents(file: Path) -> str:
    def read() -> str:
        with file.open("rb") as contents:
            return file_digest(contents, "sha256").hexdigest()

    status = file.stat()
    if status.st_size <= LARGE_BYTES:
        return read()
    key = key_of("sha256", file.resolve(), status.st_size, status.st_mtime_ns)
    return str(load_or_measure(key, lambda: {"sha256": np.array(read())})["sha256"])


class ProjectModules(UserModules):
    """The names of the user's modules, whether or not they have been imported."""

    def __contains__(self, name: Any) -> bool:
        return super().__contains__(name) if name in sys.modules else name[:1].isidentifier() and bool(file_of(name))


def modules_of(names: Iterable[str]) -> dict[str, Path]:
    """{module: its file} of the user's own modules of these names, with their imports."""
    files_by_module: dict[str, Path] = {}
    waiting = [*names]
    seen = set[str]()
    while waiting:
        name = waiting.pop()
        if name in seen or not name:
            continue
        seen.add(name)
        waiting.append(name.rpartition(".")[0])  # the package is imported too
        file = file_of(name)
        if file is None:
            continue
        files_by_module[name] = file
        if file.suffix == ".py":
            package = name if file.name == "__init__.py" else name.rpartition(".")[0]
            waiting += imports_in(read_bytes(file), package)
    return files_by_module


def input_settings(experiment: Experiment) -> dict[str, str]:
    """Return {key: value} of the settings that name files other than code and data, and affect the result."""
    partition = experiment.data.partition
    values = {
        WEIGHTS: experiment.model.weights,
        GENERATOR: experiment.data.synthetic.generator,
        KEY: partition.params["path"] if partition.name == "file" else None,
        TRACE: experiment.virtual_time.trace,
    }
    return {key: value for key, value in values.items() if value is not None}


def input_files(experiment: Experiment) -> Iterator[tuple[str, Path]]:
    """Yield (key, file) for `input_settings`."""
    for key, value in input_settings(experiment).items():
        if key == WEIGHTS:
            yield key, weights_file(value)
        elif key == GENERATOR:
            yield key, generator_file(value)
        else:
            yield key, locate(data_folder(experiment.runtime.data_dir), value, key)


def generator_file(name: str) -> Path:
    """Locate the file that has the hash of a generator, also relative to the experiment file."""
    folders = [Path(name), *(Path(folder, name) for folder in registry.search_folders())]
    for file in (folder / each for folder in folders for each in (CARD, RESULT)):
        if is_file(file):
            return file
    looked = ", ".join(map(str, folders))
    raise SettingError(f"{GENERATOR} = {name!r} is neither an export nor a run that has ended; looked in {looked}")


def named_modules(experiment: Experiment) -> frozenset[str]:
    """The modules that an experiment names as "module:Class"."""
    return custom_modules(experiment.model_dump(exclude={"runtime", "tracking"}))


def custom_modules(tables: Mapping[str, object]) -> frozenset[str]:
    """The modules that these tables of settings name as "module:Class", or that their Python objects use."""
    used = (held.modules for held in objects.find_held_objects(lambda: tables))
    return frozenset(module for module, _ in named_parts(tables)).union(*used)


def named_in_main(experiment: Experiment) -> list[str]:
    """Return the components that an experiment takes from `__main__`, a notebook or a script."""
    parts = named_parts(experiment.model_dump(exclude={"runtime", "tracking"}))
    return sorted({name for module, name in parts if module == "__main__"})


def named_parts(value: object) -> Iterator[tuple[str, str]]:
    """Yield (module, name) of each "module:name" in nested tables and lists."""
    if isinstance(value, str):
        if match := NAMED.fullmatch(value):
            yield match[1], match[2]
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from named_parts(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from named_parts(item)


def parse_source(source: str | bytes) -> ast.Module:
    """Parse a module. One that is no valid Python counts as empty, as its import reports that."""
    try:
        with _PARSING, warnings.catch_warnings(action="ignore"):  # its import has shown them
            return ast.parse(source)
    except SyntaxError, ValueError:
        return ast.Module(body=[], type_ignores=[])


@lru_cache(maxsize=256)
def imports_in(source: str | bytes, package: str) -> tuple[str, ...]:
    """Names that a module imports anywhere in its code; some are members of modules, not modules."""
    names: list[str] = []
    for node in ast.walk(parse_source(source)):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            try:
                origin = resolve_name("." * node.level + (node.module or ""), package)
            except ImportError:
                continue
            names += [origin, *(f"{origin}.{alias.name}" for alias in node.names)]
    return tuple(names)


def file_of(name: str) -> Path | None:
    """The file of one of the user's own modules, else None."""
    top = name.partition(".")[0]
    if top in sys.stdlib_module_names or top == "fedgen" or (home := _origin(top)) is None or not is_user_code(home):
        return None
    file = _origin(name)
    return Path(file) if file is not None and is_user_code(file) and is_file(file) else None


def _origin(name: str) -> str | None:
    """The file of a module, or the first folder of a package without a file. No package is executed."""
    try:
        spec = _spec_of(name)
    except Exception:  # a failing finder; reported when the module is imported
        raise_if_bug()
        return None
    if spec is None:
        return None
    folders = list(spec.submodule_search_locations or ())
    return spec.origin if spec.has_location else folders[0] if folders else None


def _spec_of(name: str) -> ModuleSpec | None:
    package, _, last = name.rpartition(".")
    if not package or name in sys.modules or package in sys.modules:
        return find_spec(name)
    parent = _spec_of(package)
    folders = list(parent.submodule_search_locations or ()) if parent else []
    spec = PathFinder.find_spec(last, folders)  # by its last name, as a namespace package would look up its parent
    if spec is not None and not spec.has_location:
        spec.submodule_search_locations = [str(Path(folder, last)) for folder in folders]
    return spec
