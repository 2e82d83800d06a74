"""Counts the work that a GPU would be given, on the mock GPU of `pretended`.

with Tracer() as tracer:
    federation = Federation(experiment)  # training.device = "cuda"
    with tracer.counting() as counts:
        ...
    assert counts.syncs == 0, counts.where("syncs")
"""

import re
import sys
import weakref
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from pretended import OnGpu, PretendedGpu, aten, is_transfer, syncs_of, tensors_in

NO_KERNEL = {
    *(aten.empty, aten.empty_like, aten.empty_strided, aten.new_empty, aten.new_empty_strided),
    *(aten._unsafe_view, aten._local_scalar_dense),
}


@dataclass
class Counts:
    """launches: GPU operations that are not views; CUDA may need several kernels for one, and a graph counts once.
    syncs: waits of the host for the GPU, to read a value or a shape, or for a copy.  uploaded, downloaded: bytes copied
    to and from the GPU.  host: bytes that torch writes on the host.  peaks: most bytes on the GPU, by `Tracer.role`.
    """

    launches: int = 0
    syncs: int = 0
    uploaded: int = 0
    downloaded: int = 0
    host: int = 0
    peaks: Counter[str] = field(default_factory=Counter)
    lines: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter), repr=False)

    @property
    def peak(self) -> int:
        """Of the role that needed most."""
        return max(self.peaks.values(), default=0)

    def models(self, size: int) -> float:
        """Copies between host and GPU, in models of `size` float32 values."""
        return (self.uploaded + self.downloaded) / (4 * size)

    def where(self, kind: str) -> list[tuple[str, int]]:
        """The lines of fedgen that add most to a count."""
        return self.lines[kind].most_common(8)


class Tracer(PretendedGpu):
    """A mock GPU that counts, and raises torch.OutOfMemoryError beyond its capacity.

    role: the process to which new tensors are charged, where a test imitates several.  allocated: bytes by role.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.role = "coordinator"
        self.allocated = Counter[str]()
        self._storages: set[int] = set()
        self._open: list[Counts] = []

    @contextmanager
    def counting(self) -> Iterator[Counts]:
        """The counts of what happens in this context; peaks include what is on the GPU already."""
        self._open.append(Counts(peaks=self.allocated.copy()))
        try:
            yield self._open[-1]
        finally:
            self._open.pop()

    def observe(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        results = tensors_in(result)
        for tensor in results:
            if isinstance(tensor, OnGpu):
                self._allocate(tensor.held.untyped_storage())
        if not self._open:
            return
        self._add("syncs", syncs_of(func, args, result))
        if func.is_view or func.overloadpacket in NO_KERNEL:
            return
        if is_transfer(func, args, result):
            self._add("uploaded" if isinstance(result, OnGpu) else "downloaded", result.nbytes)
        elif any(isinstance(each, OnGpu) for each in tensors_in((args, kwargs, result))):
            self.launched()
        else:
            self._add("host", sum(tensor.nbytes for tensor in results if tensor.layout == torch.strided))

    def launched(self) -> None:
        self._add("launches", 1)

    def _add(self, kind: str, amount: int) -> None:
        if amount:
            line = _line_of_fedgen()
            for counts in self._open:
                setattr(counts, kind, getattr(counts, kind) + amount)
                counts.lines[kind][line] += amount

    def _allocate(self, storage: torch.UntypedStorage) -> None:
        if id(storage) in self._storages:
            return
        size = storage.nbytes()
        if self.allocated[self.role] + size > self.cuda.capacity:
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes")
        self._storages.add(id(storage))
        self._charge(self.role, size)
        weakref.finalize(storage, self._free, id(storage), self.role, size)

    def _free(self, key: int, role: str, size: int) -> None:
        self._storages.discard(key)
        self._charge(role, -size)

    def _charge(self, role: str, size: int) -> None:
        self.allocated[role] += size
        self.cuda.allocated += size
        self.cuda.peak = max(self.cuda.peak, self.cuda.allocated)
        for counts in self._open:
            counts.peaks[role] = max(counts.peaks[role], self.allocated[role])


def planned_gpu_bytes(output: str) -> float:
    """The peak that `--check` prints for a GPU with room for the client state."""
    peak = re.search(r"plan for the GPU.*?peak +([\d.]+) MB", output, re.DOTALL)
    assert peak is not None, output
    return 1e6 * sum(map(float, [peak[1], *re.findall(r"([\d.]+) MB for the state of all clients", output)]))


def _line_of_fedgen() -> str:
    """The innermost caller in fedgen, outside its helpers for devices."""
    frame: Any = sys._getframe()
    while frame:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("fedgen.") and module != "fedgen.machine.device":
            return f"{module}:{frame.f_lineno}"
        frame = frame.f_back
    return "elsewhere"
