"""Process settings that affect numerical results. All processes of a run set them, and restore them after."""

import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from threading import Lock
from typing import Any

import numpy as np
import torch
from threadpoolctl import ThreadpoolController

from fedgen.machine.device import HOST, NO_DETERMINISTIC_KERNEL, current_gpu_kept, without_autocast
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.machine.memory import keep_heap

WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"


def prepare_process(threads: int, device: str = "cpu", precision: str = "float32", deterministic: bool = True) -> None:
    """Apply the [training] settings that affect the bits of results, identically in every process of a run."""
    torch.set_num_threads(threads)
    _thread_pools(len(sys.modules)).limit(limits=threads)  # numpy's BLAS
    for dtype in (np.float32, np.float64):
        np.finfo(dtype)  # NumPy 2.3 measures these once, and warns if it does so while denormals are flushed
    torch.set_flush_denormal(True)
    Kernels.of(device, precision, deterministic).set()
    keep_heap()


@lru_cache(maxsize=1)
def _thread_pools(modules: int) -> ThreadpoolController:
    """Find the libraries with thread pools. The search is slow, so it is repeated only after further imports."""
    return ThreadpoolController()


def deterministic_if_possible[Result](work: Callable[[], Result]) -> Result:
    """Run repeatable `work` in strict mode, and again with a note if a GPU kernel is non-deterministic.

    Only strict mode gives attention a deterministic backward pass. After the first refusal, this process only warns.
    """
    try:
        return work()
    except Exception as error:
        operation = _refused_operation(error)
        if not operation or torch.is_deterministic_algorithms_warn_only_enabled():
            raise
    torch.use_deterministic_algorithms(True, warn_only=True)
    add_gpu_note(f"{operation} has no deterministic GPU kernel, so that the same run may give another hash")
    return work()


def _refused_operation(error: BaseException | None) -> str:
    """Return the operation that strict mode refused, from an error's innermost cause, or ""."""
    operation = ""
    while error is not None:
        before, found, _ = str(error).partition(NO_DETERMINISTIC_KERNEL)
        # An error from another process has lost its causes, and quotes them.
        operation = re.split(r"\w(?:Error|deterministic): ", before)[-1] if found else operation
        error = error.__cause__
    return operation


@contextmanager
def restoring_torch_settings() -> Iterator[None]:
    """Reset torch's modes inside the block, and restore its settings, its GPU and the BLAS threads on exit."""
    with as_in_a_new_process():
        threads = torch.get_num_threads()
        flushes_denormals = not bool(torch.full((1,), 1e-40).mul(1.0).item())
        kernels = Kernels.present()
        try:
            with _LIBRARIES, current_gpu_kept():
                yield
        finally:
            torch.set_num_threads(threads)
            torch.set_flush_denormal(flushes_denormals)
            kernels.set()


@contextmanager
def as_in_a_new_process() -> Iterator[None]:
    """Enforce gradients, float32, the host and no autocast, whatever a notebook or caller has set."""
    dtype = torch.get_default_dtype()
    with ExitStack() as stack:
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(without_autocast())
        if torch.get_default_device() != HOST:
            stack.enter_context(HOST)
        torch.set_default_dtype(torch.float32)
        try:
            yield
        finally:
            torch.set_default_dtype(dtype)


backends: Any = torch.backends
LIBRARIES = (
    backends.cuda.matmul,
    backends.cudnn.conv,
    backends.cudnn.rnn,
    backends.mkldnn.matmul,
    backends.mkldnn.conv,
    backends.mkldnn.rnn,
)
"""The backends with a float32 precision setting: the first three for a GPU, the others for a CPU."""

TRITON_OVERRIDES = getattr(getattr(backends, "python_native", None), "triton", None)
"""The switch of torch's own Triton kernels, such as outer products; None in older versions."""


@dataclass(frozen=True)
class Kernels:
    """The settings by which torch chooses kernels.

    `precisions` are those of `LIBRARIES`; tf32 rounds factors to 10 bits. cuBLAS is deterministic only with a fixed
    `workspace`, and cuDNN only without `benchmark`. `triton` fails on a machine without a C compiler.
    `stored_precisions` are torch's own record of them, which also says which ones inherit a more general setting.
    """

    deterministic: bool
    warns: bool
    cudnn_deterministic: bool
    benchmark: bool
    precisions: tuple[str, ...]
    fill: bool
    workspace: str
    triton: bool
    stored_precisions: Mapping[str, object] | None = field(default=None, repr=False, compare=False)

    @classmethod
    def of(cls, device: str, precision: str, deterministic: bool = True) -> Kernels:
        on_gpu = device.startswith("cuda")
        may_vary = on_gpu and not deterministic
        rounded = "tf32" if precision == "tf32" else "ieee"
        workspace = os.environ.get(WORKSPACE, ":4096:8" if on_gpu else "")
        return cls(
            deterministic=on_gpu and deterministic,
            warns=False,
            cudnn_deterministic=not may_vary,
            benchmark=may_vary,
            precisions=(*[rounded] * 3, *["ieee"] * 3),
            fill=False,
            workspace=workspace,
            triton=not on_gpu and _triton_enabled(),
        )

    @classmethod
    def present(cls) -> Kernels:
        return cls(
            deterministic=torch.are_deterministic_algorithms_enabled(),
            warns=torch.is_deterministic_algorithms_warn_only_enabled(),
            cudnn_deterministic=torch.backends.cudnn.deterministic,
            benchmark=torch.backends.cudnn.benchmark,
            precisions=tuple(library.fp32_precision for library in LIBRARIES),
            fill=torch.utils.deterministic.fill_uninitialized_memory,  # type: ignore[attr-defined]
            workspace=os.environ.get(WORKSPACE, ""),
            triton=_triton_enabled(),
            stored_precisions=getattr(backends, "_get_fp32_precision_state", lambda: None)(),  # not in older versions
        )

    def set(self) -> None:
        present = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
        if present != (self.deterministic, self.warns):  # the call imports torch's compiler, for seconds
            torch.use_deterministic_algorithms(self.deterministic, warn_only=self.warns)
        torch.backends.cudnn.deterministic = self.cudnn_deterministic
        torch.backends.cudnn.benchmark = self.benchmark
        self._set_precisions()
        torch.utils.deterministic.fill_uninitialized_memory = self.fill  # type: ignore[attr-defined]
        if TRITON_OVERRIDES is not None and TRITON_OVERRIDES.enabled != self.triton:
            TRITON_OVERRIDES.enabled = self.triton
        os.environ.pop(WORKSPACE, None)
        if self.workspace:
            os.environ[WORKSPACE] = self.workspace

    def _set_precisions(self) -> None:
        """Set the legacy options too, because reading them raises if only the new ones were set."""
        if self.stored_precisions is not None:
            backends._set_fp32_precision_state(self.stored_precisions)
            return
        product, convolution, _, on_cpu, *_ = self.precisions
        rounded = "medium" if on_cpu == "bf16" else "high"
        torch.set_float32_matmul_precision(rounded if product == "tf32" else "highest")
        torch.backends.cudnn.allow_tf32 = convolution == "tf32"
        for library, precision in zip(LIBRARIES, self.precisions, strict=True):
            library.fp32_precision = precision


def _triton_enabled() -> bool:
    return TRITON_OVERRIDES is not None and bool(TRITON_OVERRIDES.enabled)


class _Libraries:
    """Restores the process-wide thread counts of libraries when the last concurrent run ends."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._runs = 0
        self._before: list[tuple[Any, int]] = []

    def __enter__(self) -> None:
        with self._lock:
            if self._runs == 0:
                libraries = _thread_pools(len(sys.modules)).lib_controllers
                self._before = [(each, each.num_threads) for each in libraries]
            self._runs += 1

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._runs -= 1
            if self._runs == 0:
                for library, threads in self._before:
                    library.set_num_threads(threads)


_LIBRARIES = _Libraries()


@contextmanager
def one_thread() -> Iterator[None]:
    """Compute with one thread, so that the last bits do not depend on the number of cores."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
