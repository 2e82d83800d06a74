"""The calls of CUDA that a graph needs: watching an ordinary pass, and capturing its kernels."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch

DEVICES = ("cuda",)
"""The types of device that have graphs."""

RECOVERS_FROM_CAPTURE = "2.13"
"""Before this version, a failed capture breaks torch's generator and allocator (pull requests 171265 and 180395)."""

WAIT_WARNING = "called a synchronizing CUDA operation"


@dataclass
class GpuActivity:
    """Whether some work has waited for the GPU, and the mean size of the tensors that it has allocated."""

    has_waited: bool = False
    mean_tensor_bytes: float = 0.0


@dataclass(frozen=True)
class Captured[Result]:
    """A CUDA graph. `launch()` writes the tensors of `result`. The capture has added `pool_bytes` to its `pool`."""

    result: Result
    launch: Callable[[], None]
    pool: Any = None
    pool_bytes: int = 0


@contextmanager
def watching_gpu() -> Iterator[GpuActivity]:
    """Yield the activity of the block, which is complete when the block ends."""
    activity = GpuActivity()
    count_before, bytes_before = _count_allocations()
    mode_before, show_warning = torch.cuda.get_sync_debug_mode(), warnings.showwarning

    def notice_wait(message: Any, *details: Any) -> None:
        if WAIT_WARNING in str(message):
            activity.has_waited = True
        else:
            show_warning(message, *details)

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        warnings.filterwarnings("always", WAIT_WARNING)
        warnings.showwarning = notice_wait  # type: ignore[assignment]
        torch.cuda.set_sync_debug_mode(mode_before or "warn")
        try:
            yield activity
        finally:
            torch.cuda.set_sync_debug_mode(mode_before)
    count, total_bytes = _count_allocations()
    activity.mean_tensor_bytes = (total_bytes - bytes_before) / max(1, count - count_before)


def _count_allocations() -> tuple[int, int]:
    """Return the number and the total size of all allocations so far."""
    statistics = torch.cuda.memory_stats_as_nested_dict()
    return statistics["allocation"]["all"]["allocated"], statistics["allocated_bytes"]["all"]["allocated"]


def gpu_generator() -> torch.Generator:
    """Return the generator from which dropout draws."""
    return torch.cuda.default_generators[torch.cuda.current_device()]


def available_bytes() -> int:
    """Return the GPU memory that this process may take besides its tensors."""
    free, total = torch.cuda.mem_get_info()
    allowed = int(torch.cuda.get_per_process_memory_fraction() * total)
    return min(allowed, free + torch.cuda.memory_reserved()) - torch.cuda.memory_allocated()


def capture_graph[Result](work: Callable[[], Result], pool: Any) -> Captured[Result]:
    """Capture `work`, which is not computed. Graphs may share a memory pool if they run one after another.

    After a failure, earlier graphs must not be launched again, as the generator may have been replaced.
    """
    graph, pool = torch.cuda.CUDAGraph(), pool or torch.cuda.graph_pool_handle()
    gpu, stream, generator_before = (
        torch.cuda.current_device(),
        torch.cuda.current_stream(),
        gpu_generator().clone_state(),
    )
    try:
        with (
            _workspaces_of_its_own(),
            torch.cuda.graph(graph, pool=pool, stream=_capture_stream(gpu), capture_error_mode="thread_local"),
        ):
            bytes_before = torch.cuda.memory_reserved()
            result = work()
    except Exception:
        if torch.__version__ < RECOVERS_FROM_CAPTURE:
            gpu_generator().graphsafe_set_state(generator_before)
            with suppress(RuntimeError):  # torch has done so, unless CUDA has refused the graph
                torch._C._cuda_endAllocateToPool(gpu, pool)
        raise
    finally:
        torch.cuda.set_stream(stream)  # torch stays on that of a capture that has failed
    return Captured(result, graph.replay, pool, torch.cuda.memory_reserved() - bytes_before)


@cache
def _capture_stream(gpu: int) -> torch.cuda.Stream:
    """Return the stream of a GPU's captures. torch's default one stays on the GPU that needed it first."""
    return torch.cuda.Stream(gpu)


@contextmanager
def _workspaces_of_its_own() -> Iterator[None]:
    """Clear cuBLAS's workspaces, which another graph may own and free (pytorch issue 193402)."""
    torch._C._cuda_clearCublasWorkspaces()
    try:
        yield
    finally:
        torch._C._cuda_clearCublasWorkspaces()
