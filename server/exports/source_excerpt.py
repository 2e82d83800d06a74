"""Extracts functions of fedgen into standalone modules for exported folders."""

import ast
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from symtable import symtable

from fedgen.server.store.own_sources import global_names, statements_of

FUTURE = "from __future__ import annotations\n"


@dataclass(frozen=True)
class Module:
    """A parsed module: (defined names, text) of its statements, and imports {name: (module, name there or "")}."""

    title: str
    statements: tuple[tuple[frozenset[str], str], ...]
    imports: dict[str, tuple[str, str]]

    @classmethod
    def of(cls, name: str) -> Module:
        text = Path(str(import_module(name).__file__)).read_text("utf-8")
        tree = ast.parse(text)
        imports: dict[str, tuple[str, str]] = {}
        for node in tree.body:
            if isinstance(node, ast.ImportFrom):
                imports |= {each.asname or each.name: (str(node.module), each.name) for each in node.names}
            elif isinstance(node, ast.Import):
                imports |= {each.asname or each.name: (each.name, "") for each in node.names}
        statements = tuple((frozenset(names), statement) for names, statement in statements_of(text))
        return cls(str(ast.get_docstring(tree)).partition("\n")[0], statements, imports)

    def used_by(self, name: str) -> Iterator[str]:
        """The names of this module that the definition of one of them uses, but in annotations."""
        for names, text in self.statements:
            if name in names and name not in self.imports:
                yield from global_names(symtable(FUTURE + text, name, "exec"))

    def excerpt(self, names: set[str]) -> str:
        """The source of these names; a docstring below a value is included."""
        imports = defaultdict[str, list[str]](list)
        for name in sorted(names & self.imports.keys()):
            module, original = self.imports[name]
            home = f".{module.rpartition('.')[2]}" if module.startswith("fedgen.") else module
            line = f"from {home} import " if original else "import "
            imports[line].append(name if name in (original, module) else f"{original or module} as {name}")
        parts = [f'"""{self.title}"""\n\n{FUTURE}']
        parts.append("".join(f"{line}{', '.join(imports[line])}\n" for line in sorted(imports)))
        is_used = False
        for defined, text in self.statements:
            if not defined and is_used and text.startswith('"""'):
                parts[-1] += f"{text}\n"
            is_used = bool(defined & names - self.imports.keys())
            parts += [f"{text}\n"] if is_used else []
        return "\n".join(filter(None, parts))


@cache
def excerpt(module: str, name: str, packages: tuple[str, ...] = ()) -> dict[str, bytes]:
    """Return {file: source} of a definition and all that it uses, which may import only the stdlib and `packages`."""
    read = cache(Module.of)
    names_by_module = defaultdict[str, set[str]](set)
    waiting = [(module, name)]
    while waiting:
        home, wanted = waiting.pop()
        if wanted in names_by_module[home]:
            continue
        source = read(home)
        if wanted in source.imports:
            origin, original = source.imports[wanted]
            if origin.startswith("fedgen."):
                waiting.append((origin, original))
            elif origin.partition(".")[0] not in (*sys.stdlib_module_names, *packages):
                raise ValueError(f"{home}.{wanted} needs {origin}, which an exported folder does not have")
        elif not any(wanted in names for names, _ in source.statements):
            continue  # of Python itself
        names_by_module[home].add(wanted)
        waiting += [(home, used) for used in source.used_by(wanted)]
    return {
        f"{home.rpartition('.')[2]}.py": read(home).excerpt(names).encode()
        for home, names in sorted(names_by_module.items())
        if names
    }
