"""Holds the CUDA graphs of a process, and keeps them within their share of the GPU's memory."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn

from fedgen.parameters import Tensors
from fedgen.training.graphs import capture
from fedgen.training.graphs.decision import PassShapes, StepHistory
from fedgen.training.graphs.recording import Recording

MEMORY_SHARE = 0.25
"""The share of the available GPU memory that graphs may take. From half of it on, a new graph replaces another."""

MOST_GRAPHS = 96
"""The number of graphs from which a new one replaces another, as CUDA needs memory of its own for each."""


@dataclass(eq=False)
class ModuleGraphs:
    """The steps of a module, the tensors that they need at fixed addresses, and the last round that has used them."""

    round: int
    steps: dict[Hashable, StepHistory] = field(default_factory=dict)
    tensors: Tensors = field(default_factory=dict)


class GraphMemory:
    """The graphs of all modules. They run one after another, and so share one memory pool of CUDA."""

    def __init__(self) -> None:
        self._modules: dict[nn.Module, ModuleGraphs] = {}
        self._pool_bytes = 0
        self._budget_bytes: float | None = None  # measured once, before the first graph takes any memory

    @property
    def is_empty(self) -> bool:
        return not self._modules

    def clear(self) -> None:
        """Free all graphs, and the tensors that were kept for them."""
        self._modules.clear()

    def graphs_of(self, module: nn.Module, round: int) -> ModuleGraphs:
        """Return what is kept for a module, and note that this round uses it."""
        if module not in self._modules:  # it may replace a module that is no longer used
            self._modules = {other: graphs for other, graphs in self._modules.items() if graphs.round >= round - 1}
            self._modules[module] = ModuleGraphs(round)
        graphs = self._modules[module]
        graphs.round = round
        return graphs

    def make_room(self, shapes: PassShapes, inputs: Sequence[Tensor]) -> bool:
        """Return whether these shapes may get a graph. They displace shapes that have occurred half as often."""
        if self._budget_bytes is None:
            self._budget_bytes = MEMORY_SHARE * capture.available_bytes()
        recorded = self._find_recordings()
        needed_bytes = self._used_bytes() + sum(tensor.nbytes for tensor in inputs)
        if not recorded or (len(recorded) < MOST_GRAPHS and needed_bytes <= self._budget_bytes / 2):
            return True
        rarest = min(recorded, key=lambda other: other.uses)
        if shapes.uses < 2 * rarest.uses:
            return False
        rarest.drop_recording()
        return True

    def shared_pool(self) -> Any:
        """Return CUDA's handle of the pool that the graphs share, or None if there is no graph."""
        recording = next(iter(self._find_recordings().values()), None)
        return None if recording is None else recording.captured.pool

    def add_recording(self, shapes: PassShapes, recording: Recording) -> None:
        """Keep a new graph for these shapes, and count the memory by which it has enlarged the pool."""
        if not self._find_recordings():  # the earlier pool was freed with its last graph
            self._pool_bytes = 0
        self._pool_bytes += recording.captured.pool_bytes
        shapes.keep_recording(recording)

    def drop_recordings(self) -> None:
        """Free all graphs, but remember how often their shapes have occurred."""
        for shapes in self._find_recordings():
            shapes.drop_recording()

    def exceeds_budget(self) -> bool:
        return self._budget_bytes is not None and self._used_bytes() > self._budget_bytes

    def _used_bytes(self) -> int:
        """Return the size of the pool and of the graphs' input tensors."""
        recordings = self._find_recordings().values()
        if not recordings:
            return 0
        return self._pool_bytes + sum(tensor.nbytes for recording in recordings for tensor in recording.inputs)

    def _find_recordings(self) -> dict[PassShapes, Recording]:
        """Return every graph, by the shapes that it serves."""
        histories = (history for graphs in self._modules.values() for history in graphs.steps.values())
        all_shapes = (shapes for history in histories for shapes in history.by_shapes.values())
        return {shapes: shapes.recording for shapes in all_shapes if shapes.recording is not None}
