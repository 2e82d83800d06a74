"""The side of a reader process: it reads and collates batches, and sends each as one buffer in shared memory.

A `DataLoader` pickles results in a thread, where an error loses the result and leaves the loader waiting for ever. So
all pickling happens here, and errors are sent as results.
"""

import gc
import io
import os
import pickle
import signal
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property
from multiprocessing.reduction import ForkingPickler
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from fedgen.basics.sample_loading import SampleRequest, Uncollated
from fedgen.custom.bugs import raise_if_bug, suppress_unless_bug
from fedgen.custom.objects import leaving_objects_out
from fedgen.custom.tracebacks import describe_exception
from fedgen.data.torch_sets.custom_samples import CustomSamples
from fedgen.errors import FedgenError
from fedgen.federation.custom_training import load_function
from fedgen.lazy_samples import SampleReader, fetch
from fedgen.machine.device import VISIBLE_GPUS, pin_for_one_use
from fedgen.machine.linux import die_before_parent, end_with_parent, file_positions, is_linux, memory_file, reopen_files
from fedgen.machine.process import as_in_a_new_process, prepare_process
from fedgen.settings.experiment import Experiment

Source = SampleReader | CustomSamples

ALIGNMENT = 64
"""That of torch's own tensors, on which the last bits of some kernels depend."""


class Modules(Protocol):
    """The user's code and objects, for a process that is no fork."""

    @property
    def is_remote(self) -> bool: ...

    def install(self) -> list[str]: ...


@dataclass(frozen=True)
class Packed:
    """A value as one buffer uint8[s]: the contents of its tensors, followed by a pickle of the rest from `start` on.

    It `is_random` if reading has drawn random numbers, so that it holds only for the seeds of its request. It
    `has_views` if tensors shared their memory, which they no longer do.
    """

    buffer: Tensor
    start: int
    is_random: bool
    has_views: bool
    is_pinned: bool = False

    @classmethod
    def of(cls, value: object, is_random: bool) -> Packed:
        file = io.BytesIO()
        packer = _Packer(file)
        packer.dump(value)
        storage = _shared_storage(packer.size + file.tell())
        buffer = torch.empty(0, dtype=torch.uint8).set_(storage)
        for tensor, place in packer.places:
            _tensor_in(storage, *place).copy_(tensor)
        buffer[packer.size :] = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
        addresses = [tensor.untyped_storage().data_ptr() for tensor, _ in packer.places if tensor.numel()]
        return cls(buffer, packer.size, is_random, len({*addresses}) < len(addresses))

    def pin_memory(self) -> Packed:
        """Called by the `DataLoader`. It pins every tensor of the value, whatever its containers are."""
        return replace(self, buffer=pin_for_one_use(self.buffer), is_pinned=True)

    def value(self) -> Any:
        """Return the value. Unless they are pinned for a copy to a GPU, its tensors get their own memory."""
        return _Unpacker(self).load()


def _shared_storage(size: int) -> torch.UntypedStorage:
    """Allocate shared memory. On Linux it is anonymous, since a container's /dev/shm may hold only a few batches."""
    storage: torch.UntypedStorage
    if not is_linux():
        storage = torch.UntypedStorage._new_shared(size)
        return storage
    file = memory_file()
    try:
        os.ftruncate(file, size)
        shared: torch.UntypedStorage = torch.UntypedStorage._new_shared_fd_cpu(file, size)  # type: ignore[attr-defined]
    finally:
        os.close(file)
    return shared


def read_afresh(source: Source, numbers: Sequence[int] = (0,)) -> None:
    """Do what a new process does for these samples: call the data function, and read them."""
    unopened = copy(source)  # as it would be pickled
    if isinstance(unopened, CustomSamples):
        unopened.read(numbers, seed=1)
    else:
        fetch(SampleRequest(unopened, tuple(numbers)))


def _tensor_in(
    storage: torch.UntypedStorage, start: int, dtype: torch.dtype, shape: Sequence[int], strides: Sequence[int]
) -> Tensor:
    return torch.empty(0, dtype=dtype).set_(storage, start // dtype.itemsize, shape, strides)


class _Packer(pickle.Pickler):
    """Replaces plain tensors by their places in a buffer of `size` bytes."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.places: list[tuple[Tensor, tuple[Any, ...]]] = []
        self.size = 0

    def reducer_override(self, value: Any) -> Any:
        if type(value) is not Tensor or value.layout != torch.strided:
            return NotImplemented
        if value.requires_grad or value.is_quantized or value.is_nested or vars(value):
            return NotImplemented
        place = self.size, value.dtype, tuple(value.shape), torch.empty_like(value).stride()
        self.places.append((value, place))
        self.size += -(-value.nbytes // ALIGNMENT) * ALIGNMENT
        return _tensor_in, place


class _Unpacker(pickle.Unpickler):
    def __init__(self, packed: Packed) -> None:
        super().__init__(io.BytesIO(packed.buffer[packed.start :].numpy().tobytes()))
        self._packed = packed

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._tensor if found is _tensor_in else found

    def _tensor(self, *place: Any) -> Tensor:
        tensor = _tensor_in(self._packed.buffer.untyped_storage(), *place)
        return tensor if self._packed.is_pinned else tensor.clone()


@dataclass(frozen=True)
class ReaderFailure:
    """Why a reader has no result. The text is short, as a pipe keeps only a short message whole if the reader dies."""

    reason: str

    @classmethod
    def of(cls, error: BaseException) -> ReaderFailure:
        return cls(describe_exception(error).partition("\n")[0][:300])


class _Pickled:
    """A result that is pickled already. The receiver gets the result itself."""

    def __init__(self, result: Packed) -> None:
        self._contents = bytes(ForkingPickler.dumps(result))

    def __reduce__(self) -> tuple[Callable[[bytes], Packed | ReaderFailure], tuple[bytes]]:
        return _unpickle, (self._contents,)


def _unpickle(contents: bytes) -> Packed | ReaderFailure:
    try:
        result: Packed = pickle.loads(contents)
    except Exception as error:  # the reader has died, or this process cannot open another file
        raise_if_bug()
        return ReaderFailure.of(error)
    return result


class RequestedSamples(Dataset[Any]):
    """The data set of the `DataLoader`. A batch is a `SampleRequest` whose source is a place in `sources`, or None."""

    def __init__(self, experiment: Experiment, sources: Sequence[Source], modules: Callable[[], Modules]) -> None:
        self._experiment, self._sources, self._modules = experiment, sources, modules
        self._collates = True
        self._is_fork = True
        self._positions: dict[int, int] = {}
        self._pickled: tuple[Modules, bytes] | None = None

    def prepare_fork(self) -> None:
        self._positions = file_positions()

    def prepare_spawn(self) -> None:
        with leaving_objects_out():
            self._pickled = self._modules(), pickle.dumps((self._experiment, self._sources))

    def __getstate__(self) -> object:
        return self._pickled

    def __setstate__(self, state: tuple[Modules, bytes]) -> None:
        modules, contents = state
        _detach()
        notes = modules.install()
        if notes and not modules.is_remote:  # else its worker has the same differences, and reports them
            raise FedgenError(f"a reader would not read what the training process reads: {notes[0]}")
        self._experiment, self._sources = pickle.loads(contents)
        self._collates, self._is_fork = True, False

    def start(self, _: int) -> None:
        """Prepare a reader to compute as the training process does, and to end with it."""
        if self._is_fork:
            _detach()
            reopen_files(self._positions)
        else:
            training = self._experiment.training
            prepare_process(training.threads, training.device, training.precision, training.deterministic)

    @cached_property
    def _collate(self) -> Callable[[Any], object] | None:
        return load_function("data.collate", self._experiment.data.collate, "samples")

    def __getitems__(self, request: SampleRequest | None) -> _Pickled | ReaderFailure | None:
        if request is None:
            return None
        try:
            with as_in_a_new_process():
                return _Pickled(self._read(replace(request, source=self._sources[request.source])))
        except Exception as error:
            raise_if_bug()
            return ReaderFailure.of(error)

    def _read(self, request: SampleRequest) -> Packed:
        """Read a batch. A `collate` that is random, needs a GPU, fails or makes views is left to the parent."""
        store = request.source
        if not isinstance(store, CustomSamples):
            return Packed.of(torch.from_numpy(fetch(request)), store.is_random)
        generators = store.generators_for(request.numbers)
        generators.seed(*request.seeds)
        seeded = generators.state()
        samples = store.fetch(self._collate, request.numbers)
        after = generators.state()
        if not self._collates:
            return Packed.of(Uncollated(samples), after != seeded)
        with suppress_unless_bug():
            batch = (self._collate or default_collate)(samples)
            if generators.state() == after:
                packed = Packed.of(batch, after != seeded)
                if not packed.has_views or self._experiment.training.on_gpu:  # a copy to a GPU separates them anyway
                    return packed
        self._collates = False
        return self._read(request)  # as `collate` may have changed the samples


def _detach() -> None:
    """Make this process end with its parent, and leave it the GPUs and Ctrl-C."""
    gc.freeze()  # a fork must not free the GPU tensors that it has inherited
    end_with_parent()
    die_before_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ.update({name: "" for name in VISIBLE_GPUS if name in os.environ} | {"CUDA_VISIBLE_DEVICES": ""})
