"""Refuses a URL as the name of a file or folder to write."""

from __future__ import annotations

import re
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
