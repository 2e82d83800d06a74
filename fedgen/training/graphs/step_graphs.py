"""Decides which passes are replayed as CUDA graphs. A replay gives the bits of the ordinary pass.

A pass with new shapes runs as usual. When these shapes come again, it runs as usual once more, and is watched for
anything that a graph would freeze. If there is nothing, it is captured, and replayed from the same tensors and random
numbers. Only a graph that gives the same results is kept. Graphs of custom code are compared again in every round.
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.compilation import is_compiled
from fedgen.machine.device import LACKING, OutOfMemory, gpu_errors, has_native_allocator
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.parameters import Tensors
from fedgen.training.graphs import capture
from fedgen.training.graphs.arguments import Arguments
from fedgen.training.graphs.comparison import DeviceState, choose_tolerance
from fedgen.training.graphs.outside_tensors import OutsideTensors
from fedgen.training.graphs.python_state import PythonState, ValueSnapshot, host_generators

MEMORY_SHARE = 0.25
"""The share of the available GPU memory that graphs may take. From half of it on, a new graph replaces another."""

MOST_GRAPHS = 96
"""The number of graphs from which a new one replaces another, as CUDA needs memory of its own for each."""

LARGE_TENSOR_BYTES = 16 << 20
"""The mean size of the outputs of a pass's layers from which a kernel takes longer than its launch."""

TOO_LITTLE_MEMORY = "the GPU has too little memory for one"
FURTHER_TERM = "the method adds a term to its loss"
"""Reasons why a step has no graph. A term holds tensors that differ from round to round."""

type Results = tuple[Any, ...]
"""Tensors, and values that are the same in every pass of some shapes."""

type Work[Result] = Callable[[Sequence[Tensor]], Result]
"""A pass, as a function of its input tensors."""


@dataclass(frozen=True)
class GraphStep:
    """The code of a kind of pass, such as the forward and backward pass of one objective.

    Attributes:
        name: Tells it from the other steps of the module.
        module: The module that it runs. Its tensors must keep their addresses.
        code: What it calls besides the module, such as the loss.
        written: The lasting tensors that it may change, such as the weights, buffers and flat gradient.
        before_python: Called before its code is run, rather than a graph.
        obstacle: Why it cannot be a graph, if its caller knows a reason.
    """

    name: Hashable
    module: nn.Module
    code: tuple[object, ...] = ()
    written: Sequence[Tensor] = ()
    before_python: Callable[[], None] = lambda: None
    obstacle: str = ""


@dataclass(frozen=True)
class Recording:
    """A graph, the tensors from which it reads its inputs, and the other memory that it uses."""

    inputs: list[Tensor]
    captured: capture.Captured[Results]
    outside: OutsideTensors

    def replay(self, inputs: Sequence[Tensor]) -> Results:
        places = [place for place, tensor in enumerate(inputs) if tensor.numel()]
        torch._foreach_copy_([self.inputs[place] for place in places], [inputs[place] for place in places])
        self.captured.launch()
        return self.captured.result


@dataclass(eq=False)
class PassShapes:
    """The passes of a step whose inputs have the same shapes."""

    recording: Recording | None = None
    is_too_large: bool = False
    uses: int = 0
    round: int | None = None
    uses_in_round: int = 0
    uses_in_last_round: int = 0
    is_compared_in_round: bool = False

    def count_use(self, round: int) -> None:
        if round != self.round:
            self.round, self.uses_in_last_round, self.uses_in_round = round, self.uses_in_round, 0
            self.is_compared_in_round = False
        self.uses += 1
        self.uses_in_round += 1


@dataclass(eq=False)
class StepHistory:
    """What is known about a step. The snapshot holds the Python values with which its graphs were recorded."""

    by_shapes: dict[Hashable, PassShapes] = field(default_factory=dict)
    is_refused: bool = False
    python: PythonState | None = None
    snapshot: ValueSnapshot = field(default_factory=lambda: ValueSnapshot([]))


@dataclass(eq=False)
class ModuleGraphs:
    """The steps of a module, the tensors that they need at fixed addresses, and the last round that has used them."""

    round: int
    steps: dict[Hashable, StepHistory] = field(default_factory=dict)
    tensors: Tensors = field(default_factory=dict)


class StepGraphs:
    """The CUDA graphs of a process's training."""

    def __init__(self, is_enabled: bool = True) -> None:
        self._round = 0
        self._is_enabled = is_enabled
        self._modules: dict[nn.Module, ModuleGraphs] = {}
        self._reasons: set[str] = set()
        self._pool_bytes = 0
        self._budget_bytes: float | None = None

    def begin_block(self, round: int) -> None:
        """Begin to train some clients of a round."""
        self._round = round

    def are_used_on(self, device: torch.device) -> bool:
        return self._is_enabled and device.type in capture.DEVICES and not is_debugging()

    def release(self) -> None:
        """Free all graphs and their tensors, and record no more."""
        self._is_enabled = False
        self._modules.clear()

    def release_if_needed[Result](self, work: Callable[[], Result]) -> Result:
        """Run repeatable `work`. If it lacks GPU memory while graphs take some, release them and run it again."""
        try:
            with gpu_errors():
                return work()
        except OutOfMemory as error:
            if not self._modules:
                raise
            error.release_tensors()
        self.release()
        add_gpu_note("the GPU has too little memory for CUDA graphs, so the run continues without them")
        return self.release_if_needed(work)

    def tensors_of(self, module: nn.Module) -> Tensors:
        """Return a table in which the caller can keep tensors for as long as the module's graphs live."""
        return self._graphs_of(module).tensors

    def explain(self, reason: str, device: torch.device) -> None:
        """Tell the user once why a step has no graph."""
        if self.are_used_on(device) and reason not in self._reasons:
            self._reasons.add(reason)
            add_gpu_note(f"a training step runs without a CUDA graph, because {reason}")

    def run[Result: Results](
        self, step: GraphStep, compute: Callable[..., Result], values: tuple[Any, ...], form: Hashable = None
    ) -> Result:
        """Return `compute(*values)`, whose tensors the next call may overwrite.

        The step, the shapes of the tensors in `values` and the `form` must decide which kernels it launches.
        """
        arguments = Arguments(values)
        inputs, device = arguments.tensors, arguments.tensors[0].device
        work = partial(arguments.call, compute)
        obstacle = step.obstacle or arguments.obstacle
        if obstacle:
            self.explain(obstacle, device)
        if obstacle or not self.are_used_on(device):
            return self._run_python(step, work, inputs)
        history = self._graphs_of(step.module).steps.setdefault((step.name, *_modes(step.module)), StepHistory())
        if change := history.snapshot.first_change():  # a data set, `collate` or an optimiser may have made it
            self._refuse(history, f"{change!r} changes between steps", device)
        if not has_native_allocator():
            self._refuse(history, "graphs need the memory pools of torch's default allocator", device)
        if history.is_refused:
            return self._run_python(step, work, inputs)

        shapes = history.by_shapes.setdefault((form, arguments.form), PassShapes())
        shapes.count_use(self._round)
        if shapes.recording is None:
            should_compare = shapes.uses > 1 and not shapes.is_too_large and self._make_room(shapes, inputs)
        elif shapes.is_compared_in_round or not cast(PythonState, history.python).has_custom_code:
            return cast(Result, shapes.recording.replay(inputs))
        else:  # a comparison pays only if further passes of the round follow it
            should_compare = max(shapes.uses_in_round, shapes.uses_in_last_round) > 1
        if should_compare:
            return cast(Result, self._run_and_compare(step, history, shapes, work, inputs))
        return self._run_python(step, work, inputs)

    def _run_python[Result](self, step: GraphStep, work: Work[Result], inputs: Sequence[Tensor]) -> Result:
        step.before_python()
        return work(inputs)

    def _graphs_of(self, module: nn.Module) -> ModuleGraphs:
        if module not in self._modules:  # it may replace a module that is no longer used
            self._modules = {each: its for each, its in self._modules.items() if its.round >= self._round - 1}
            self._modules[module] = ModuleGraphs(self._round)
        graphs = self._modules[module]
        graphs.round = self._round
        return graphs

    def _refuse(self, history: StepHistory, reason: str, device: torch.device) -> None:
        history.is_refused, history.python = True, None
        history.by_shapes.clear()
        history.snapshot = ValueSnapshot([])
        self.explain(reason, device)

    # Recording

    def _run_and_compare(
        self, step: GraphStep, history: StepHistory, shapes: PassShapes, work: Work[Results], inputs: Sequence[Tensor]
    ) -> Results:
        """Run the ordinary pass. Then record it, unless that has been done, and compare it with a replay."""
        device = inputs[0].device
        step.before_python()  # which may wait, and so must not be watched
        before = DeviceState(step.written)
        results, activity, obstacle = self._watch(step, history, lambda: self._run_python(step, work, inputs))
        if obstacle:
            self._refuse(history, obstacle, device)
            return results
        if shapes.recording is None and activity.mean_tensor_bytes > LARGE_TENSOR_BYTES:
            shapes.is_too_large = True
            self.explain("its kernels are large enough to keep the GPU busy", device)
            return results

        after = DeviceState(step.written)
        try:
            shapes.recording = shapes.recording or self._record(step, work, inputs)
            before.restore()
            if shapes.recording.outside.has_written_besides(step.written):  # a comparison would write it twice
                obstacle = "it changes a tensor outside its module"
            elif not after.is_matched(shapes.recording.replay(inputs), results, choose_tolerance(step.module)):
                obstacle = "a replay gave other results than its code"
            shapes.is_compared_in_round = True
        except Exception as error:
            raise_if_bug()
            self._drop_recordings()
            obstacle = _describe_failure(error)
        finally:
            after.restore()

        if obstacle:
            self._refuse(history, obstacle, device)
        elif self._used_bytes() > cast(float, self._budget_bytes):
            self._drop_recordings()  # a pool shrinks only when its last graph is freed
            shapes.is_too_large = True
            self.explain(TOO_LITTLE_MEMORY, device)
        return results

    def _watch(
        self, step: GraphStep, history: StepHistory, work: Callable[[], Results]
    ) -> tuple[Results, capture.GpuActivity, str]:
        """Run an ordinary pass. Return its results, its activity, and why no graph can replace it or ""."""
        if history.python is None:
            history.python = PythonState(step.module, step.code)
            history.snapshot = ValueSnapshot([*history.python.of_code, *history.python.of_layers])
        if obstacle := history.python.obstacle or _find_unrecordable_layer(step.module):
            return work(), capture.GpuActivity(), obstacle
        of_writes, generators = ValueSnapshot(history.python.of_writes), host_generators()
        with capture.watching_gpu() as activity:
            results = work()
        if activity.has_waited:
            obstacle = "it waits for the GPU, as code does that reads a value or calls torch.tensor"
        if library := generators.first_change():
            obstacle = obstacle or f"it draws random numbers of {library} on the host"
        if name := history.snapshot.first_change() or of_writes.first_change():
            obstacle = obstacle or f"it changes {name!r}"
        return results, activity, obstacle

    def _record(self, step: GraphStep, work: Work[Results], inputs: Sequence[Tensor]) -> Recording:
        _detach_attributes(step.module)
        recorded = self._list_recorded()
        pool = cast(Recording, recorded[0].recording).captured.pool if recorded else None
        copies = [tensor.clone() for tensor in inputs]
        outside = OutsideTensors()

        def work_on_copies() -> Results:
            with outside:
                return work(copies)

        captured = capture.capture_graph(work_on_copies, pool)
        self._pool_bytes = (self._pool_bytes if recorded else 0) + captured.pool_bytes
        for result in captured.result:  # kernels that have escaped the capture have written the right values
            if isinstance(result, Tensor):
                result.zero_()
        return Recording(copies, captured, outside)

    # Memory

    def _list_recorded(self) -> list[PassShapes]:
        histories = (history for graphs in self._modules.values() for history in graphs.steps.values())
        return [shapes for history in histories for shapes in history.by_shapes.values() if shapes.recording]

    def _drop_recordings(self) -> None:
        for shapes in self._list_recorded():
            shapes.recording = None

    def _used_bytes(self) -> int:
        recordings = [shapes.recording for shapes in self._list_recorded() if shapes.recording]
        return self._pool_bytes + sum(each.nbytes for one in recordings for each in one.inputs) if recordings else 0

    def _make_room(self, shapes: PassShapes, inputs: Sequence[Tensor]) -> bool:
        """Return whether these shapes may get a graph. They displace shapes that have occurred half as often."""
        if self._budget_bytes is None:
            self._budget_bytes = MEMORY_SHARE * capture.available_bytes()
        recorded = self._list_recorded()
        needed_bytes = self._used_bytes() + sum(tensor.nbytes for tensor in inputs)
        if not recorded or (len(recorded) < MOST_GRAPHS and needed_bytes <= self._budget_bytes / 2):
            return True
        rarest = min(recorded, key=lambda each: each.uses)
        if shapes.uses < 2 * rarest.uses:
            return False
        rarest.recording = None
        return True


def _modes(module: nn.Module) -> tuple[object, ...]:
    """Return the settings besides the code and the shapes that choose the kernels of a pass."""
    is_strict = not torch.is_deterministic_algorithms_warn_only_enabled()
    return module.training, torch.is_grad_enabled(), torch.is_autocast_enabled("cuda"), is_strict


def _find_unrecordable_layer(module: nn.Module) -> str:
    if is_compiled(module):
        return "its module is compiled"
    has_dropout = any(isinstance(layer, nn.RNNBase) and layer.training and layer.dropout for layer in module.modules())
    # cuDNN keeps a generator of its own for it, which can be neither saved nor shared with a graph.
    return "a recurrent layer has dropout" if has_dropout and torch.backends.cudnn.enabled else ""


def _detach_attributes(module: nn.Module) -> None:
    """Free the autograd graph that a weight norm keeps from the last pass, as it belongs to another stream."""
    for layer in module.modules():
        for name, value in vars(layer).items():
            if isinstance(value, Tensor) and value.grad_fn is not None:
                vars(layer)[name] = value.detach()


def _describe_failure(error: BaseException) -> str:
    while error.__context__ is not None:  # the end of a capture reports only that it has failed
        error = error.__context__
    if isinstance(error, torch.OutOfMemoryError) or any(words in str(error) for words in LACKING):
        return TOO_LITTLE_MEMORY
    return f"its capture has failed ({str(error).partition(chr(10))[0] or type(error).__name__})"
