"""Chooses the device of an experiment, and handles GPU errors.

Samples, rows and models are on the device. Client numbers, counts, weights[n], sparse and n x n matrices are on the
host, as is everything that is saved, hashed, sent to another process or given to numpy.
"""

import gc
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from traceback import clear_frames
from typing import Any

import numpy as np
import torch
from torch import Tensor, cuda

from fedgen.basics.amounts import human_bytes
from fedgen.basics.leaves import extract_leaves, restore_leaves
from fedgen.errors import GPU_ASSERTION, GPU_ASSERTION_ADVICE, FedgenError, SettingError
from fedgen.machine.gpu_shortage import report_gpu_shortage
from fedgen.machine.torch_build import describe_build
from fedgen.parameters import Array

HOST = torch.device("cpu")
GPU = torch.device("cuda", 0)
"""The GPU of this process, which `device_of` or `use_gpu` chooses. Tests replace it and `cuda` with a mock."""

_is_assigned = False
"""Whether Ray has assigned `GPU` to this process."""

VISIBLE_GPUS = ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
"""The variables that list the GPUs of a process. Torch numbers them by their position in the first that is set."""


def _visible_gpus() -> tuple[str, list[str] | None]:
    """Return the variable that lists the GPUs of this process, and their ids; None if it sees all."""
    name = next((name for name in VISIBLE_GPUS if os.environ.get(name)), None)
    return (name, [each.strip() for each in os.environ[name].split(",")]) if name else ("CUDA_VISIBLE_DEVICES", None)


def environment_for_gpu(index: int) -> dict[str, str]:
    """Return the environment variable with which a new process sees only this one of the GPUs."""
    name, visible = _visible_gpus()
    return {name: str(index) if visible is None else visible[index]}


def use_gpu(gpu_id: str) -> None:
    """Make the GPU with this id that of the process, which may also see others. Ray's ids are those of the node."""
    global GPU, _is_assigned
    name, visible = _visible_gpus()
    if visible is not None and gpu_id not in visible:
        raise FedgenError(f"Ray has assigned GPU {gpu_id} to a worker with {name}={','.join(visible)}; unset {name}")
    GPU, _is_assigned = torch.device("cuda", int(gpu_id) if visible is None else visible.index(gpu_id)), True


def _current_gpu() -> int:
    return cuda.current_device() if cuda.is_initialized() else 0


def _select_gpu() -> None:
    """Let calls that name no device use this process's GPU. CUDA keeps that choice per thread, and starts with 0."""
    if GPU.index or (not _is_assigned and _current_gpu()):
        cuda.set_device(GPU)


@contextmanager
def current_gpu_kept() -> Iterator[None]:
    """Restore torch's current GPU on exit."""
    before = _current_gpu()
    try:
        yield
    finally:
        if before != _current_gpu():
            cuda._maybe_exchange_device(before)  # `set_device` would take memory on a GPU that is not used


def chosen_gpu(name: str) -> int | None:
    """Return the GPU that the user has chosen, by a name such as "cuda:1" or by `torch.cuda.set_device`, if any."""
    kind, _, index = name.partition(":")
    if kind != "cuda" or _is_assigned:
        return None
    return int(index) if index else _current_gpu() or None


def device_name(setting: str) -> str:
    """Resolve "auto" to "cuda" or "cpu", depending on the machine."""
    if setting != "auto":
        return setting
    return "cuda" if cuda.is_available() else "cpu"


def has_gpu(name: str) -> bool:
    """Return whether a device name means a GPU that this process has."""
    if not name.startswith("cuda") or not cuda.is_available():
        return False
    return (chosen := chosen_gpu(name)) is None or chosen < gpus()


def device_of(name: str) -> torch.device:
    """Return the host, or the GPU that the name means, which becomes the current one. Raises SettingError."""
    global GPU
    if not name.startswith("cuda"):
        return HOST
    if not cuda.is_available():
        raise SettingError(
            f'training.device = "{name}": expected a GPU, torch sees none here: {describe_build()}; for the CPU, set '
            'training.device = "cpu"'
        )
    if not has_gpu(name):
        raise SettingError(
            f'training.device = "{name}": the last GPU that torch sees here is "cuda:{gpus() - 1}"; set '
            'training.device = "cuda", or check CUDA_VISIBLE_DEVICES'
        )
    if not _is_assigned and (index := chosen_gpu(name) or 0) != (GPU.index or 0):
        GPU = torch.device("cuda", index)
    _select_gpu()
    if problem := missing_kernels(GPU.index):
        raise SettingError(f'training.device = "{name}": {problem}; for the CPU, set training.device = "cpu"')
    return GPU


def missing_kernels(index: int) -> str:
    """Explain that this build of torch has only kernels for newer GPUs, so that every launch would fail; else ""."""
    built_for = [int(number) for number in re.findall(r"(?:sm|compute)_(\d+)", " ".join(cuda.get_arch_list()))]
    if not built_for:  # as with ROCm
        return ""
    major, minor = cuda.get_device_capability(index)
    if 10 * major + minor >= min(built_for):
        return ""
    card = f"{cuda.get_device_name(index)}, whose compute capability is {major}.{minor}"
    return f"torch has no kernels for {card}: {describe_build(lacks_kernels=True)}"


def lacks_bfloat16(device: torch.device) -> bool:
    """Return whether the device is an NVIDIA GPU from before Ampere, which only emulates bfloat16."""
    return device != HOST and not torch.version.hip and cuda.get_device_capability(device.index)[0] < 8


def gpus() -> int:
    return cuda.device_count()


def release_gpu_memory() -> None:
    """Give back the memory that torch has cached and does not use, for other processes on this GPU."""
    cuda.empty_cache()


def free_unused_models() -> None:
    """Free the models that only reference cycles keep alive, and give back their GPU memory."""
    gc.collect()
    release_gpu_memory()


def has_native_allocator() -> bool:
    """Return whether torch uses its default allocator, which has pools for graphs and reports a lack of memory."""
    return bool(cuda.get_allocator_backend() == "native")


def has_memory_statistics() -> bool:
    """Return whether torch's allocator says how much it holds. A pluggable one raises an error instead."""
    return bool(cuda.get_allocator_backend() != "pluggable")


def gpu_bytes() -> int:
    """Return the memory of this process's GPU that no other process holds, or at least the free memory."""
    return int(cuda.mem_get_info(GPU.index)[0] + (cuda.memory_reserved() if has_memory_statistics() else 0))


def spare_gpu_bytes() -> int:
    """Return the GPU memory that this process may take, and has never needed so far."""
    if not has_memory_statistics():
        return gpu_bytes()
    allowed = int(cuda.get_per_process_memory_fraction(GPU.index) * cuda.mem_get_info(GPU.index)[1])
    return min(gpu_bytes(), allowed) - int(cuda.max_memory_reserved())


def gpu_marker() -> Callable[[], bool]:
    """Return a test of whether the GPU has finished the work queued so far; always true without a GPU."""
    if not cuda.is_initialized():
        return lambda: True
    _select_gpu()
    event = cuda.Event()
    event.record()
    return lambda: bool(event.query())


def peak_gpu_bytes(work: Callable[[], object]) -> int:
    """Return the peak GPU memory that this process reserves during `work`, including earlier allocations.

    If the allocator does not say, that is all the memory that it might take.
    """
    _select_gpu()
    if not has_memory_statistics():
        work()
        return gpu_bytes()
    cuda.empty_cache()
    cuda.reset_peak_memory_stats()
    work()
    return int(cuda.max_memory_reserved())


def gpu_model(name: str) -> str:
    """Return the GPU's name, such as "NVIDIA H200", or "" for the CPU."""
    return cuda.get_device_name(GPU.index if _is_assigned else chosen_gpu(name) or 0) if has_gpu(name) else ""


def computing_in(precision: str, device: torch.device) -> AbstractContextManager[object]:
    """Return the autocast context of a `training.precision`. Weights and updates stay float32."""
    return autocast_to(torch.bfloat16, device) if precision == "bf16" else nullcontext()


def autocast_to(dtype: torch.dtype, device: torch.device) -> AbstractContextManager[object]:
    return torch.autocast(device.type, dtype, cache_enabled=False)  # weights change in it


@contextmanager
def without_autocast() -> Iterator[None]:
    """Switch autocast off, as it is for the transforms of a `DataLoader`."""
    with ExitStack() as stack:
        for device in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
            stack.enter_context(torch.autocast(device, enabled=False))
        yield


def unrounded(outputs: Tensor) -> Tensor:
    """Return outputs from which a loss is computed in float32, as a GPU's autocast does and the CPU's does not."""
    return outputs.float() if outputs.dtype == torch.bfloat16 else outputs


def compute_loss_unrounded(loss: Callable[[Any, Tensor], Tensor], outputs: Any, y: Tensor) -> Tensor:
    """Call a loss outside a GPU's autocast, which refuses some, such as `BCELoss`. It gets float32 outputs."""
    if not torch.is_autocast_enabled("cuda"):
        return loss(outputs, y)
    with without_autocast():
        return loss(unrounded(outputs) if isinstance(outputs, Tensor) else outputs, y)


def on_host(tensor: Tensor) -> Tensor:
    return tensor if tensor.device == HOST else tensor.detach().cpu()


def download[Record](record: Record) -> Record:
    """Move all tensors of a record of small results to the host, with one wait for the GPU."""
    outline, tensors = extract_leaves(record, Tensor)
    places = [place for place, tensor in enumerate(tensors) if tensor.device != HOST]
    if not places:
        return record
    as_bytes = [bytes_of(tensors[place]) for place in places]
    joined = on_host(torch.cat(as_bytes) if len(places) > 1 else as_bytes[0])
    for place, part in zip(places, joined.split([len(each) for each in as_bytes]), strict=True):
        tensor = torch.empty(tensors[place].shape, dtype=tensors[place].dtype)
        bytes_of(tensor).copy_(part)
        tensors[place] = tensor
    return restore_leaves(outline, tensors)


def bytes_of(tensor: Tensor) -> Tensor:
    """Return a tensor's values as uint8[bytes], a view if they are contiguous."""
    # The stride of a single value may be any number, which `view` would refuse.
    return tensor.detach().contiguous().as_strided([tensor.numel()], [1]).view(torch.uint8)


PINNED_BYTES = 256 << 20
"""The largest tensor that is pinned for a copy, as torch keeps pinned memory until the process ends."""


_NEVER_REWRITTEN = "fedgen_never_rewritten"
"""The attribute that marks the storages of `pin_for_one_use`."""


def pin_for_one_use(tensor: Tensor) -> Tensor:
    """Return a pinned copy that nobody will write to, so that `to_without_waiting` need not copy its views again."""
    pinned = tensor.pin_memory()
    setattr(pinned.untyped_storage(), _NEVER_REWRITTEN, True)
    return pinned


def to_without_waiting(tensor: Tensor, device: torch.device) -> Tensor:
    """Move a tensor to a device. A copy to a GPU passes through pinned memory, so that the host need not wait."""
    if tensor.device != HOST or device == HOST:
        return tensor.to(device)
    can_be_pinned = device.type == "cuda" and type(tensor) is Tensor and tensor.layout == torch.strided
    if can_be_pinned and not tensor.is_nested and not hasattr(tensor.untyped_storage(), _NEVER_REWRITTEN):
        if tensor.nbytes > PINNED_BYTES:
            return tensor.to(device)
        # Even a pinned tensor is copied, as its owner may write to it again before the transfer has ended.
        tensor = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
    return tensor.to(device, non_blocking=True)


def to_device_of(values: Array | Tensor, tensor: Tensor) -> Tensor:
    """Convert an array to a tensor on the device of `tensor`, without waiting for it."""
    return to_without_waiting(values if isinstance(values, Tensor) else torch.from_numpy(values), tensor.device)


def constant(values: tuple[float, ...], device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return a read-only tensor that is uploaded once, as a copy per step would synchronise and break CUDA graphs."""
    return torch.tensor(values, dtype=dtype) if device == HOST else _upload_once(values, device, dtype)


@cache  # never evicted: CUDA graphs keep the address
def _upload_once(values: tuple[float, ...], device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False), torch._C._DisableFuncTorch():  # it outlives the transforms of its first caller
        return torch.tensor(values, dtype=dtype).to(device)


def rows_at(tensor: Tensor, places: Tensor) -> Tensor:
    """Return a copy of tensor[places], for indices int64[k] on the host or its device."""
    return tensor.index_select(0, to_without_waiting(places, tensor.device))


MAX_ROW_RANGES = 64
"""The most ranges of consecutive rows that `place_rows` copies to a GPU as such."""


def place_rows(target: Tensor, places: Tensor, rows: Tensor) -> None:
    """Set target[places] = rows[k, ...], for distinct indices as in `rows_at`.

    On the host, numpy is three times as fast. A GPU copies a few ranges of rows with one kernel, whereas its
    deterministic `index_copy_` launches eleven.
    """
    if target.device == HOST and target.dtype != torch.bfloat16:  # which numpy lacks
        target.numpy()[places.numpy()] = on_host(rows).numpy()
        return
    rows = to_without_waiting(rows, target.device).to(target)
    ranges = _consecutive_ranges(places.numpy()) if places.device == HOST and len(places) else []
    if 0 < len(ranges) <= MAX_ROW_RANGES:
        parts = [target.narrow(0, first, length) for first, length in ranges]
        torch._foreach_copy_(parts, rows.split([length for _, length in ranges]))
    else:
        target.index_copy_(0, to_without_waiting(places, target.device), rows)


def _consecutive_ranges(numbers: Array) -> list[tuple[int, int]]:
    """Return the first number and the length of each run of consecutive numbers.

    >>> _consecutive_ranges(np.array([4, 5, 6, 1, 8, 9]))
    [(4, 3), (1, 1), (8, 2)]
    """
    starts = np.flatnonzero(np.diff(numbers, prepend=numbers[0]) != 1)
    return [*zip(numbers[starts].tolist(), np.diff(starts, append=len(numbers)).tolist(), strict=True)]


LACKING = ("CUDA error: out of memory", "_ALLOC_FAILED", "when calling `cusolverDnCreate(")
"""Substrings of the out-of-memory errors of CUDA, cuBLAS and cuDNN. cuSOLVER says only that it cannot start."""


class OutOfMemory(FedgenError):
    """A GPU has too little memory for `clients` that train at once, or for other work of a run (0).

    `needed_bytes` is what torch held and asked for when it failed, or 0 if that is unknown.
    """

    def __init__(self, clients: int = 0, needed_bytes: int = 0) -> None:
        super().__init__(clients, needed_bytes)
        self.clients, self.needed_bytes = clients, needed_bytes

    @property
    def shortage(self) -> str:
        training = {0: "", 1: " to train one client"}.get(self.clients, f" to train {self.clients} clients at once")
        return f"the GPU has too little memory{training}"

    def __str__(self) -> str:
        return f"{self.shortage}; lower training.batch_size, choose a smaller model, or set training.device = 'cpu'"

    def release_tensors(self) -> None:
        """Free the tensors of the failed attempt, which the frames of the traceback hold in a reference cycle."""
        cause: BaseException | None = self
        while cause is not None:
            clear_frames(cause.__traceback__)
            cause = cause.__cause__ or cause.__context__


class ModelTooLarge(OutOfMemory):
    """A GPU has no room for a module whose weights take `needed_bytes`."""

    @property
    def shortage(self) -> str:
        return f"the GPU has too little memory for the model's weights ({human_bytes(self.needed_bytes)})"

    def __str__(self) -> str:
        return f"{self.shortage}; end other work on the GPU, choose a smaller model, or set training.device = 'cpu'"


def _needed_bytes(error: torch.OutOfMemoryError) -> int:
    asked = re.search(r"Tried to allocate ([\d.]+) ([KMG])iB", str(error))
    return cuda.memory_reserved() + int(float(asked[1]) * 1024 ** " KMG".index(asked[2])) if asked else 0


class GpuLost(FedgenError):
    """The GPU has failed permanently for this process; another process may still use it."""


IN_LOADER = "in DataLoader worker process"
"""Marks an error that torch repeats from another process."""


def has_lost_gpu(error: BaseException | None) -> bool:
    """Return whether an error, or one that has caused it, is a permanent failure of this process's GPU."""
    while error is not None:
        if isinstance(error, GpuLost | torch.AcceleratorError):
            return not any(words in str(error) for words in (*LACKING, IN_LOADER))
        error = error.__cause__
    return False


NO_DETERMINISTIC_KERNEL = " does not have a deterministic implementation"
"""Follows the name of the operation in torch's error."""


class Nondeterministic(FedgenError):
    """Torch has refused an operation in deterministic mode; see `fedgen.machine.process.deterministic_if_possible`."""


@contextmanager
def gpu_errors(clients: int = 0) -> Iterator[None]:
    """Translate torch's errors to OutOfMemory (for `clients` trained at once), GpuLost or Nondeterministic."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        raise OutOfMemory(clients, _needed_bytes(error)) from error
    except RuntimeError as error:
        if any(words in str(error) for words in LACKING):
            report_gpu_shortage()  # torch's allocator has reported its own
            raise OutOfMemory(clients) from error
        if NO_DETERMINISTIC_KERNEL in str(error):
            raise Nondeterministic(str(error).partition(", but you set")[0]) from error
        if isinstance(error, torch.AcceleratorError) and IN_LOADER not in str(error):
            reason = str(error).partition("\n")[0]
            advice = f"; {GPU_ASSERTION_ADVICE}" if GPU_ASSERTION in reason else ""
            raise GpuLost(f"the GPU failed in this process: {reason}{advice}") from error
        raise


@dataclass
class Stack:
    """The limit on the clients that an engine trains at once, and whether it may keep CUDA graphs."""

    most: int = sys.maxsize
    has_graphs: bool = True

    def halve(self, error: OutOfMemory) -> str:
        """Give up the graphs and halve the limit, and return a note. Re-raise the error if neither is possible."""
        had_graphs, self.has_graphs = self.has_graphs, False
        if error.clients < 2:
            if not had_graphs:
                raise error
            return f"{error.shortage}; the work is repeated without CUDA graphs"
        self.most = min(self.most, error.clients // 2)
        return (
            f"the GPU has too little memory to train {error.clients} clients at once; from now on {self.most} train at "
            "once, so that the hash may differ from that of a larger GPU"
        )
