"""Gives custom code a `Path` where it declares one. An experiment holds every path as text."""

import re
from collections.abc import Mapping
from inspect import Parameter
from pathlib import Path


def declares_path(annotation: object) -> bool:
    """Return whether an annotation, which may be text, asks for paths and does not also accept strings.

    >>> [declares_path(each) for each in (Path, "list[Path] | None", "os.PathLike[str]", Path | str, int)]
    [True, True, True, False, False]
    """
    names = re.findall(r"\w+", str(annotation).replace("PathLike[str]", "PathLike"))
    return "str" not in names and not {"Path", "PurePath", "PosixPath", "PathLike"}.isdisjoint(names)


def convert_declared_paths(settings: Mapping[str, object], accepted: Mapping[str, Parameter]) -> dict[str, object]:
    """Convert the settings whose parameters declare a path, or a list of paths."""
    converted = dict(settings)
    for name, value in settings.items():
        if name in accepted and declares_path(accepted[name].annotation):
            converted[name] = _as_path(value)
    return converted


def _as_path(value: object) -> object:
    if isinstance(value, list | tuple):
        return type(value)(map(_as_path, value))
    return Path(value) if isinstance(value, str) else value
