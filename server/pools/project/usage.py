"""Finds the user's modules that experiments use, without importing any that they do not name."""

import ast
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.custom import objects
from fedgen.custom.analysis.reachable_code import Reach, find_reach
from fedgen.errors import SettingError
from fedgen.files.keys import strings_in_settings
from fedgen.server.pools.project.sources import user_module_files
from fedgen.server.store import own_sources
from fedgen.settings.experiment import Experiment


def tables_of(experiments: Iterable[Experiment]) -> list[dict[str, Any]]:
    """Return the settings that may name custom code."""
    return [experiment.model_dump(exclude={"runtime", "tracking", "experiment"}) for experiment in experiments]


def custom_names(tables: object) -> list[str]:
    """Return the import paths of custom code, and the references of Python objects, in nested settings."""
    paths = (f"{module}:{name}" for module, name in own_sources.named_parts(tables))
    references = (reference for _, reference in objects.references_in(tables))
    return sorted({*paths, *references})


def named_module_files(experiments: Sequence[Experiment]) -> dict[str, Path]:
    """Return the files of the modules that experiments name, and of all that these may import."""
    return own_sources.modules_of(name for each in experiments for name in own_sources.named_modules(each))


def reach_of(experiments: Sequence[Experiment], strings: Iterable[str] = ()) -> Reach:
    """Return what the custom code can reach. Besides the settings, the `strings` may name modules that it imports."""

    def is_flower_app(experiment: Experiment) -> bool:  # which only the processes of its run may import
        return bool(registry.declared_class("method", experiment.training.method.name).traits.own_data)

    named = named_module_files(experiments)
    tables = tables_of(experiment for experiment in experiments if not is_flower_app(experiment))
    roots, attributes = [], set()
    for part in custom_names(tables):
        module, _, name = part.partition(":")
        if module in (*named, "__main__") or objects.is_reference(part):
            with suppress(SettingError):  # the run reports it
                roots.append(registry.import_object("", part))
                attributes.add((module, name))
    all_strings = [*strings, *sys.argv[1:], *strings_in_settings(tables)]
    reach = find_reach(roots, {*named, *dict(user_module_files())}, all_strings)
    reach.variables |= attributes
    reach.required |= {module for module, _ in attributes} & {*named, "__main__"}
    reach.modules |= reach.required
    return reach


def imported_with(names: Iterable[str], sources: Mapping[str, bytes]) -> set[str]:
    """Return these modules and the others that importing them executes, given the sources of the imported ones."""
    found: set[str] = set()
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        if name in sources and name not in found:
            found.add(name)
            waiting.append(name.rpartition(".")[0])
            with suppress(SyntaxError, ValueError, ImportError):
                waiting += _imports_at_top(ast.parse(sources[name]), vars(sys.modules[name]).get("__package__"))
    return found


def _imports_at_top(node: ast.AST, package: str | None) -> Iterator[str]:
    match node:
        case ast.Import(names=names):
            yield from (alias.name for alias in names)
        case ast.ImportFrom(module=module, level=level, names=names):
            origin = resolve_name("." * level + (module or ""), package)
            yield origin
            yield from (f"{origin}.{alias.name}" for alias in names)
        case ast.FunctionDef() | ast.expr() | ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _imports_at_top(child, package)
