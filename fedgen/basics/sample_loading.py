"""The contract through which samples that are not in memory are read, in this process or ahead of time in others.

A result depends only on its request. What was announced with `expect` therefore changes the speed, never a result.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

THREAD_NAME = "fedgen-readers"
"""The name of the threads that serve readers in the training process. A fork of that process does not need them."""


@dataclass(frozen=True)
class SampleRequest:
    """Some samples of a source: a `SampleReader` with no seeds or one for each, or `CustomSamples` with one for all."""

    source: Any
    numbers: tuple[int, ...]
    seeds: tuple[int, ...] = ()


@dataclass(frozen=True)
class Uncollated:
    """The samples of a batch that the training process must collate itself."""

    samples: Any


@dataclass(frozen=True)
class ReadingReport:
    """The seconds of local training, those of them in which it waited for samples, and notes on the readers."""

    training_s: float = 0.0
    waited_s: float = 0.0
    readers: int = 0
    notes: tuple[str, ...] = ()

    def __add__(self, other: ReadingReport) -> ReadingReport:
        return ReadingReport(
            self.training_s + other.training_s,
            self.waited_s + other.waited_s,
            max(self.readers, other.readers),
            tuple(dict.fromkeys((*self.notes, *other.notes))),
        )


class Readers:
    """Reads every sample in this process. `fedgen.clients.readers.ParallelReaders` uses other processes."""

    spare_cores = 0

    @property
    def are_running(self) -> bool:
        """Whether other processes read ahead."""
        return False

    def expect(self, requests: Iterable[SampleRequest]) -> None:
        """Announce the requests that will probably come next. They are computed only if they can be read ahead."""

    def read(self, request: SampleRequest, read_here: Callable[[], Any]) -> Any:
        """Return the result of `read_here`, or the same from another process, which may leave it `Uncollated`."""
        return read_here()

    def training(self) -> AbstractContextManager[object]:
        """Return a context whose time counts as local training."""
        return nullcontext()

    def take_report(self) -> ReadingReport:
        """Return what has happened since the last call."""
        return ReadingReport()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Make these the `current_readers` for one task."""
        with _CURRENT.set((os.getpid(), self)):
            yield

    def close(self) -> None:
        """End the processes for good."""


_CURRENT = ContextVar[tuple[int, Readers] | None]("readers", default=None)


def current_readers() -> Readers:
    """Return the readers of the running task. A fork, such as a worker of a user's `DataLoader`, has none."""
    current = _CURRENT.get()
    return current[1] if current is not None and current[0] == os.getpid() else Readers()


def take_reading_report() -> ReadingReport:
    return current_readers().take_report()
