"""A `DataLoader` whose batches are requests, which may be added while it runs."""

import multiprocessing
import sys
import threading
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from time import monotonic
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import DataLoader

from fedgen.basics.sample_loading import THREAD_NAME, SampleRequest
from fedgen.clients.reader_process import Packed, ReaderFailure, RequestedSamples, Source
from fedgen.files.progress import count_sample
from fedgen.machine.broken_forks import BROKEN_FORKS
from fedgen.machine.linux import is_linux
from fedgen.machine.random_generator import isolated_rng

POLL_S = 0.5
"""The interval at which a loader that waits checks whether its readers are alive."""

END_S = 1.0
"""The time in which readers may end by themselves."""


def start_method(threads: int) -> str:
    """Return "fork" where that is possible and the program has chosen nothing else. A fork has one torch thread."""
    may_fork = is_linux() and threads == 1 and multiprocessing.get_start_method(allow_none=True) != "spawn"
    return "fork" if may_fork and not BROKEN_FORKS.symptom else "spawn"


class RequestQueue:
    """The batch sampler. It never ends, so that the readers persist: without a request it yields None.

    `sent` has the batches that the loader has taken and not yet answered, and `waiting` the requests that follow.
    """

    def __init__(self, sources: list[Source]) -> None:
        self._sources = sources
        self.sent: deque[SampleRequest | None] = deque()
        self.waiting: deque[SampleRequest] = deque()

    def __iter__(self) -> Iterator[Any]:
        while True:
            request = self.waiting.popleft() if self.waiting else None
            self.sent.append(request)
            yield request and replace(request, source=self._sources.index(request.source))

    @property
    def upcoming(self) -> list[SampleRequest]:
        return [*filter(None, self.sent), *self.waiting]


class RequestLoader:
    """Reader processes that answer the requests of a queue in order."""

    def __init__(self, samples: RequestedSamples, queue: RequestQueue, count: int, method: str, pins: bool) -> None:
        self._queue = queue
        self.is_forked = method == "fork"
        if method == "spawn":
            samples.prepare_spawn()
        else:
            samples.prepare_fork()
        threads = set(threading.enumerate())
        # No other thread may hold the generator's lock during a fork.
        with isolated_rng(), warnings.catch_warnings(), _without_script() if method == "spawn" else nullcontext():
            warnings.simplefilter("ignore")  # about the number of cores, and about forks of a process with threads
            loader = DataLoader(
                samples,
                batch_sampler=queue,
                num_workers=count,
                collate_fn=_unchanged,
                pin_memory=pins,
                timeout=POLL_S,
                worker_init_fn=samples.start,
                multiprocessing_context=method,
                generator=torch.Generator(),
            )
            results: Any = iter(loader)
        # Else the death of a reader raises an error wherever the main thread happens to be.
        torch._C._remove_worker_pids(id(results))
        results._worker_pids_set = False
        self._results = results
        for thread in set(threading.enumerate()) - threads:
            thread.name = THREAD_NAME

    def answer(self, timeout_s: float) -> Packed | ReaderFailure | None:
        """Return the result of the oldest sent batch. Raises RuntimeError if a reader has died, or TimeoutError."""
        deadline = monotonic() + timeout_s
        while True:
            try:
                result: Packed | ReaderFailure | None = next(self._results)
            except RuntimeError as error:
                if "timed out" not in str(error):
                    raise
                if monotonic() > deadline:
                    raise TimeoutError from None
            else:
                self._queue.sent.popleft()
                count_sample()
                return result

    def close(self) -> None:
        """End the readers, and put their requests back into the queue."""
        timer = threading.Timer(END_S, self._kill_readers)  # torch would wait five seconds for each busy reader in turn
        timer.start()
        try:
            self._results._shutdown_workers()
        finally:
            timer.cancel()
            timer.join()
        self._queue.waiting = deque(self._queue.upcoming)
        self._queue.sent.clear()

    def _kill_readers(self) -> None:
        for reader in self._results._workers:
            reader.kill()


def _unchanged(result: object) -> object:
    return result


@contextmanager
def _without_script() -> Iterator[None]:
    """Keep spawned processes from running the user's script again, which needs no `if __name__ == "__main__"`."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main
