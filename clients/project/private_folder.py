"""The temporary folder that holds a process's copy of the project, and its removal."""

import fcntl
import os
import shutil
import stat
import subprocess
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

PREFIX, LOCK = "fedgen-project-", ".lock"

REMOVE_AT_END_OF_INPUT = 'exec 3<&0; (trap "" HUP TERM; read line <&3; rm -rf -- "$0") &'
"""A shell command that detaches itself, because Ray ends a worker's children with the worker."""


@cache
def private_folder() -> Path:
    """Create this process's folder, which is removed when the process ends, even if it is killed."""
    folder = Path(tempfile.mkdtemp(prefix=PREFIX)).resolve()
    descriptor, scratch = tempfile.mkstemp(dir=folder)
    with suppress(OSError):  # without locks, no other process takes the folder for abandoned either
        fcntl.flock(descriptor, fcntl.LOCK_EX)  # until this process ends
    os.rename(scratch, folder / LOCK)
    reading_end, _ = os.pipe()  # the other end stays open for as long
    with suppress(OSError):  # without a shell, the next run removes the folder
        subprocess.run(
            ["/bin/sh", "-c", REMOVE_AT_END_OF_INPUT, folder],
            stdin=reading_end,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
            check=False,
        )
    os.close(reading_end)
    return folder


def has_private_folder() -> bool:
    return bool(private_folder.cache_info().currsize)


def remove_abandoned_folders() -> None:
    """Remove this user's private folders that no process uses, as after the crash of a machine."""
    for folder in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with suppress(OSError):  # it is in use, or is none of fedgen's
            status = folder.lstat()
            is_private = stat.S_ISDIR(status.st_mode) and not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
            if is_private and status.st_uid == os.getuid():
                with os.fdopen(os.open(folder / LOCK, os.O_RDWR | os.O_NOFOLLOW)) as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(folder)
