"""Decides whether a pass runs its Python code, is recorded as a CUDA graph, or is replayed.

The passes of a step are grouped by the shapes of their inputs, and each group is in one `ShapeState`:

    NEW         -> RECURRING    when the shapes occur for the second time
    RECURRING   -> UNCOMPARED   when a graph is recorded
    UNCOMPARED  -> COMPARED     when a replay has matched the ordinary pass, and back when a new round begins

A group that loses its graph to make room is RECURRING again, and one that is not worth a graph is TOO_LARGE for good.
An obstacle, such as a replay with other results, ends the graphs of the whole step (`StepHistory.refuse`).
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum, auto

from fedgen.training.graphs.recording import Recording, StepWatcher

LARGE_TENSOR_BYTES = 16 << 20
"""The mean size of the outputs of a pass's layers from which a kernel takes longer than its launch."""


class ShapeState(Enum):
    """How far the passes with some shapes have come on their way to a graph."""

    NEW = auto()
    """The shapes have occurred only once, and may never come again."""
    RECURRING = auto()
    """The shapes have occurred again, but have no graph."""
    UNCOMPARED = auto()
    """There is a graph, which has not been compared with an ordinary pass in this round."""
    COMPARED = auto()
    """There is a graph, which has matched an ordinary pass in this round."""
    TOO_LARGE = auto()
    """A graph would save no time, or take too much memory."""


class PassAction(Enum):
    """The ways in which a pass can be computed."""

    RUN_PYTHON = auto()
    """Run the ordinary pass."""
    RECORD = auto()
    """Run the ordinary pass. If there is room for a graph, also record one and compare the two."""
    COMPARE = auto()
    """Run the ordinary pass, and compare the existing graph with it."""
    REPLAY = auto()
    """Launch only the graph."""


@dataclass(eq=False)
class PassShapes:
    """The passes of a step whose inputs have the same shapes.

    Attributes:
        state: How far they have come.
        recording: Their graph, in the states UNCOMPARED and COMPARED.
        uses: The number of these passes so far.
        round: The latest round in which they have occurred.
        uses_in_round, uses_in_last_round: Their number in that round, and in the round in which they occurred before.
    """

    state: ShapeState = ShapeState.NEW
    recording: Recording | None = None
    uses: int = 0
    round: int | None = None
    uses_in_round: int = 0
    uses_in_last_round: int = 0

    def count_use(self, round: int) -> None:
        """Count a pass that is about to be computed in this round."""
        if round != self.round:
            self.round = round
            self.uses_in_last_round = self.uses_in_round
            self.uses_in_round = 0
            if self.state is ShapeState.COMPARED:
                self.state = ShapeState.UNCOMPARED
        self.uses += 1
        self.uses_in_round += 1
        if self.state is ShapeState.NEW and self.uses > 1:
            self.state = ShapeState.RECURRING

    def keep_recording(self, recording: Recording) -> None:
        self.recording = recording
        self.state = ShapeState.UNCOMPARED

    def drop_recording(self) -> None:
        self.recording = None
        self.state = ShapeState.RECURRING

    def mark_compared(self) -> None:
        self.state = ShapeState.COMPARED

    def mark_too_large(self) -> None:
        self.recording = None
        self.state = ShapeState.TOO_LARGE


@dataclass(eq=False)
class StepHistory:
    """What is known about a step.

    Attributes:
        by_shapes: Its passes, grouped by the shapes of their inputs.
        watcher: Watches its Python code, from the first attempt at a graph until the step is refused.
        is_refused: Whether it has shown an obstacle, after which it always runs its Python code.
    """

    by_shapes: dict[Hashable, PassShapes] = field(default_factory=dict)
    watcher: StepWatcher | None = None
    is_refused: bool = False

    @property
    def has_custom_code(self) -> bool:
        return self.watcher is not None and self.watcher.has_custom_code

    def refuse(self) -> None:
        """Free the graphs of the step, and allow it no further ones."""
        self.is_refused = True
        self.watcher = None
        self.by_shapes.clear()


def choose_action(shapes: PassShapes, has_custom_code: bool) -> PassAction:
    """Return how to compute a pass with these shapes, which has already been counted."""
    match shapes.state:
        case ShapeState.NEW | ShapeState.TOO_LARGE:
            return PassAction.RUN_PYTHON
        case ShapeState.RECURRING:
            return PassAction.RECORD
        case ShapeState.COMPARED:
            return PassAction.REPLAY
        case ShapeState.UNCOMPARED:
            if not has_custom_code:
                return PassAction.REPLAY
            # Custom code may depend on values that no watcher sees, so its graph must match once in every round.
            # That comparison pays only if further passes of the round follow it.
            recurs_within_rounds = max(shapes.uses_in_round, shapes.uses_in_last_round) > 1
            return PassAction.COMPARE if recurs_within_rounds else PassAction.RUN_PYTHON
