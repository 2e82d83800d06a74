"""Finds what the user's code has patched in libraries, as in `torch.nn.ReLU.forward = tanh`.

Such a patch affects every run of the process, also one without custom components. The source only says which attributes
may be patched. Their current values are then compared like variables, however and whenever the code has set them.
"""

import ast
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path

from fedgen.custom.analysis.variable_hashes import is_user_module
from fedgen.custom.origin import is_user_code, notebook
from fedgen.files.shared.outages import read_bytes
from fedgen.server.store import own_sources
from fedgen.server.store.code_identity import MAIN_MODULE, PATCHED
from fedgen.server.store.module_source import dotted_name, imported_names

LIBRARIES = ("fedgen.", "numpy.", "peft.", "torch.", "torchvision.", "transformers.")

IGNORED = ("torch.backends.", "fedgen.server.", "fedgen.clients.")
"""A run sets torch's flags itself, and fedgen's internals are patched to observe or interrupt a run."""

GLOBAL_HOOKS = {
    "register_module_forward_hook": "torch.nn.modules.module._global_forward_hooks",
    "register_module_forward_pre_hook": "torch.nn.modules.module._global_forward_pre_hooks",
}
"""The functions that add a hook to every module, and where torch keeps these."""


def script_file() -> Path | None:
    """Return the user's script that this process executes, if any."""
    file = getattr(sys.modules[MAIN_MODULE], "__file__", None)
    return Path(file).absolute() if file and file.endswith(".py") and is_user_code(file) else None


def patched_values(modules: Iterable[str]) -> dict[str, object]:
    """Return what these modules, the script or notebook, and their imports have patched, by names for messages."""
    texts = own_sources.main_texts() if script_file() or notebook() else []
    imported = [name for text in texts for name in own_sources.imports_in(text, package="")]
    files = own_sources.modules_of([*modules, *imported]).values()
    sources = [*texts, *(read_bytes(file) for file in files if file.suffix == ".py")]
    cells = "\n".join(texts)  # a cell may use what an earlier one has imported
    values = {}
    for target in sorted({target for source in (cells, *sources) for target in _assigned_attributes(source)}):
        value = _current_value(target)
        if value is not None and not _is_original(value, target):
            values[f"{PATCHED}{target}"] = value
    return values


@lru_cache(maxsize=256)
def _assigned_attributes(source: str | bytes) -> frozenset[str]:
    """Return the dotted names in libraries that a source assigns anywhere."""
    nodes = list(ast.walk(own_sources.parse_source(source)))
    imports = dict(binding for node in nodes for binding in imported_names(node, package=""))
    targets = {".".join([imports[first], *rest]) for first, *rest in _assigned_names(nodes) if first in imports}
    targets |= {GLOBAL_HOOKS[name] for node in nodes for name in dotted_name(node)[-1:] if name in GLOBAL_HOOKS}
    return frozenset(each for each in targets if each.startswith(LIBRARIES) and not each.startswith(IGNORED))


def _assigned_names(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, ...]]:
    for node in nodes:
        match node:
            case ast.Attribute(ctx=ast.Store()) if dotted_name(node):
                yield dotted_name(node)
            case ast.Call(func=ast.Name(id="setattr"), args=[owner, ast.Constant(value=str(name)), _]):
                yield *dotted_name(owner), name


def _current_value(target: str) -> object:
    """Return the value behind a dotted name, or None if it has none. No library is imported for that."""
    library, *attributes = target.split(".")
    value: object = sys.modules.get(library)
    for attribute in attributes:
        value = getattr(value, attribute, None)
    if target in GLOBAL_HOOKS.values() and isinstance(value, dict):
        return [*value.values()] or None  # the keys count all hooks of the process
    return value


def _is_original(value: object, target: str) -> bool:
    """Return whether a value is the library's own function or class of that name, so that no patch is active."""
    home = sys.modules.get(getattr(value, "__module__", None) or "")
    is_wrapper = hasattr(value, "__wrapped__")  # which copies the name and the module of the original
    return getattr(value, "__name__", "") == target.rpartition(".")[2] and not (is_user_module(home) or is_wrapper)
