"""Lets the processes of a study share their comparisons, so that it verifies the same code only once."""

import fcntl
import pickle
from collections.abc import Callable
from contextvars import ContextVar
from hashlib import sha256
from pathlib import Path
from time import sleep
from typing import IO, cast

from fedgen.files.atomic import atomic_path
from fedgen.server.pools.pool import Interrupt

POLL_S = 0.25

VERDICT_FOLDER: ContextVar[Path | None] = ContextVar("verdict_folder", default=None)
"""The private folder of this process's study. All its runs have one snapshot, and so the same variables."""


def verify_once(
    subject: str, verify: Callable[[], str], interrupt: Interrupt, on_wait: Callable[[], None] = lambda: None
) -> str:
    """Return the note of `verify`, or that of the run which verifies this subject first. A refusal is not shared."""
    folder = VERDICT_FOLDER.get()
    if folder is None:
        return verify()
    path = folder / sha256(subject.encode()).hexdigest()
    with path.with_suffix(".lock").open("w") as lock:
        while not (path.exists() or _try_to_lock(lock)):
            on_wait()
            interrupt.check()
            sleep(POLL_S)
        if not path.exists():
            note = verify()
            with atomic_path(path) as temporary:
                temporary.write_bytes(pickle.dumps(note))
    return cast(str, pickle.loads(path.read_bytes()))


def _try_to_lock(file: IO[str]) -> bool:
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:  # on a file system without locks, runs that begin together each verify
        return not isinstance(error, BlockingIOError | PermissionError)
    return True
