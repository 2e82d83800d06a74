"""Runs the passes of training, and replays them as CUDA graphs where it can. A replay gives the ordinary pass's bits.

A pass with new shapes runs as usual. When these shapes come again, it runs as usual once more, and is watched for
anything that a graph would freeze. If there is nothing, it is captured, and replayed from the same tensors and random
numbers. Only a graph that gives the same results is kept. Graphs of custom code are compared again in every round.

`decision.py` chooses what to do with a pass, `recording.py` makes and checks a graph, and `memory.py` holds the graphs.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.custom.bugs import raise_if_bug
from fedgen.machine.device import OutOfMemory, gpu_errors, has_native_allocator
from fedgen.machine.gpu_notes import add_gpu_note
from fedgen.parameters import Tensors
from fedgen.training.graphs import capture
from fedgen.training.graphs.arguments import Arguments
from fedgen.training.graphs.comparison import DeviceState
from fedgen.training.graphs.decision import LARGE_TENSOR_BYTES, PassAction, PassShapes, StepHistory, choose_action
from fedgen.training.graphs.memory import GraphMemory
from fedgen.training.graphs.recording import (
    TOO_LITTLE_MEMORY,
    Recording,
    StepWatcher,
    describe_failure,
    find_replay_obstacle,
    record_pass,
)
from fedgen.training.graphs.step import GraphStep, Results, Work


class StepGraphs:
    """The CUDA graphs of a process's training."""

    def __init__(self, is_enabled: bool = True) -> None:
        self._round = 0
        self._is_enabled = is_enabled
        self._memory = GraphMemory()
        self._reasons: set[str] = set()

    def begin_block(self, round: int) -> None:
        """Begin to train some clients of a round."""
        self._round = round

    def are_used_on(self, device: torch.device) -> bool:
        return self._is_enabled and device.type in capture.DEVICES and not is_debugging()

    def release(self) -> None:
        """Free all graphs and their tensors, and record no more."""
        self._is_enabled = False
        self._memory.clear()

    def release_if_needed[Result](self, work: Callable[[], Result]) -> Result:
        """Run repeatable `work`. If it lacks GPU memory while graphs take some, release them and run it again."""
        try:
            with gpu_errors():
                return work()
        except OutOfMemory as error:
            if self._memory.is_empty:
                raise
            error.release_tensors()
        self.release()
        add_gpu_note("the GPU has too little memory for CUDA graphs, so the run continues without them")
        return self.release_if_needed(work)

    def tensors_of(self, module: nn.Module) -> Tensors:
        """Return a table in which the caller can keep tensors for as long as the module's graphs live."""
        return self._memory.graphs_of(module, self._round).tensors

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
        history = self._checked_history(step, device)
        if history.is_refused:
            return self._run_python(step, work, inputs)

        shapes = history.by_shapes.setdefault((form, arguments.form), PassShapes())
        shapes.count_use(self._round)
        action = choose_action(shapes, history.has_custom_code)
        if action is PassAction.RECORD and not self._memory.make_room(shapes, inputs):
            action = PassAction.RUN_PYTHON

        results: Results
        match action:
            case PassAction.RUN_PYTHON:
                results = self._run_python(step, work, inputs)
            case PassAction.RECORD | PassAction.COMPARE:
                results = self._run_and_compare(step, history, shapes, work, inputs)
            case PassAction.REPLAY:
                assert shapes.recording is not None
                results = shapes.recording.replay(inputs)
        return cast(Result, results)

    def _checked_history(self, step: GraphStep, device: torch.device) -> StepHistory:
        """Return what is known about a step. It is refused first if an obstacle has arisen since its last pass."""
        steps = self._memory.graphs_of(step.module, self._round).steps
        history = steps.setdefault((step.name, *_modes(step.module)), StepHistory())
        # A data set, `collate` or an optimiser may have changed a value that the graphs have frozen.
        if history.watcher is not None and (change := history.watcher.first_change()):
            self._refuse(history, f"{change!r} changes between steps", device)
        if not has_native_allocator():
            self._refuse(history, "graphs need the memory pools of torch's default allocator", device)
        return history

    def _refuse(self, history: StepHistory, reason: str, device: torch.device) -> None:
        history.refuse()
        self.explain(reason, device)

    def _run_python[Result](self, step: GraphStep, work: Work[Result], inputs: Sequence[Tensor]) -> Result:
        step.before_python()
        return work(inputs)

    def _run_and_compare(
        self, step: GraphStep, history: StepHistory, shapes: PassShapes, work: Work[Results], inputs: Sequence[Tensor]
    ) -> Results:
        """Run the ordinary pass. Then record it, unless that has been done, and compare it with a replay."""
        device = inputs[0].device

        # 1. Watch the ordinary pass. The caller gets its results, whatever becomes of the graph.
        step.before_python()  # which may wait, and so must not be watched
        before = DeviceState(step.written)
        if history.watcher is None:
            history.watcher = StepWatcher(step)
        watched = history.watcher.watch(step.module, lambda: self._run_python(step, work, inputs))
        if watched.obstacle:
            self._refuse(history, watched.obstacle, device)
            return watched.results
        if shapes.recording is None and watched.mean_tensor_bytes > LARGE_TENSOR_BYTES:
            shapes.mark_too_large()
            self.explain("its kernels are large enough to keep the GPU busy", device)
            return watched.results

        # 2. Replay the graph from the state before that pass, and return to the state after it.
        after = DeviceState(step.written)
        try:
            recording = shapes.recording or self._record(step, shapes, work, inputs)
            before.restore()
            obstacle = find_replay_obstacle(recording, step, inputs, watched.results, after)
        except Exception as error:
            raise_if_bug()
            self._memory.drop_recordings()  # no earlier graph may be launched after a failed capture
            obstacle = describe_failure(error)
        finally:
            after.restore()

        # 3. Keep the graph if it has matched, and fits into the memory.
        if obstacle:
            self._refuse(history, obstacle, device)
        elif self._memory.exceeds_budget():
            self._memory.drop_recordings()  # a pool shrinks only when its last graph is freed
            shapes.mark_too_large()
            self.explain(TOO_LITTLE_MEMORY, device)
        else:
            shapes.mark_compared()
        return watched.results

    def _record(self, step: GraphStep, shapes: PassShapes, work: Work[Results], inputs: Sequence[Tensor]) -> Recording:
        recording = record_pass(step.module, work, inputs, self._memory.shared_pool())
        self._memory.add_recording(shapes, recording)
        return recording


def _modes(module: nn.Module) -> tuple[object, ...]:
    """Return the settings besides the code and the shapes that choose the kernels of a pass."""
    is_strict = not torch.is_deterministic_algorithms_warn_only_enabled()
    return module.training, torch.is_grad_enabled(), torch.is_autocast_enabled("cuda"), is_strict
