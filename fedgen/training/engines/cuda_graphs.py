"""CUDA graphs: the kernels of a step are recorded once, and launched together whenever the same shapes come again.

Python takes longer to launch the kernels of a small step than a GPU takes to compute it.  Convolutions of clients with
weights of their own are matrix products, as cuDNN has no fast kernel for them.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.overrides import TorchFunctionMode

from fedgen.machine import device as machine
from fedgen.machine.device import HOST
from fedgen.machine.gpu_notes import add_gpu_note

Compute = Callable[..., Tensor]
"""compute(*inputs, out) -> a new tensor, also writing `out`. It must be deterministic and have no other inputs."""

DEVICES = ("cuda",)

LARGEST = 2**27
"""The size in bytes up to which a step is recorded; a larger one keeps a GPU busy."""

MOST_BYTES = 3 * LARGEST // 2
"""The size of all recordings: that of the largest step, and of the first step of a block, whose weights are shared."""

RECOVERS_FROM_CAPTURE = "2.13"
"""Before this version, a failed capture breaks torch's generator and allocator (pull requests 171265 and 180395)."""


@dataclass(frozen=True)
class Captured:
    """A CUDA graph: `launch()` writes `returned`, and `memory` is its pool, which later graphs share."""

    returned: Tensor
    launch: Callable[[], None]
    memory: Any = None


@dataclass(frozen=True)
class Recording:
    """Kernels that compute `returned` and `out` from the numbers in `inputs`."""

    inputs: Sequence[Tensor]
    out: Tensor
    captured: Captured

    def __call__(self, inputs: Sequence[Tensor], out: Tensor) -> Tensor:
        """Replay the graph like a `Compute`. The next call overwrites the result."""
        for recorded, given in zip(self.inputs, inputs, strict=True):
            recorded.copy_(given)
        self.captured.launch()
        out.copy_(self.out)
        return self.captured.returned


class Recordings:
    """The recorded steps of an engine. In `known`, None marks a step that could not be recorded."""

    def __init__(self) -> None:
        self.seen: set[Hashable] = set()
        self.known: dict[Hashable, Recording | None] = {}
        self._free_bytes = MOST_BYTES

    def release(self) -> None:
        """Free the recordings and their memory pool, and record no more."""
        self.known.clear()
        self._free_bytes = 0

    def __call__(self, name: Hashable, compute: Compute, inputs: Sequence[Tensor], out: Tensor) -> Tensor:
        """Run compute(*inputs, out=out), and record it on the second call, when libraries are warmed up."""
        tensors = (*inputs, out)
        size = sum(tensor.nbytes for tensor in tensors)
        if out.device.type not in DEVICES or size > LARGEST:
            return compute(*inputs, out=out)
        step = (name, *((tensor.dtype, tensor.shape, tensor.stride()) for tensor in tensors))
        if (recording := self.known.get(step)) is not None:
            return recording(inputs, out)
        returned = compute(*inputs, out=out)
        recordings = self.known.values()
        # Each recording has memory of its own.
        if step in self.seen and step not in self.known and len(recordings) < 8 and size <= self._free_bytes:
            self._free_bytes -= size
            memory = next((earlier.captured.memory for earlier in recordings if earlier), None)
            self.known[step] = _record_step(compute, inputs, out, returned, memory)
        self.seen.add(step)
        return returned


def recorded_bytes(row_bytes: int, clients: int, shapes: int) -> int:
    """Estimate the recordings of steps of `clients` at once: a block's first step, and `shapes` kinds of later ones."""
    sizes = [(1 + clients) * row_bytes, *[2 * clients * row_bytes] * shapes]
    return min(MOST_BYTES, sum(size for size in sizes if size <= LARGEST)) if machine.GPU.type in DEVICES else 0


def _record_step(
    compute: Compute, inputs: Sequence[Tensor], out: Tensor, returned: Tensor, memory: object
) -> Recording | None:
    """Record `compute`, or return None with a note if that fails or gives other bits."""
    try:
        copies = [each.clone() for each in inputs]
        into = torch.empty_like(out)
        recording = Recording(copies, into, capture_graph(lambda: compute(*copies, out=into), memory))
        into.zero_()  # kernels that escaped the capture have already written the right values
        again = torch.empty_like(out)
        same = _equal(recording(inputs, again), returned) and _equal(again, out)
        reason = "" if same else "its recording gave other bits"
    except RuntimeError as error:  # it waits for the host, or there is too little memory
        reason = str(error).partition("\n")[0] or type(error).__name__
    if not reason:
        return recording
    add_gpu_note(
        f"a training step runs without a CUDA graph, which is slower for small models ({reason}); a module or loss "
        "that creates tensors from Python values, or reads values of the GPU, cannot be recorded"
    )
    return None


def capture_graph(work: Callable[[], Tensor], memory: Any) -> Captured:
    """Capture `work` in a graph. Graphs may share memory, as they run in turn and independently."""
    if torch.__version__ < RECOVERS_FROM_CAPTURE:
        _rehearse_without_waits(work)
    graph = torch.cuda.CUDAGraph()
    stream = torch.cuda.current_stream()
    capture_stream = _capture_stream(torch.cuda.current_device())
    try:
        with (
            _workspaces_of_its_own(),
            torch.cuda.graph(graph, pool=memory, stream=capture_stream, capture_error_mode="thread_local"),
        ):
            returned = work()
    finally:
        torch.cuda.set_stream(stream)  # torch stays on that of a capture that has failed
    return Captured(returned, graph.replay, graph.pool())


def _rehearse_without_waits(work: Callable[[], Tensor]) -> None:
    """Run `work`, and raise RuntimeError where it waits for the GPU, which would make its capture fail."""
    mode_before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # torch calls this mode a prototype
        torch.cuda.set_sync_debug_mode("error")
        try:
            work()
        finally:
            torch.cuda.set_sync_debug_mode(mode_before)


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


def _equal(one: Tensor, other: Tensor) -> bool:
    """Compare bit for bit, including NaN."""
    return torch.equal(one.contiguous().view(torch.uint8), other.contiguous().view(torch.uint8))


Sizes = int | Sequence[int]


def convolving_on(device: torch.device) -> AbstractContextManager[object]:
    """Return the context in which the convolutions of many clients are fastest on this device."""
    return nullcontext() if device == HOST else AsProducts()


class AsProducts(TorchFunctionMode):
    """A torch mode that computes convolutions as matrix products."""

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> Any:
        computed: Callable[..., Any] = PRODUCTS.get(func, func)
        return computed(*args, **(kwargs or {}))


def convolution(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sizes = 1,
    padding: Sizes | str = 0,
    dilation: Sizes = 1,
    groups: int = 1,
) -> Tensor:
    """Compute torch.conv1d, 2d or 3d of x[s, c, ...] and weight[o, c / groups, *kernel] as a product."""
    kernel = weight.shape[2:]
    if x.dim() == weight.dim() - 1:  # a single sample
        return convolution(x[None], weight, bias, stride, padding, dilation, groups)[0]
    steps = _each(stride, kernel)
    dilations = _each(dilation, kernel)
    spans = [gap * (size - 1) for gap, size in zip(dilations, kernel, strict=True)]
    x = pad(x, _borders(padding, spans)).transpose(0, 1)
    sides = [(side - span - 1) // step + 1 for side, span, step in zip(x.shape[2:], spans, steps, strict=True)]
    columns = torch.stack([x[place] for place in _places(kernel, sides, steps, dilations)], 1)  # [c, k, s, ...]
    columns = columns.flatten(2).flatten(0, 1).unflatten(0, (groups, -1))
    products = weight.flatten(1).unflatten(0, (groups, -1)) @ columns
    return _with_bias(products.flatten(0, 1).unflatten(1, (-1, *sides)), bias)


def conv_transpose(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Sizes = 1,
    padding: Sizes = 0,
    output_padding: Sizes = 0,
    groups: int = 1,
    dilation: Sizes = 1,
) -> Tensor:
    """Compute torch.conv_transpose1d, 2d or 3d of x[s, c, ...] and weight[c, o / groups, *kernel] as a product."""
    kernel = weight.shape[2:]
    if x.dim() == weight.dim() - 1:
        return conv_transpose(x[None], weight, bias, stride, padding, output_padding, groups, dilation)[0]
    steps = _each(stride, kernel)
    dilations = _each(dilation, kernel)
    x = x.transpose(0, 1)
    sides = x.shape[2:]
    factors = weight.flatten(1).unflatten(0, (groups, -1)).transpose(1, 2)  # [g, o / g * k, c / g]
    columns = (factors @ x.flatten(1).unflatten(0, (groups, -1))).flatten(0, 1)
    columns = columns.unflatten(0, (-1, kernel.numel())).unflatten(2, (-1, *sides))  # [o, k, s, ...]
    whole = [
        (side - 1) * step + gap * (size - 1) + 1 + more
        for side, step, gap, size, more in zip(
            sides, steps, dilations, kernel, _each(output_padding, kernel), strict=True
        )
    ]
    out = columns.new_zeros(len(columns), x.shape[1], *whole)
    for place, column in zip(_places(kernel, sides, steps, dilations), columns.unbind(1), strict=True):
        out[place] += column
    return _with_bias(pad(out, [-border for border in _borders(padding, kernel)]), bias)


def _places(
    kernel: Sequence[int], sides: Sequence[int], steps: Sequence[int], dilations: Sequence[int]
) -> Iterator[Any]:
    """Yield, for each kernel offset, the index of the strided positions that it covers in the larger image."""
    for weight in product(*map(range, kernel)):
        begins = [gap * number for gap, number in zip(dilations, weight, strict=True)]
        yield (
            ...,
            *(slice(at, at + step * (side - 1) + 1, step) for at, step, side in zip(begins, steps, sides, strict=True)),
        )


def _with_bias(sums: Tensor, bias: Tensor | None) -> Tensor:
    if bias is not None:
        sums = sums + bias.view(-1, *[1] * (sums.dim() - 1))
    return sums.transpose(0, 1)


def _borders(padding: Sizes | str, spans: Sequence[int]) -> list[int]:
    """Convert a padding to the argument of `pad`, last dimension first."""
    if isinstance(padding, str):
        pairs = [(span // 2, span - span // 2) if padding == "same" else (0, 0) for span in spans]
    else:
        pairs = [(border, border) for border in _each(padding, spans)]
    return [border for pair in reversed(pairs) for border in pair]


def _each(value: Sizes, sides: Sequence[int]) -> list[int]:
    values = [value] if isinstance(value, int) else list(value)
    return values * (len(sides) // len(values))


PRODUCTS: Mapping[Callable[..., Any], Callable[..., Tensor]] = {
    **dict.fromkeys([torch.conv1d, torch.conv2d, torch.conv3d], convolution),
    **dict.fromkeys([torch.conv_transpose1d, torch.conv_transpose2d, torch.conv_transpose3d], conv_transpose),
}
