"""A mock GPU: its tensors compute on the CPU, report another device, and refuse to mix with tensors of the host.

Their device is torch's "meta", the only one besides the CPU that autograd supports on every machine. The mock imitates
CUDA's device checks, its errors in deterministic mode and, on request, CUDA graphs. It has no cuDNN, streams or
autocast, and it rounds and draws as the CPU does.
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.utils._device
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode, return_and_correct_aliasing

from fedgen.machine import device, random_generator
from fedgen.spsa import directions
from fedgen.spsa.kernels import by_torch
from fedgen.training.graphs import capture

torch.utils._device._device_constructors()  # cached: it must see torch.tensor before the mock replaces it

aten = torch.ops.aten
GPU = torch.device("meta")
NESTED = (tuple, list, dict)
COPIES = {aten._to_copy, aten.copy_, aten.copy}
"""Operations that accept tensors of both devices."""
INDEXED = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_, aten._unsafe_index}
"""Operations that accept host indices for a GPU tensor, as CUDA does."""
READS = {
    *(aten._local_scalar_dense, aten.equal, aten.allclose, aten.nonzero, aten.masked_select, aten.bincount),
    *(aten._unique2, aten.unique_dim, aten.unique_consecutive, aten._linalg_check_errors, aten._linalg_eigh),
}
"""Operations whose result, its shape or its error code the host must read from the GPU."""
NONDETERMINISTIC: dict[Any, Callable[..., bool]] = {
    **dict.fromkeys(
        (
            *(aten.avg_pool3d_backward, aten._adaptive_avg_pool2d_backward, aten._adaptive_avg_pool3d_backward),
            *(aten.adaptive_max_pool2d_backward, aten.grid_sampler_2d_backward, aten.grid_sampler_3d_backward),
            *(aten.upsample_linear1d_backward, aten.upsample_bilinear2d_backward, aten.upsample_bicubic2d_backward),
            *(aten.reflection_pad1d_backward, aten.reflection_pad2d_backward, aten._ctc_loss_backward),
            *(aten.histc, aten.put_),
        ),
        lambda *args: True,
    ),
    aten.nll_loss2d_forward: lambda x, y, weight, reduction, *rest: reduction != 0,
    aten.bincount: lambda x, weights=None, *rest: weights is not None,
    aten.median: lambda x, *dim: bool(dim),
    aten.nanmedian: lambda x, *dim: bool(dim),
    aten.cumsum: lambda x, *rest: x.is_floating_point(),
}
"""Operation -> whether CUDA lacks a deterministic kernel for these arguments (torch.use_deterministic_algorithms)."""


class OnGpu(Tensor):
    """A tensor of the mock GPU; `held` has its values."""

    held: Tensor

    @staticmethod
    def __new__(cls, held: Tensor) -> OnGpu:
        made = torch.Tensor._make_wrapper_subclass(
            cls,
            held.shape,
            strides=held.stride(),
            storage_offset=held.storage_offset(),
            dtype=held.dtype,
            device=GPU,
            requires_grad=held.requires_grad,
        )
        made.held = held
        return made

    def __repr__(self) -> str:
        return f"OnGpu({self.held!r})"

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, other: OnGpu) -> None:
        """A parameter made a view of another tensor has that one's numbers."""
        torch.Tensor.data.__set__(self, other)  # type: ignore[attr-defined]
        self.held = other.held

    def tolist(self) -> Any:
        return self.cpu().tolist()

    # On "meta", torch builds tensors from Python values without the dispatcher, and drops the values.
    def __getitem__(self, index: Any) -> Tensor:
        return Tensor.__getitem__(self, _without_lists(index))

    def __setitem__(self, index: Any, value: Any) -> None:
        value = value if isinstance(value, Tensor) else torch.tensor(value, dtype=self.dtype)
        Tensor.__setitem__(self, _without_lists(index), value)

    def data_ptr(self) -> int:
        return self.held.data_ptr()

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["held"], None

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], meta: None, size: Any, stride: Any) -> OnGpu:
        return OnGpu(inner["held"])

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return computed(func, args, kwargs or {})


def _without_lists(index: Any) -> Any:
    if isinstance(index, tuple):
        return tuple(map(_without_lists, index))
    if isinstance(index, list | range):
        return torch.tensor(index, dtype=None if len(index) else torch.int64)
    return index


def tensors_in(value: Any) -> list[Tensor]:
    """List the tensors of nested arguments or results, several times faster than torch's pytree does."""
    if isinstance(value, Tensor):
        return [value]
    found = []
    if isinstance(value, NESTED):
        for each in value.values() if isinstance(value, dict) else value:
            if isinstance(each, Tensor):
                found.append(each)
            elif isinstance(each, NESTED):
                found += tensors_in(each)
    return found


def map_tensors(kind: type, convert: Callable[[Any], Any], value: Any) -> Any:
    """Convert the tensors of one class in nested arguments or results."""
    if isinstance(value, kind):
        return convert(value)
    if not isinstance(value, NESTED):
        return value
    if isinstance(value, dict):
        return {key: map_tensors(kind, convert, each) for key, each in value.items()}
    return type(value)([map_tensors(kind, convert, each) for each in value])


def computed(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """The operation on the values of its tensors; results are on the device of the inputs, or on the requested one.

    Raises RuntimeError where tensors of the GPU and the host meet.
    """
    tensors = tensors_in(args) + tensors_in(kwargs)
    gpu = any(isinstance(each, OnGpu) for each in tensors)
    wanted = kwargs.get("device")
    if not gpu and wanted is None:
        return func(*args, **kwargs)
    if gpu and func.overloadpacket not in COPIES:
        strays = [each for each in _must_agree(func, args, tensors) if not isinstance(each, OnGpu)]
        if any(each.dim() for each in strays):
            raise RuntimeError(f"{func}: expected all tensors on one device, found the pretended GPU and cpu")
        _check_determinism(func, args)
    if wanted is not None:
        gpu = torch.device(wanted).type == "meta"
        kwargs = {**kwargs, "device": torch.device("cpu")}
    if func.overloadpacket is aten.copy_:
        gpu = isinstance(args[0], OnGpu)
    held_args, held_kwargs = map_tensors(OnGpu, lambda each: each.held, (args, kwargs))
    result = func(*held_args, **held_kwargs)
    if not gpu:
        return result
    known = {id(each.held): each for each in tensors if isinstance(each, OnGpu)}
    inference = args[0].is_inference() if func.is_view else torch.is_inference_mode_enabled()
    with torch.inference_mode(inference) if inference != torch.is_inference_mode_enabled() else nullcontext():
        return map_tensors(Tensor, lambda each: known[id(each)] if id(each) in known else OnGpu(each), result)


def _must_agree(func: Any, args: Any, tensors: list[Tensor]) -> list[Tensor]:
    if func.overloadpacket not in INDEXED:
        return tensors
    return [args[0], *(each for each in args[2:] if isinstance(each, Tensor))]


def _check_determinism(func: Any, args: Any) -> None:
    lacking = NONDETERMINISTIC.get(func.overloadpacket)
    if lacking and torch.are_deterministic_algorithms_enabled() and lacking(*args):
        message = f"{func.overloadpacket.__name__} does not have a deterministic implementation, but you set ..."
        if not torch.is_deterministic_algorithms_warn_only_enabled():
            raise RuntimeError(message)
        warnings.warn(message, stacklevel=1)


def is_transfer(func: Any, args: Any, result: Any) -> bool:
    """Whether the operation copies between host and GPU; a host scalar becomes an argument of a kernel instead."""
    if func.overloadpacket not in COPIES:
        return False
    source = args[0] if func.overloadpacket is aten._to_copy else args[1]
    scalar = func.overloadpacket is aten.copy_ and not isinstance(source, OnGpu) and source.dim() == 0
    return isinstance(source, OnGpu) != isinstance(result, OnGpu) and not scalar and result.numel() > 0


def syncs_of(func: Any, args: Any, result: Any) -> int:
    """How often the host waits for the GPU in this operation: to read values or shapes, or for a copy."""
    if is_transfer(func, args, result):
        return 1
    if not any(isinstance(each, OnGpu) for each in tensors_in(args)):
        return 0
    indices = [each for each in args[1] if each is not None] if func.overloadpacket in INDEXED else []
    waiting = sum(not isinstance(each, OnGpu) or each.dtype == torch.bool for each in indices)
    return waiting + (func.overloadpacket in READS)


class Cuda:
    """What `fedgen.machine.device` asks of `torch.cuda`. Only a tracer measures `allocated` and `peak`, in bytes."""

    def __init__(self, count: int, capacity: int) -> None:
        self.count, self.capacity = count, capacity
        self.allocated = self.peak = 0
        self.hangs = False

    def is_initialized(self) -> bool:
        return self.count > 0

    def Event(self) -> Any:  # noqa: N802
        return SimpleNamespace(record=lambda: None, query=lambda: not self.hangs)

    def get_allocator_backend(self) -> str:
        return "native"

    def memory_reserved(self) -> int:
        return self.allocated

    def is_available(self) -> bool:
        return self.count > 0

    def device_count(self) -> int:
        return self.count

    def current_device(self) -> int:
        return 0

    def get_device_name(self, index: int) -> str:
        return "Mock GPU"

    def get_device_capability(self, index: int) -> tuple[int, int]:
        return 8, 0

    def get_arch_list(self) -> list[str]:
        return ["sm_75", "sm_80"]

    def mem_get_info(self, index: int) -> tuple[int, int]:
        return self.capacity - self.allocated, self.capacity

    def get_per_process_memory_fraction(self, index: int) -> float:
        return 1.0

    def reset_peak_memory_stats(self) -> None:
        self.peak = self.allocated

    def max_memory_reserved(self) -> int:
        return self.peak

    def empty_cache(self) -> None: ...


class PretendedGpu(TorchDispatchMode):
    """In this context `training.device = "cuda"` is the mock, and tensors made on or copied to `GPU` are `OnGpu`.

    count: GPUs that the process sees.  capacity: bytes of each.  graphs: steps are recorded as CUDA graphs are.
    triton: SPSA tries its Triton kernel, instead of taking the fallback at once.
    """

    def __init__(self, count: int = 1, capacity: int = 80 << 30, graphs: bool = False, triton: bool = False) -> None:
        super().__init__()
        self.cuda = Cuda(count, capacity)
        self.graphs, self.triton = graphs, triton
        self._recording: list[Any] | None = None
        self._activity = capture.GpuActivity()
        self._patches: list[ExitStack] = []

    def __enter__(self) -> Any:
        stack = ExitStack()
        autocast = torch.is_autocast_enabled  # raises for "meta"
        stack.enter_context(patch.multiple(device, GPU=GPU, cuda=self.cuda))
        stack.enter_context(patch.object(torch, "is_autocast_enabled", lambda *of: of != ("meta",) and autocast(*of)))
        device._upload_once.cache_clear()
        stack.callback(device._upload_once.cache_clear)
        for name in ("tensor", "as_tensor"):
            stack.enter_context(patch.object(torch, name, _via_the_host(getattr(torch, name))))
        stack.enter_context(patch.object(Tensor, "new_tensor", _new_tensor))
        stack.enter_context(patch.object(random_generator, "_generator_of", lambda device: torch.Generator()))
        if not self.triton:
            stack.enter_context(patch.object(directions, "choose_gpu_kernel", lambda device: by_torch))
        if self.graphs:
            stack.enter_context(
                patch.multiple(
                    capture,
                    DEVICES=(GPU.type,),
                    capture_graph=self._captured,
                    watching_gpu=self._watching,
                    gpu_generator=torch.Generator,
                    available_bytes=lambda: self.cuda.capacity,
                )
            )
        self._patches.append(stack)
        return super().__enter__()

    def __exit__(self, *raised: Any) -> None:
        self._patches.pop().close()
        super().__exit__(*raised)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.is_inference_mode_enabled() and func._can_decompose():  # autograd does so in other modes
            _push_mode(self)
            try:
                return func.decompose(*args, **kwargs)
            finally:
                _pop_mode()
        result = computed(func, args, kwargs)
        if torch.Tag.inplace_view in func.tags and isinstance(args[0], OnGpu):  # such as unsqueeze_
            return return_and_correct_aliasing(func, args, kwargs, result)
        if self._recording is None:
            self._activity.has_waited |= self.graphs and bool(syncs_of(func, args, result))
            self.observe(func, args, kwargs, result)
        elif syncs_of(func, args, result):
            raise RuntimeError(f"{func}: operation not permitted when stream is capturing")
        elif not func.is_view and any(isinstance(each, OnGpu) for each in tensors_in((args, result))):
            kwargs = {**kwargs, "device": device.HOST} if "device" in kwargs else kwargs
            self._recording.append((func, *map_tensors(OnGpu, _same_memory, (args, kwargs, result))))
        return result

    def observe(self, func: Any, args: Any, kwargs: dict[str, Any], result: Any) -> None:
        """Called after each operation that is not part of a graph."""

    def launched(self) -> None:
        """Called for each launch of a graph or of a custom kernel."""

    @contextmanager
    def _watching(self) -> Iterator[capture.GpuActivity]:
        self._activity = capture.GpuActivity()
        try:
            yield self._activity
        finally:
            self._activity = capture.GpuActivity()

    def _captured(self, work: Callable[[], Any], pool: Any) -> capture.Captured:
        """Like a CUDA graph, a launch repeats the kernels on the same memory and runs no Python code of `work`."""
        self._recording = operations = []
        try:
            returned = work()
        finally:
            self._recording = None

        def launch() -> None:
            self.launched()
            with torch.no_grad(), torch._C._DisableTorchDispatch():
                for func, args, kwargs, results in operations:
                    for old, new in zip(tensors_in(results), tensors_in(func(*args, **kwargs)), strict=True):
                        if old.data_ptr() != new.data_ptr():
                            old.copy_(new)

        return capture.Captured(returned, launch)


def _same_memory(tensor: OnGpu) -> Tensor:
    """A view that keeps its shape when the tensor is reshaped in place."""
    return tensor.held.detach()


def _new_tensor(like: Tensor, data: Any, **options: Any) -> Tensor:
    return torch.tensor(data, **{"dtype": like.dtype, "device": like.device, **options})


def _via_the_host(create: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def created(data: Any, *args: Any, device: Any = None, **options: Any) -> Tensor:
        if device is None or torch.device(device) != GPU or isinstance(data, Tensor):
            return create(data, *args, device=device, **options)
        requires_grad = options.pop("requires_grad", False)
        tensor = create(data, *args, device="cpu", **options).to(GPU)
        return tensor.requires_grad_() if requires_grad else tensor

    return created


def in_ray(ray: Any) -> None:
    """Let tensors of the mock GPU cross to other processes of Ray as those of a real one do."""
    from fedgen.server.pools.on_ray.ray_cluster import _deserialise, _to_array

    ray.util.register_serializer(OnGpu, serializer=_to_array, deserializer=_deserialise)


IN_WORKERS = """
import ray, torch
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

import fedgen.server.pools.on_ray.ray_cluster, pretended
from fedgen.data.digits import Digits

if not _get_current_dispatch_mode_stack():  # in a worker; the test itself has one
    pretended.PretendedGpu().__enter__()
    pretended.in_ray(ray)

class OnGpus(Digits): pass
"""
"""Module of a data set `OnGpus`: workers of Ray that load it have a mock GPU too."""
