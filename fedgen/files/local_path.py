"""Paths that users give: refuses URLs, and keeps relative ones valid after a change of the working directory."""

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from fedgen.errors import SettingError

URL_START = re.compile(r"(?P<scheme>[A-Za-z][A-Za-z0-9+.-]+:)(?P<slashes>/+)")


def local_path(out: str | Path, name: str = "--out") -> Path:
    """Return `out` as a path. Raises SettingError for a URL, which would become a local folder such as "s3:".

    `Path` merges the two slashes of a URL, so one slash counts too, unless that local folder exists.
    """
    start = URL_START.match(str(out))
    if start and (start["slashes"] != "/" or not Path(start["scheme"]).is_dir()):
        raise SettingError(
            f"{name} {out} is a URL, but fedgen writes only to a file system; name a path on a mounted volume, such as "
            "NFS or EFS, or write to a local path and upload the result"
        )
    return Path(out)


def anchoring[Class: type](*fields: str) -> Callable[[Class], Class]:
    """Let a relative path in these fields of a dataclass become absolute once the working directory has changed.

    Until then it stays as it was given, as messages show it, and settings that name a run store it.
    """

    def decorate(cls: Class) -> Class:
        for name in fields:
            doc = "A path that stays valid when the working directory changes."
            setattr(cls, name, property(partial(_get_anchored, name), partial(_set_anchored, name), doc=doc))
        return cls

    return decorate


def _set_anchored(name: str, instance: object, path: Path | None) -> None:
    is_relative = isinstance(path, Path) and not path.is_absolute()
    vars(instance)[name] = (Path.cwd(), path) if is_relative else path


def _get_anchored(name: str, instance: object) -> Path | None:
    stored: tuple[Path, Path] | Path | None = vars(instance)[name]
    if not isinstance(stored, tuple):
        return stored
    directory, path = stored
    with suppress(FileNotFoundError):  # the working directory was removed
        if Path.cwd() == directory:
            return path
    return directory / path
