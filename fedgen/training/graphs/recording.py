"""Watches an ordinary pass, records it as a CUDA graph, and checks the graph against it.

An *obstacle* is a reason why no graph can replace a pass, worded for a note to the user, or "" if there is none.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.machine.compilation import is_compiled
from fedgen.machine.device import LACKING
from fedgen.training.graphs import capture
from fedgen.training.graphs.comparison import DeviceState, choose_tolerance
from fedgen.training.graphs.outside_tensors import OutsideTensors
from fedgen.training.graphs.python_state import PythonState, ValueSnapshot, host_generators
from fedgen.training.graphs.step import GraphStep, Results, Work

TOO_LITTLE_MEMORY = "the GPU has too little memory for one"
"""The reason why a pass has no graph if its capture runs out of memory, or exceeds the budget."""


@dataclass(frozen=True)
class Recording:
    """A graph, the tensors from which it reads its inputs, and the other memory that it uses."""

    inputs: list[Tensor]
    captured: capture.Captured[Results]
    outside: OutsideTensors

    def replay(self, inputs: Sequence[Tensor]) -> Results:
        """Launch the graph on these inputs, and return its results, which the next replay may overwrite."""
        places = [place for place, tensor in enumerate(inputs) if tensor.numel()]
        torch._foreach_copy_([self.inputs[place] for place in places], [inputs[place] for place in places])
        self.captured.launch()
        return self.captured.result


@dataclass(frozen=True)
class WatchedPass:
    """The results of an ordinary pass, the obstacle that it has shown, and the mean size of its layers' outputs."""

    results: Results
    obstacle: str
    mean_tensor_bytes: float = 0.0


class StepWatcher:
    """Watches the Python code of a step for anything that a graph would freeze, as a replay runs none of that code."""

    def __init__(self, step: GraphStep) -> None:
        self._python = PythonState(step.module, step.code)
        self._recorded_values = ValueSnapshot([*self._python.of_code, *self._python.of_layers])

    @property
    def has_custom_code(self) -> bool:
        return self._python.has_custom_code

    def first_change(self) -> str:
        """Return the name of a Python value that is no longer the one with which graphs were recorded, or ""."""
        return self._recorded_values.first_change()

    def watch(self, module: nn.Module, run_pass: Callable[[], Results]) -> WatchedPass:
        """Run an ordinary pass of the step's module, and look for an obstacle."""
        if obstacle := self._python.obstacle or _find_unrecordable_layer(module):
            return WatchedPass(run_pass(), obstacle)
        outside_writes = ValueSnapshot(self._python.of_writes)
        generators = host_generators()
        with capture.watching_gpu() as activity:
            results = run_pass()
        if activity.has_waited:
            obstacle = "it waits for the GPU, as code does that reads a value or calls torch.tensor"
        elif library := generators.first_change():
            obstacle = f"it draws random numbers of {library} on the host"
        elif name := self.first_change() or outside_writes.first_change():
            obstacle = f"it changes {name!r}"
        return WatchedPass(results, obstacle, activity.mean_tensor_bytes)


def record_pass(module: nn.Module, work: Work[Results], inputs: Sequence[Tensor], pool: Any) -> Recording:
    """Capture a pass of a module in this memory pool of CUDA, or in a new one if that is None."""
    _detach_attributes(module)
    copies = [tensor.clone() for tensor in inputs]
    outside = OutsideTensors()

    def work_on_copies() -> Results:
        with outside:
            return work(copies)

    captured = capture.capture_graph(work_on_copies, pool)
    for result in captured.result:  # kernels that have escaped the capture have written the right values
        if isinstance(result, Tensor):
            result.zero_()
    return Recording(copies, captured, outside)


def find_replay_obstacle(
    recording: Recording, step: GraphStep, inputs: Sequence[Tensor], expected: Results, expected_state: DeviceState
) -> str:
    """Replay a graph, and return an obstacle unless it gives the results and the state of the ordinary pass.

    The GPU must be in the state in which that pass began.
    """
    if recording.outside.has_written_besides(step.written):  # a comparison would write it twice
        return "it changes a tensor outside its module"
    if not expected_state.is_matched(recording.replay(inputs), expected, choose_tolerance(step.module)):
        return "a replay gave other results than its code"
    return ""


def describe_failure(error: BaseException) -> str:
    """Return the obstacle for an error that a capture or its replay has raised."""
    while error.__context__ is not None:  # the end of a capture reports only that it has failed
        error = error.__context__
    if isinstance(error, torch.OutOfMemoryError) or any(words in str(error) for words in LACKING):
        return TOO_LITTLE_MEMORY
    first_line = str(error).partition("\n")[0]
    return f"its capture has failed ({first_line or type(error).__name__})"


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
