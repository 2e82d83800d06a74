"""`runtime.loader_workers`: decides when a training process starts readers, and what they read ahead.

With "auto", there is one reader for each spare core, at most eight, and only as many as half of the free memory allows.
None starts for a data set that changes when it is read, or that holds GPU tensors. On a Ray cluster, only a given
number of readers reserves cores. Each reader calls the data function again, or has a copy of the data set.

A `collate` function that draws random numbers, uses a GPU or returns what cannot be pickled runs in the training
process. With both `fit` and `compute_loss`, a batch's seed comes from torch's CPU generator. If the loop draws from
that too, as dropout does, samples with random transforms cannot be read ahead.
"""

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import chain, takewhile
from time import monotonic
from typing import Any

import torch

from fedgen.basics.sample_loading import Readers, ReadingReport, SampleRequest
from fedgen.clients.reader_process import Modules, Packed, ReaderFailure, RequestedSamples, Source, read_afresh
from fedgen.clients.request_loader import RequestLoader, RequestQueue, start_method
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.data.torch_sets.custom_samples import CustomSamples
from fedgen.data.torch_sets.read_effects import Snapshot
from fedgen.data.torch_sets.single_opening import HOLDERS
from fedgen.federation import Federation
from fedgen.lazy_samples import reader_of
from fedgen.machine.broken_forks import BROKEN_FORKS, CAUSE
from fedgen.machine.device import HOST, gpu_marker
from fedgen.machine.linux import available_bytes, resident_bytes
from fedgen.models.custom_task import TaskModel

MOST_AUTOMATIC = 8
"""The most readers that "auto" starts for one worker."""

SLOW_SHARE, SLOW_BATCH_S = 0.25, 0.002
"""Readers pay if a process waits for this share of its work, and so long for a batch, whose transfer costs time too."""

START_S = {"fork": 0.25, "spawn": 4.0}
"""The cost of starting readers. "auto" starts them once it has waited for as long."""

PIECE_SAMPLES = 32, 256
"""One reader gets `training.batch_size` samples of a larger request, but within these limits."""

FAILURES = 3
"""The number of failures after which a process reads its samples itself."""

PATIENCE_S, SLOWDOWN = 8.0, 4
"""A forked reader is stuck once a batch takes twice this long, plus this multiple of the training process's time."""

MISSED_SEEDS = 3
"""The number of batches that were read ahead with a wrong seed, after which a note says so."""


def sources_of(federation: Federation) -> list[Source]:
    """Return the sources of samples that are not in memory."""
    dataset = federation.dataset
    custom = dataset.samples if isinstance(dataset.samples, CustomSamples) else None
    return [source for source in (custom, reader_of(dataset.x), reader_of(dataset.test_x)) if source is not None]


def add_readers(federation: Federation, spare_cores: int, modules: Callable[[], Modules]) -> None:
    """Let the tasks of a federation read ahead, if it reads any samples. No process starts yet."""
    if sources := sources_of(federation):
        federation.readers = ParallelReaders(federation, sources, spare_cores, modules)


class _StuckFork(Exception):
    """A forked reader does not deliver samples that the training process has read."""


@dataclass
class _ReadingTrial:
    """The batches that this process has read of a source. `snapshot` shows whether reading changes the source."""

    batches: int = 0
    waited_s: float = 0.0
    snapshot: Snapshot | None = None


class ParallelReaders(Readers):
    """Reads the announced requests in other processes, and all others here. It also measures the time of waiting.

    What a reader fails to read is read here. That raises the user's own error with its traceback, if there is one.
    """

    def __init__(
        self, federation: Federation, sources: list[Source], spare_cores: int, modules: Callable[[], Modules]
    ) -> None:
        experiment, model = federation.experiment, federation.learner.model
        self._sources, self._samples = sources, RequestedSamples(experiment, sources, modules)
        self._collate = model.task.collate if isinstance(model, TaskModel) else None
        self._device, self.spare_cores = federation.learner.device, spare_cores
        self._wanted, self._timeout_s = experiment.runtime.loader_workers, experiment.runtime.block_timeout_s
        self._count = max(0, min(MOST_AUTOMATIC, spare_cores)) if self._wanted == "auto" else self._wanted
        self._threads = experiment.training.threads
        self._patience_s = PATIENCE_S
        self._piece = min(max(experiment.training.batch_size, PIECE_SAMPLES[0]), PIECE_SAMPLES[1])
        self._loader: RequestLoader | None = None
        self._reset()
        HOLDERS.add(self)

    def _reset(self) -> None:
        """Begin in this process. A fork keeps its parent's loader, whose finaliser would end the parent's readers."""
        self._process, self._inherited, self._loader = os.getpid(), self._loader, None
        self._queue = RequestQueue(self._sources)
        self._announced: Iterable[SampleRequest] = ()
        self._trials = {source: _ReadingTrial() for source in self._sources}
        self._accepted: dict[Source, Snapshot] = {}
        self._random = {each for each in self._sources if not isinstance(each, CustomSamples) and each.is_random}
        self._failures = self._other_seeds = 0
        self._waited_s = self._worked_s = self._task_began = 0.0
        self._report = ReadingReport()

    def release_inherited(self) -> None:
        """In a reader, drop the snapshots, which refer to the parent's data sets."""
        if self._process != os.getpid():
            self._trials = {}
            self._accepted = {}

    @property
    def _method(self) -> str:
        return start_method(self._threads)

    @property
    def are_running(self) -> bool:
        return self._loader is not None

    @contextmanager
    def serving(self) -> Iterator[None]:
        if self._process != os.getpid():
            self._reset()
        self._task_began = monotonic()
        try:
            with super().serving():
                yield
        finally:
            self._worked_s += monotonic() - self._task_began
            self._announced = ()  # which holds a block

    @contextmanager
    def training(self) -> Iterator[None]:
        began, waited_s = monotonic(), self._waited_s
        yield
        self._report += ReadingReport(monotonic() - began, self._waited_s - waited_s, self._count * self.are_running)

    def take_report(self) -> ReadingReport:
        report, self._report = self._report, ReadingReport()
        return report

    def expect(self, requests: Iterable[SampleRequest]) -> None:
        self._announced = requests
        if self._count and self._wanted != "auto":
            for source in [*self._trials]:
                self._conclude_trial(source)
        if self._count and self._wanted == "auto" and any(each.is_outdated() for each in self._accepted.values()):
            self._give_up("the data set has changed during the run, which readers would not see")
        if self._accepted and self._count and self._loader is None:
            self._start()
        if self._loader is not None:
            self._plan()

    def _plan(self) -> None:
        """Queue the announced requests, unless they are queued already, and drop those that contradict them."""
        announced, self._announced = self._announced, ()
        wanted = [piece for each in announced if each.source in self._accepted for piece in self._pieces(each)]
        if not wanted:
            return
        upcoming, waiting = self._queue.upcoming, self._queue.waiting
        first = next((at for at, each in enumerate(upcoming) if self._are_equal(each, wanted[0])), len(upcoming))
        known = sum(takewhile(bool, map(self._are_equal, upcoming[first:], wanted, strict=False)))
        if known == len(wanted):
            return
        for _ in range(min(len(waiting), len(upcoming) - first - known) if known else len(waiting)):
            waiting.pop()
        waiting.extend(wanted[known:])

    def _are_equal(self, one: SampleRequest, other: SampleRequest) -> bool:
        """Compare two requests. Their seeds count once their source has drawn random numbers."""
        has_same_samples = one.source is other.source and one.numbers == other.numbers
        return has_same_samples and (one.seeds == other.seeds or one.source not in self._random)

    def _pieces(self, request: SampleRequest) -> list[SampleRequest]:
        """Divide a request among the readers, unless its samples share a seed."""
        if isinstance(request.source, CustomSamples):
            return [request]
        parts = (slice(first, first + self._piece) for first in range(0, len(request.numbers), self._piece))
        return [replace(request, numbers=request.numbers[part], seeds=request.seeds[part]) for part in parts]

    def read(self, request: SampleRequest, read_here: Callable[[], Any]) -> Any:
        if request.source not in self._sources:
            return read_here()
        is_gpu_idle = gpu_marker() if self._device != HOST else lambda: True
        began = monotonic()
        result = self._read(request, read_here)
        waited_s = monotonic() - began if is_gpu_idle() else 0.0
        self._waited_s += waited_s
        if self._count and request.source in self._trials:
            self._continue_trial(request.source, waited_s)
        return result

    def _read(self, request: SampleRequest, read_here: Callable[[], Any]) -> Any:
        if not self._count or (self._wanted == "auto" and not self._accepted):
            return read_here()
        pieces = self._pieces(request)
        if len(pieces) > 1:  # worth the transfer also if it was not announced, as in evaluation
            self.expect([request])
        if self._loader is None or not pieces or not self._skip_to(pieces[0]):
            return read_here()
        try:
            values = [self._receive(piece, read_here) for piece in pieces]
        except _StuckFork:
            self._stop_forking()
            return read_here()
        except Exception as error:
            raise_if_bug()
            self._stop()
            values = [ReaderFailure(str(error))]
        if not any(value is None or isinstance(value, ReaderFailure) for value in values):
            return values[0] if len(values) == 1 else torch.cat(values)
        result = read_here()
        if failure := next((value for value in values if isinstance(value, ReaderFailure)), None):
            self._count_failure(failure.reason)
        return result

    def _skip_to(self, request: SampleRequest) -> bool:
        """Return whether a request is queued, and drop the waiting ones before it."""
        sent, waiting = self._queue.sent, self._queue.waiting
        for place, each in enumerate(chain(sent, waiting)):
            if each is not None and self._are_equal(each, request):
                for _ in range(place - len(sent)):
                    waiting.popleft()
                return True
        self._other_seeds += any(each is not None and each.numbers == request.numbers for each in sent)
        if self._other_seeds == MISSED_SEEDS:
            self._note(
                "random samples cannot be read ahead, as your training code draws from torch's CPU generator between "
                "batches, which changes their seeds; in training.fit, use DataLoader(loader.dataset, num_workers=...)"
            )
        return False

    def _receive(self, request: SampleRequest, read_here: Callable[[], Any]) -> Any:
        """Return the value of a queued request, a `ReaderFailure`, or None if it was read with another seed."""
        while True:
            asked = self._queue.sent[0]
            result = self._answer(asked or request, read_here)
            if asked is not None and self._are_equal(asked, request):
                break
        if not isinstance(result, Packed):
            return result
        if result.is_random:
            self._random.add(request.source)
        return result.value() if self._are_equal(asked, request) else None

    def _answer(self, asked: SampleRequest, read_here: Callable[[], Any]) -> Packed | ReaderFailure | None:
        """Wait for the oldest batch. If a fork is late, time the same work here to tell slow from stuck."""
        loader = self._loader
        assert loader is not None
        if loader.is_forked and self._patience_s < self._timeout_s:
            with suppress(TimeoutError):
                return loader.answer(self._patience_s)
            began = monotonic()
            with suppress_unless_bug():  # as for a file that cannot be opened twice
                read_afresh(asked.source, asked.numbers)
            read_here()  # which includes `collate`
            allowed_s = PATIENCE_S + SLOWDOWN * (monotonic() - began)
            self._patience_s += allowed_s
            try:
                return loader.answer(min(allowed_s, self._timeout_s))
            except TimeoutError:
                if allowed_s < self._timeout_s:
                    raise _StuckFork from None
        else:
            with suppress(TimeoutError):
                return loader.answer(self._timeout_s)
        raise RuntimeError(f"no batch came within runtime.block_timeout_s = {self._timeout_s:g}")

    def _stop_forking(self) -> None:
        """Replace the forked readers by spawned ones, or give up if the data sets cannot be sent to those."""
        self._stop()
        BROKEN_FORKS.symptom = "a forked reader was stuck on samples that the training process reads quickly"
        self._note(f"{BROKEN_FORKS.symptom}, probably as {CAUSE}; readers are no longer forked")
        if any(each.has_gpu_tensors for each in self._accepted.values()):
            self._give_up("spawned readers cannot have a data set that holds GPU tensors")
        else:
            self._start()

    def _continue_trial(self, source: Source, waited_s: float) -> None:
        """Take a snapshot of a slow source halfway to the start of readers, and then decide."""
        trial = self._trials[source]
        trial.batches += 1
        trial.waited_s += waited_s
        worked_s = self._worked_s + monotonic() - self._task_began
        is_slow = trial.waited_s > SLOW_BATCH_S * trial.batches
        if not is_slow or not (self._accepted or self._waited_s > SLOW_SHARE * worked_s):
            return
        if trial.snapshot is not None and trial.waited_s > START_S[self._method]:
            self._conclude_trial(source)
            self.expect(self._announced)
        elif trial.snapshot is None and trial.waited_s > START_S[self._method] / 2:
            trial.snapshot = self._snapshot(source)

    def _snapshot(self, source: Source) -> Snapshot:
        return Snapshot((source.user_objects, self._collate if isinstance(source, CustomSamples) else None))

    def _conclude_trial(self, source: Source) -> None:
        before, now = self._trials.pop(source).snapshot, self._snapshot(source)
        is_automatic = self._wanted == "auto"
        if now.has_gpu_tensors and (is_automatic or self._method == "spawn"):  # a fork fails if it uses one
            self._note("no reader starts for a data set that holds GPU tensors")
        elif is_automatic and not (source.is_repeatable and before is not None and now.equals(before)):
            self._note(
                "no reader starts, as the data set changes when it is read; if it only opens a file or fills a cache, "
                "set runtime.loader_workers to a number"
            )
        else:
            self._accepted[source] = now

    def _start(self) -> None:
        if self._wanted == "auto" and (free_bytes := available_bytes()) is not None:
            self._count = min(self._count, free_bytes // max(1, 2 * resident_bytes()))  # each makes the data sets again
        try:
            if self._count:
                pins = self._device.type == "cuda"
                self._loader = RequestLoader(self._samples, self._queue, self._count, self._method, pins)
        except Exception as error:
            raise_if_bug()
            self._give_up(f"readers cannot start ({ReaderFailure.of(error).reason})")

    def _count_failure(self, reason: str) -> None:
        self._failures += 1
        if self._failures >= FAILURES:
            self._give_up(f"readers have failed {FAILURES} times ({reason})")
        elif self._loader is None:
            self._note(f"a reader was lost, and its batches are read again ({reason})")
            self._start()

    def _give_up(self, reason: str) -> None:
        is_full = os.strerror(errno.ENOSPC) in reason or "shared memory" in reason
        advice = "; free or enlarge /dev/shm, as with `docker run --shm-size=1g`" if is_full else ""
        self._note(f"{reason}, so samples are read in the training process{advice}")
        self.close()

    def _note(self, text: str) -> None:
        self._report += ReadingReport(notes=(f"runtime.loader_workers: {text}",))

    def _stop(self) -> None:
        loader, self._loader = self._loader, None
        if loader is not None:
            loader.close()

    def close(self) -> None:
        self._count = 0
        if self._process == os.getpid():
            self._stop()
