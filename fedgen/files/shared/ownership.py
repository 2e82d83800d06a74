"""Says which job may write to a folder, as the locks of many shared file systems hold on one host only.

The job that has claimed a folder last owns it. An earlier one notices that before its next write, and ends. A claim
blocks nobody, so that of a killed job does no harm.
"""

import os
import platform
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from uuid import uuid4

from fedgen.errors import FedgenError
from fedgen.files.shared.outages import exists, read_bytes

OWNER, LOCK = ".owner", ".lock"


class TakenOver(FedgenError):
    """A newer job has claimed the folder, so this one must write nothing more there."""


@dataclass(frozen=True)
class Claim:
    """The `signature` that a job has written into an absolute `folder`. It binds the `process`, but not its forks."""

    folder: Path
    signature: bytes
    process: int = field(default_factory=os.getpid)

    @classmethod
    def new(cls, folder: Path) -> Claim:
        return cls(folder.absolute(), signer(os.getpid()) + uuid4().hex.encode())

    def check(self) -> None:
        """Raise TakenOver if another job has claimed the folder since."""
        signature = signature_in(self.folder)
        # A job removes its claim when it ends. Without the lock file, somebody has deleted the folder instead.
        is_taken = exists(self.folder / LOCK) if signature is None else signature != self.signature
        if is_taken:
            raise TakenOver(f"a newer job has taken over {self.folder}, so this one has ended")


_CLAIMS: ContextVar[tuple[Claim, ...]] = ContextVar("claims", default=())


def signer(process: int) -> bytes:
    """Return the beginning of the signatures of a process on this host."""
    return f"{platform.node()} {process} ".encode(errors="replace")


def signature_in(folder: Path) -> bytes | None:
    try:
        return read_bytes(folder / OWNER)
    except OSError:
        return None


def current_claims() -> tuple[Claim, ...]:
    return tuple(claim for claim in _CLAIMS.get() if claim.process == os.getpid())


@contextmanager
def bound_by(claims: Iterable[Claim]) -> Iterator[None]:
    """Let `check_owner` check these claims, which may be those of the study that has started this process."""
    by_folder = {claim.folder: replace(claim, process=os.getpid()) for claim in (*current_claims(), *claims)}
    with _CLAIMS.set(tuple(by_folder.values())):
        yield


def check_owner(path: Path) -> None:
    """Raise TakenOver if a path lies in a folder that this job has claimed, and a newer one has taken over."""
    for claim in current_claims():
        if path.absolute().is_relative_to(claim.folder):
            claim.check()


def release(claim: Claim) -> None:
    """Remove a claim, unless another has replaced it."""
    with suppress(OSError, FedgenError):  # it blocks nobody if it stays
        if signature_in(claim.folder) == claim.signature:
            (claim.folder / OWNER).unlink()
