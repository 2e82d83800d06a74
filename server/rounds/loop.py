"""The interface of a `Loop`, which runs the rounds of a federation. `star/` and `gossip/` have the main loops.

The runner calls `check` and `initial_state`, then `run_round` for every round, and `write_model` at the end.

A *table* is a tensor with a row for each of the N gossip peers. On a cluster it is `Sharded`: its rows stay on the
nodes, and this process has only references to them.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter
from typing import ClassVar

from torch import Tensor

from fedgen.clients.remote_tensors import fetch_remote
from fedgen.clients.sharded_tables import Sharded
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import Pool
from fedgen.server.rounds.exchange.server_tasks import call_on_worker_gpu
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.model_file import write_model
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations, reporting_conflicts
from fedgen.tracking.record import Metrics, RoundRecord
from fedgen.training.learner import Learner


class Stopwatch:
    """Wall-clock seconds of the phases of a round."""

    def __init__(self) -> None:
        self.laps: dict[str, float] = {}
        self._last = perf_counter()

    def lap(self, phase: str) -> None:
        now = perf_counter()
        self.laps[phase] = round(now - self._last, 6)
        self._last = now


@dataclass(frozen=True)
class Control:
    """The runner's callbacks for `Loop.run`.

    Attributes:
        run_rounds: Runs all remaining rounds.
        commit: Commits a round that the loop has run by itself.
        note: Logs a note for the user.
    """

    run_rounds: Callable[[], None]
    commit: Callable[[RoundRecord], None]
    note: Callable[..., None]


class Loop(ABC):
    """The base class of the loops, one per mode and clock. Between rounds, a loop's state is `RunState.loop_state`.

    A loop has to implement only the four abstract methods.

    Attributes:
        end_to_end_encrypted: Whether models stay with their participants, so that the run writes none.
        resumable: Whether a run can continue from a checkpoint.
    """

    end_to_end_encrypted: ClassVar[bool] = False
    resumable: ClassVar[bool] = True

    def check(self, federation: Federation) -> None:
        """Raise SettingError if the loop cannot run this federation. Called before anything is written."""
        with reporting_conflicts(federation.experiment, federation):
            _ = federation.devices  # raises if the file of `virtual_time.trace` is invalid
        check_combinations(federation.experiment, federation, Stage.RUN)

    def dry_run(self, federation: Federation) -> Sequence[str]:
        """For `--check`, make the checks that a real run makes only after its start, and return their notes."""
        return ()

    @abstractmethod
    def initial_state(self, federation: Federation) -> Tensors:
        """The state before the first exchange: the server's, or {name: [N, ...]} of all peers."""

    @abstractmethod
    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        """Run the next round, or raise FedgenError. `session.run_state` changes atomically at its end, if at all."""

    @abstractmethod
    def evaluate_committed(self, session: Session) -> Metrics:
        """Return the held-out metrics of the session's state, which round `session.run_state.round` has committed."""

    @abstractmethod
    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        """Return the model [d] that a run writes if it ends in this state."""

    def saved_model(self, federation: Components, run_state: RunState, peer: int | None) -> Tensor:
        """Return `final_model`, or the model [d] of the peer that a gossip run has saved in its place."""
        if peer is None:
            return self.final_model(federation, run_state)
        return canonical(federation.for_evaluation(run_state.state)["model"][peer])

    def write_model(self, path: Path, federation: Federation, run_state: RunState, metadata: dict[str, str]) -> None:
        if not self.end_to_end_encrypted:
            row = self.final_model(federation, run_state)
            write_model(path, federation, row, metadata)

    # With these methods, a loop changes how the runner drives it.

    def saves_every_round(self, session: Session) -> bool:
        """Return whether a round cannot be repeated, so that a checkpoint must follow each."""
        return False

    def changes_workers(self, session: Session) -> bool:
        """Return whether other workers take over before the next round, and need the state from a checkpoint."""
        return False

    def wrap_pool(self, pool: Pool) -> Pool:
        """Return the pool on which the rounds run, given that of the backend."""
        return pool

    def run(self, session: Session, control: Control) -> None:
        """Run all remaining rounds. A loop that decides itself when they begin and end overrides this."""
        control.run_rounds()

    # These keep the tables on the nodes of a cluster. The defaults suit a loop without tables.

    def initial_handles(self, federation: Federation) -> Tensors:
        """Return `initial_state` with sharded tables, whose rows the workers create when they need them."""
        return self.initial_state(federation)

    def adopt(self, federation: Federation, state: Tensors) -> Tensors:
        """Return the state of a checkpoint with sharded tables, whose rows go to the nodes block by block."""
        return state

    def resident_state(self, session: Session) -> Tensors:
        """Return the state for a worker of the collective transport, which fetches all but the sharded tables."""
        state = session.run_state.state
        return {name: value if isinstance(value, Sharded) else fetch_remote(value) for name, value in state.items()}

    def current_model(self, session: Session) -> Tensor:
        """Compute `final_model` for the round that has just ended, while the workers are still available."""
        return self.final_model(session.federation, session.run_state)

    def call_on_gpu[Result](
        self, session: Session, function: Callable[[Learner, Tensors], Result], tensors: Tensors
    ) -> Result:
        """Implement `ReportContext.on_gpu`, which is called between rounds. The workers must keep their state."""
        return call_on_worker_gpu(session, function, tensors)
