"""Recognises a script's components under both of their names: "__main__:net" if it is run, "paper:net" if imported."""

import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import PurePath
from typing import Any

from fedgen.files.keys import strings_in_settings
from fedgen.server.store.code_identity import MAIN_MODULE

IMPORT_PATH = re.compile(r"(?P<module>[A-Za-z_][\w.]*):(?P<name>[A-Za-z_][\w.]*)")


def script_of(environment: Mapping[str, Any]) -> str:
    """Return the name of the script that began a run, without its folder or package; "" for any other program."""
    match environment.get("command"):
        case ["python", "-m", str(module), *_]:
            return module.rpartition(".")[2]
        case ["python", str(file), *_]:
            return PurePath(file).stem
    return ""


def running_script() -> str:
    return PurePath(getattr(sys.modules[MAIN_MODULE], "__file__", None) or "").stem


def import_paths_in(settings: object) -> set[str]:
    return set(filter(IMPORT_PATH.fullmatch, strings_in_settings(settings)))


def names_on_import(paths: Iterable[str], script: str, imported_paths: Iterable[str]) -> dict[str, str]:
    """Return {the path of a script's component: the one among `imported_paths` that names it in that file's module}.

    >>> names_on_import(["__main__:net", "__main__:rule"], "paper", ["lab.paper:net", "other:rule"])
    {'__main__:net': 'lab.paper:net'}
    """
    pairs = {}
    for match in filter(None, map(IMPORT_PATH.fullmatch, imported_paths)):
        if match["module"] != MAIN_MODULE and match["module"].rpartition(".")[2] == script:
            pairs[f"{MAIN_MODULE}:{match['name']}"] = match[0]
    return {path: pairs[path] for path in paths if path in pairs}


def present_names(stored: object, script: str, present: object) -> dict[str, str]:
    """Return {import path in the settings of a run that this `script` began: its other form in `present` settings}."""
    before, now = import_paths_in(stored), import_paths_in(present)
    imported_before = names_on_import(now - before, running_script(), before - now)
    return names_on_import(before - now, script, now - before) | inverse(imported_before)


def names_in_this_process(stored: object, script: str) -> dict[str, str]:
    """Return the import paths that a run's components have here, if this process has imported the run's script."""
    own = [path for path in import_paths_in(stored) if path.startswith(f"{MAIN_MODULE}:")]
    if not own or not script or script == running_script():
        return {}
    modules = [name for name in [*sys.modules] if name.rpartition(".")[2] == script]
    names = [path.partition(":")[2] for path in own]
    found = [
        f"{module}:{name}"
        for module in modules
        for name in names
        if hasattr(sys.modules[module], name.partition(".")[0])
    ]
    return names_on_import(own, script, found)


def inverse(names: Mapping[str, str]) -> dict[str, str]:
    return {new: old for old, new in names.items()}


def renamed(value: Any, names: Mapping[str, str]) -> Any:
    """Return nested tables and lists with other import paths, also at the end of a key, as in a study's labels."""
    if not names:
        return value
    if isinstance(value, Mapping):
        return {_renamed_key(key, names): renamed(item, names) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(renamed(item, names) for item in value)
    return names.get(value, value) if type(value) is str else value


def _renamed_key(key: str, names: Mapping[str, str]) -> str:
    return next((key.removesuffix(old) + new for old, new in names.items() if key.endswith(f".{old}")), key)
