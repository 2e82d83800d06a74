"""Unpacks the run folders that earlier versions wrote (tests/stored/README.md), and copies them for tests."""

import shutil
import tarfile
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

from paths import ROOT

ARCHIVES = ROOT / "tests" / "stored"


def unpacked() -> Path:
    """Return a folder with the contents of all archives. It is kept until they change, and processes may share it."""
    archives = sorted(ARCHIVES.glob("*.tar.xz"))
    digest = sha256(b"".join(archive.read_bytes() for archive in archives)).hexdigest()
    folder = ROOT / ".pytest_cache" / f"stored-{digest[:16]}"
    if not folder.exists():
        folder.parent.mkdir(exist_ok=True)
        with TemporaryDirectory(dir=folder.parent) as scratch:
            for archive in archives:
                with tarfile.open(archive) as members:
                    members.extractall(Path(scratch, "all"))
            with suppress(OSError):  # another process was faster
                Path(scratch, "all").rename(folder)
    return folder


STORED = unpacked()
FORMATS = {"d026631": 0, "c6ccffd": 1}
"""Commit that wrote the folders -> their format."""

RUNS = sorted(str(path.parent.relative_to(STORED)) for path in STORED.glob("*/*/resolved.toml"))


def copied(name: str, to: Path) -> Path:
    """A copy of the folder `commit/name`, beside a copy of the data that its run began with, which it names."""
    commit, _, own = name.partition("/")
    data = Path(shutil.copytree(STORED / commit / "data", to / "data", dirs_exist_ok=True))
    folder = Path(shutil.copytree(STORED / commit / own, to / own))
    for path in folder.rglob("*"):
        if path.name in ("resolved.toml", "environment.json"):
            path.write_text(path.read_text().replace("/stored", str(data)))
    return folder
