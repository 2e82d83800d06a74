"""Divides the source of one of the user's modules into the statements that bind names, and those that have effects.

In this module, `SCALE` and `rule` matter only to code that uses these names. The last line is an *effect*: importing
the module executes it, so it may affect any code.

    SCALE = 2

    def rule(updates):
        return SCALE * updates.mean(0)

    torch.nn.functional.relu = torch.tanh
"""

import ast
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib.util import resolve_name

from fedgen.server.store.own_sources import parse_source

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

HARMLESS_CALLS = {
    *("bool", "int", "float", "str", "tuple", "list", "dict", "set", "frozenset", "range", "len", "min", "max"),
    *("abs", "round", "sum", "sorted", "zip", "enumerate", "keys", "values", "items", "default_rng", "Generator"),
    *("property", "setter", "staticmethod", "classmethod", "abstractmethod", "override", "contextmanager"),
    *("dataclass", "field", "Field", "namedtuple", "TypeVar", "Namespace", "SimpleNamespace"),
    *("partial", "cache", "lru_cache", "cached_property", "wraps", "getLogger", "Lock"),
    *("Path", "resolve", "join", "dirname", "get", "getenv", "sqrt", "log", "exp"),
    *("tensor", "array", "zeros", "ones", "device", "is_available", "no_grad", "inference_mode", "compile"),
    *("register", "Classification", "Traits"),
}
"""The functions of Python, torch, NumPy and fedgen that only compute a value, by the last part of their names."""

KNOWN_LIBRARIES = {*sys.stdlib_module_names, "fedgen", "numpy", "pydantic", "torch"}


class ModuleSource:
    """The top-level statements of a module, without their docstrings.

    A script has no effects, as its other statements start the runs. Its bindings include those within blocks such as
    `if __name__ == "__main__"`. In a notebook, a later cell replaces the bindings of an earlier one.

    Attributes:
        bindings: The statements that define or assign each name.
        imports: The dotted names that each imported name may stand for. "*" has the modules of `import *`.
        effects: The statements that may do more than bind a name.
        statements: All statements.
    """

    def __init__(self, texts: Sequence[str | bytes], package: str, is_script: bool) -> None:
        self.package = package
        self.bindings: dict[str, list[ast.stmt]] = {}
        self.imports = defaultdict[str, list[str]](list)
        self.statements: list[ast.stmt] = []
        for text in texts:
            statements = [*_flatten(_parse(text))] if is_script else [*filter(_runs_on_import, _parse(text))]
            self._add(statements)
        self.effects = [] if is_script else [each for each in self.statements if self._has_effect(each)]

    def _add(self, statements: Sequence[ast.stmt]) -> None:
        bindings = defaultdict[str, list[ast.stmt]](list)
        for statement in statements:
            for node in _executed_nodes(statement, enters_classes=False):
                for name, target in imported_names(node, self.package):
                    self.imports[name].append(target)
                if isinstance(node, Definition):
                    bindings[node.name].append(statement)
                elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                    bindings[node.id].append(statement)
        self.bindings |= bindings
        self.statements += statements

    @cached_property
    def imported_modules(self) -> list[str]:
        """The names that importing this module imports. Some are members of modules."""
        nodes = (node for statement in self.statements for node in _executed_nodes(statement))
        return [name for node in nodes for name in loaded_modules(node, self.package)]

    def _has_effect(self, statement: ast.stmt) -> bool:
        if isinstance(statement, ast.FunctionDef) and statement.name == "__getattr__":  # it provides any name
            return True
        for node in _executed_nodes(statement):
            match node:
                case ast.Import() | ast.ImportFrom() | ast.Assign() | ast.AnnAssign() | ast.Pass():
                    pass
                case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                    if not all(map(self._is_harmless, node.decorator_list)):
                        return True
                case ast.Call() if not self._is_harmless(node.func):
                    return True
                case ast.stmt() | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    return True
        return False

    def _is_harmless(self, function: ast.expr) -> bool:
        """Return whether a call or a decorator only computes a value."""
        if isinstance(function, ast.Call):  # as in `@dataclass(frozen=True)`
            return self._is_harmless(function.func)
        first, *attributes = dotted_name(function) or ("", getattr(function, "attr", ""))
        libraries = {target.partition(".")[0] for target in self.imports.get(first, ())}
        is_from_library = first not in self.bindings and libraries <= KNOWN_LIBRARIES
        return is_from_library and (attributes[-1] if attributes else first) in HARMLESS_CALLS


@lru_cache(maxsize=256)
def read_source(texts: tuple[str | bytes, ...], package: str, is_script: bool = False) -> ModuleSource:
    """Analyse a module, a script or the cells of a notebook. The runs of a study share the result."""
    return ModuleSource(texts, package, is_script)


def dotted_name(node: ast.AST) -> tuple[str, ...]:
    """Return the parts of an expression such as `a.b.c`, or () for any other."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (owner := dotted_name(node.value)):
        return (*owner, node.attr)
    return ()


def imported_names(node: ast.AST, package: str) -> Iterator[tuple[str, str]]:
    """Yield the names that a node binds if it is an import, each with the dotted name that it stands for."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            top_level_package = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (top_level_package, top_level_package)
    elif isinstance(node, ast.ImportFrom):
        with suppress(ImportError):  # reported when the module is imported
            origin = resolve_name("." * node.level + (node.module or ""), package)
            for alias in node.names:
                yield alias.asname or alias.name, origin if alias.name == "*" else f"{origin}.{alias.name}"


def loaded_modules(node: ast.AST, package: str) -> list[str]:
    """Return the dotted names that a node loads if it is an import: `import a.b` binds a, but loads a.b."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    return [target for _, target in imported_names(node, package)]


def describe(node: object) -> str:
    """Return a text that determines a syntax tree. Unlike `ast.dump`, it omits the empty fields that versions add."""
    if isinstance(node, ast.Constant):
        return repr(node.value)
    if isinstance(node, ast.AST):
        fields = (f"{name}={describe(value)}" for name, value in ast.iter_fields(node) if value)
        return f"{type(node).__name__}({', '.join(fields)})"
    return f"[{', '.join(map(describe, node))}]" if isinstance(node, list) else repr(node)


def describe_all(parts: Iterable[ast.stmt | str]) -> str:
    """Return what `describe` does for a list of top-level statements and names."""
    return f"[{', '.join(map(_describe_once, parts))}]"


_describe_once = lru_cache(maxsize=4096)(describe)  # a source that has changed is parsed into other nodes


def _parse(text: str | bytes) -> list[ast.stmt]:
    """Return the statements of a text. Texts that stand alone, such as docstrings, are dropped unless it reads them."""
    tree = parse_source(text)
    if not any(isinstance(node, ast.Attribute) and node.attr == "__doc__" for node in ast.walk(tree)):
        for node in ast.walk(tree):
            if isinstance(node, ast.Module | Definition):
                node.body = [each for each in node.body if not _is_constant(each)] or [ast.Pass()]
    return tree.body


def _is_constant(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _runs_on_import(statement: ast.stmt) -> bool:
    if not isinstance(statement, ast.If) or statement.orelse:
        return True
    return ast.unparse(statement.test) not in ("__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING")


def _flatten(statements: Sequence[ast.AST]) -> Iterator[ast.stmt]:
    """Replace blocks such as `if` and `for` by the statements within them."""
    for statement in statements:
        blocks = [getattr(statement, name, []) for name in ("body", "handlers", "cases", "orelse", "finalbody")]
        if isinstance(statement, ast.stmt) and (isinstance(statement, Definition) or not any(blocks)):
            yield statement
        else:
            yield from _flatten([inner for block in blocks for inner in block])


def _executed_nodes(node: ast.AST, enters_classes: bool = True) -> Iterator[ast.AST]:
    """Yield the nodes that executing a statement evaluates: all but the bodies of its functions."""
    yield node
    skips_body = isinstance(node, Definition | ast.Lambda) and not (enters_classes and isinstance(node, ast.ClassDef))
    for name, value in ast.iter_fields(node):
        if not (skips_body and name == "body"):
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, ast.AST):
                    yield from _executed_nodes(child, enters_classes)
