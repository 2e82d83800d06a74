"""Finds and hashes the statements of the user's source that a run may use. Nothing is imported or executed.

The search starts at the names in the settings, and follows the global names in each statement, also through imports.
Where it cannot tell what is used, it takes more:

- The effects of every module that is imported count, with all that they use.
- All of a module counts if code passes it on, as in `getattr(rules, name)`, or looks up names as `globals()` does.

What only an assignment leads to is listed apart. `CONFIG = {"lr": 0.1, "seeds": 3}` is better compared by the values
that the run reads of it (`variable_hashes.py`), and its text matters only if these cannot be compared.
"""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import cache, lru_cache
from hashlib import sha256
from pathlib import Path
from symtable import symtable
from typing import NamedTuple

from fedgen.clients.project.imports import import_folder_of
from fedgen.custom.analysis.reachable_code import modules_with_computable_names
from fedgen.files.shared.outages import read_bytes
from fedgen.server.store import own_sources
from fedgen.server.store.code_identity import EFFECTS, MAIN_MODULE, NAMES, StatementHashes
from fedgen.server.store.library_patches import script_file
from fedgen.server.store.module_source import (
    Definition,
    ModuleSource,
    describe_all,
    dotted_name,
    imported_names,
    loaded_modules,
    read_source,
)

LOOKUPS_IN_MODULE = {"globals", "eval", "exec"}
LOOKUPS_ANYWHERE = re.compile(r"sys\.modules\b.*|.*\b(__globals__|__subclasses__|f_globals)\b.*")
IMPORTS_BY_NAME = {"import_module", "__import__"}
STARTS_RUNS = re.compile(r"fedgen\.(run|resume|sweep|stress)")


class UseKind(IntEnum):
    """How a statement was reached. A higher value includes the lower ones."""

    VALUE = 1  # through an assignment whose value is hashed
    CODE = 2  # through definitions alone
    UNHASHED = 3  # through an effect or a computed name, so that no hash of a value covers it


class UsedCode:
    """The statements that were found so far. `strings` are the texts of the settings, which may name modules.

    Attributes:
        imported_packages: The top-level names of all modules of which these statements use something.
    """

    def __init__(self, strings: Collection[str] = ()) -> None:
        self.imported_packages = set[str]()
        self._strings = strings
        self._sources: dict[str, ModuleSource] = {}
        self._uses: dict[tuple[str, str], UseKind] = {}  # by (module, name)
        self._followed_imports = set[tuple[str, tuple[str, ...], UseKind]]()
        self._uses_all_modules = False
        self._file_of = cache(own_sources.file_of)

    def add(self, module: str, name: str | None = None) -> None:
        """Add a module's effects, and one of its names, with all that these use."""
        self._import(module)
        if name is not None and module in self._sources:
            self._use(module, (name,), UseKind.CODE)

    def add_imports(self, module: str, package: str, function: ast.stmt) -> None:
        """Add what a function uses of the modules that it imports itself, but not its globals."""
        inner_imports = self._import_within(function, package)
        for dotted in _summarise(function).dotted_names:
            self._use_inner_import(module, dotted, inner_imports, UseKind.CODE)
        for target in inner_imports.get("*", ()):
            self._use_imported(target.split("."), UseKind.CODE)

    def statements(self) -> Iterator[ast.stmt]:
        """Yield the statements of the user's modules other than the script."""
        for module, name in self._uses:
            source = self._sources[module]
            if module != MAIN_MODULE:
                yield from source.effects if name == EFFECTS else source.bindings.get(name, ())

    def hashes(self) -> tuple[StatementHashes, StatementHashes]:
        """Return the hashes of the statements that are always compared, and of those that hashes of values cover."""
        while self._uses_all_modules and (remaining := [m for m in self._sources if (m, NAMES) not in self._uses]):
            self._use_whole(remaining[0])
        definitions: StatementHashes = {module: {} for module in sorted(self._sources)}
        assignments = defaultdict[str, dict[str, str]](dict)
        for (module, name), use in sorted(self._uses.items()):
            source = self._sources[module]
            if name == EFFECTS:
                parts: list[ast.stmt | str] = [*source.effects]
            elif name == NAMES:
                parts = [*sorted({*source.bindings, *source.imports})]
            else:
                parts = [*source.bindings.get(name, ()), *sorted(set(source.imports.get(name, ())))]
            (assignments if use == UseKind.VALUE else definitions)[module][name] = short_hash(describe_all(parts))
        return definitions, dict(assignments)

    def _read(self, module: str) -> ModuleSource:
        if module == MAIN_MODULE:
            package = getattr(sys.modules[MAIN_MODULE], "__package__", None) or ""
            return read_source(tuple(own_sources.main_texts()), package, is_script=True)
        file = self._file_of(module)
        assert file is not None
        package = module if file.name == "__init__.py" else module.rpartition(".")[0]
        return read_source((read_bytes(file),), package)

    def _import(self, dotted: str) -> None:
        """Add the effects of the user's modules among "a", "a.b" and "a.b.c", and of those that they import."""
        parts = dotted.split(".")
        for module in (".".join(parts[: count + 1]) for count in range(len(parts))):
            if module in self._sources or not self._is_user_module(module):
                continue
            source = self._sources[module] = self._read(module)
            if module != MAIN_MODULE:
                for imported in source.imported_modules:
                    self._import(imported)
            if source.effects:
                self._uses[module, EFFECTS] = UseKind.UNHASHED
            for statement in source.effects:
                self._follow(module, statement, UseKind.UNHASHED)

    def _is_user_module(self, module: str) -> bool:
        file = None if module == MAIN_MODULE else self._file_of(module)
        return module == MAIN_MODULE or (file is not None and file.suffix == ".py")

    def _use(self, module: str, dotted: tuple[str, ...], use: UseKind) -> None:
        """Add a global name of a module. The further parts of `dotted` are the attributes that are read of it."""
        source = self._sources[module]
        name, *attributes = dotted
        statements = source.bindings.get(name, [])
        if use == UseKind.CODE and not all(isinstance(statement, Definition) for statement in statements):
            use = UseKind.VALUE
        if (statements or name in source.imports) and self._uses.get((module, name), 0) < use:
            self._uses[module, name] = use
            for statement in statements:
                self._follow(module, statement, use)
        if (module, dotted, use) not in self._followed_imports:
            self._followed_imports.add((module, dotted, use))
            for target in source.imports.get(name, ()):
                self._use_imported([*target.split("."), *attributes], use)
            for target in source.imports.get("*", ()):
                self._use_imported([*target.split("."), *dotted], use)

    def _use_imported(self, parts: Sequence[str], use: UseKind) -> None:
        """Add what a dotted name such as lab.rules.SCALE stands for, if it begins with one of the user's modules."""
        dotted = ".".join(parts)
        self.imported_packages.add(parts[0])
        self._import(dotted)
        self._uses_all_modules |= bool(LOOKUPS_ANYWHERE.fullmatch(dotted))
        owner = dotted.removesuffix(".__dict__")
        for module in [*self._sources]:
            if f"{module}.".startswith(f"{owner}."):  # the code holds this module, or its package
                self._use_whole(module)
            elif dotted.startswith(f"{module}."):
                self._use(module, tuple(parts[module.count(".") + 1 :]), use)

    def _use_whole(self, module: str) -> None:
        if (module, NAMES) in self._uses:
            return
        self._uses[module, NAMES] = UseKind.UNHASHED
        source = self._sources[module]
        for name in sorted({*source.bindings, *source.imports} - {"*"}):
            if not (module == MAIN_MODULE and _starts_runs(source, source.bindings.get(name, ()))):
                self._use(module, (name,), UseKind.UNHASHED)
        for target in source.imports.get("*", ()):
            self._use_imported(target.split("."), UseKind.UNHASHED)

    def _follow(self, module: str, statement: ast.stmt, use: UseKind) -> None:
        """Add all that a statement uses."""
        inner_imports = self._import_within(statement, self._sources[module].package)
        summary, global_names = _summarise(statement), _global_names(statement)
        self._uses_all_modules |= summary.collects_subclasses
        for dotted in summary.dotted_names:
            name = dotted[0]
            self._use_inner_import(module, dotted, inner_imports, use)
            if name in global_names:
                self._use(module, dotted, use)
            if name in global_names and name in LOOKUPS_IN_MODULE:
                self._use_whole(module)
            self._uses_all_modules |= bool(LOOKUPS_ANYWHERE.fullmatch(".".join(dotted)))

    def _import_within(self, statement: ast.stmt, package: str) -> dict[str, list[str]]:
        """Add the modules that a statement imports, and return what each name that it imports may stand for."""
        inner_imports = defaultdict[str, list[str]](list)
        for node in _summarise(statement).imports:
            for loaded in loaded_modules(node, package):
                self._import(loaded)
            for name, target in imported_names(node, package):
                inner_imports[name].append(target)
        return inner_imports

    def _use_inner_import(
        self, module: str, dotted: tuple[str, ...], inner_imports: Mapping[str, list[str]], use: UseKind
    ) -> None:
        """Add what a dotted name stands for, if its statement imports that, or if it imports modules by name."""
        name, *attributes = dotted
        for target in inner_imports.get(name, ()):
            self._use_imported([*target.split("."), *attributes], use)
        if dotted[-1] in IMPORTS_BY_NAME and self._is_user_module(module):
            self._use_modules_named_by_text(module)

    def _use_modules_named_by_text(self, module: str) -> None:
        """Add the modules whose names this module may compute from its texts and those of the settings."""
        nodes = (node for statement in self._read(module).statements for node in ast.walk(statement))
        strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
        script = script_file()
        file = script if module == MAIN_MODULE else self._file_of(module)
        root = Path.cwd() if file is None else import_folder_of(module, file)
        files = (path for pattern in ("*.py", "*/*.py", "*/*/*.py") for path in root.glob(pattern) if path != script)
        names = {".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__") for path in files}
        for name in sorted(modules_with_computable_names(names, {*strings, *self._strings})):
            self._use_imported(name.split("."), UseKind.UNHASHED)


def short_hash(text: str) -> str:
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:12]


class _StatementSummary(NamedTuple):
    imports: list[ast.AST]
    dotted_names: list[tuple[str, ...]]
    collects_subclasses: bool


@lru_cache(maxsize=4096)
def _summarise(statement: ast.stmt) -> _StatementSummary:
    """Search a statement once for all runs. A source that has changed is parsed into other nodes."""
    nodes = list(ast.walk(statement))
    imports: list[ast.AST] = [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    return _StatementSummary(imports, [*_dotted_names(statement)], any(map(_collects_subclasses, nodes)))


def _starts_runs(source: ModuleSource, statements: Iterable[ast.stmt]) -> bool:
    """Return whether these statements of a script call fedgen, as a run cannot use what starts it."""
    for first, *attributes in (dotted for statement in statements for dotted in _dotted_names(statement)):
        if any(STARTS_RUNS.fullmatch(".".join([target, *attributes])) for target in source.imports.get(first, ())):
            return True
    return False


def _collects_subclasses(node: ast.AST) -> bool:
    """Return whether a node lets a class know its subclasses, which code can then use without naming them."""
    match node:
        case ast.FunctionDef(name="__init_subclass__"):
            return True
        case ast.keyword(arg="metaclass", value=metaclass):
            return dotted_name(metaclass)[-1:] != ("ABCMeta",)
    return False


def _dotted_names(node: ast.AST) -> Iterator[tuple[str, ...]]:
    """Yield the longest expressions of the form `a.b.c` within a node."""
    if dotted := dotted_name(node):
        yield dotted
        return
    if isinstance(node, ast.Attribute):  # of a computed object, as in `type(self).__subclasses__`
        yield "", node.attr
    for child in ast.iter_child_nodes(node):
        yield from _dotted_names(child)


@lru_cache(maxsize=4096)
def _global_names(statement: ast.stmt) -> set[str]:
    """Return the names in a statement, except the local variables of its functions."""
    evaluated_in_classes = (
        each for node in ast.walk(statement) if isinstance(node, ast.ClassDef) for each in node.body
    )
    names = set[str]()
    for part in (statement, *evaluated_in_classes):
        try:
            names.update(own_sources.global_names(symtable(ast.unparse(part), "<source>", "exec")))
        except SyntaxError:  # it is valid only in its context
            names.update(dotted[0] for dotted in _dotted_names(part))
    return names
