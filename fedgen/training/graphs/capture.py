"""The calls of CUDA that a graph needs: watching an ordinary pass, and capturing its kernels."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from fedgen.machine.memory import without_garbage_collection

DEVICES = ("cuda",)
"""The types of device that have graphs."""

RECOVERS_FROM_CAPTURE = "2.13"
"""Before this version, a failed capture breaks torch's generator and allocator (pull requests 171265 and 180395)."""

WAIT_WARNING = "called a synchronizing CUDA operation"


@dataclass
class GpuActivity:
    """Whether some work has waited for the GPU, and the mean size of the tensors that its layers have returned.

    The allocator's statistics would not do for that size, as they include the workspaces of cuBLAS and cuDNN.
    """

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
    output_sizes: list[int] = []
    mode_before, show_warning = torch.cuda.get_sync_debug_mode(), warnings.showwarning

    def notice_wait(message: Any, *details: Any) -> None:
        if WAIT_WARNING in str(message):
            activity.has_waited = True
        else:
            show_warning(message, *details)

    def measure_outputs(layer: nn.Module, inputs: object, outputs: object) -> None:
        tensors = (each for each in tree_leaves(outputs) if isinstance(each, Tensor))
        output_sizes.extend(each.numel() * each.itemsize for each in tensors)

    with warnings.catch_warnings(), nn.modules.module.register_module_forward_hook(measure_outputs):
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        warnings.filterwarnings("always", WAIT_WARNING)
        warnings.showwarning = notice_wait  # type: ignore[assignment]
        torch.cuda.set_sync_debug_mode(mode_before or "warn")
        try:
            yield activity
        finally:
            torch.cuda.set_sync_debug_mode(mode_before)
    activity.mean_tensor_bytes = sum(output_sizes) / max(1, len(output_sizes))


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
            without_garbage_collection(),  # which might destroy another graph, and so fail the capture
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
