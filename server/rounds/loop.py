"""The interface of a `Loop`, which runs the rounds of a federation, and the `Session` on which it works.

The runner creates one session, and calls `Loop.run_round` with it for every round. `star.py` and `gossip.py` have the
main loops. A *block* is some clients that a worker trains together. A *table* is a tensor with a row for each of the N
gossip peers; on a cluster it is `Sharded`, which means that its rows stay on the nodes.

Three things are called state. The *state* is the method's tensors, such as the model. The *client state* is what each
client keeps between rounds, such as its optimiser's momentum. The *run state* has both, and all else of a checkpoint.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import perf_counter
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.basics.lazy import lazy_property
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.cohort import BlockClients
from fedgen.clients.remote import fetch_remote
from fedgen.clients.sharded import Sharded, select_rows
from fedgen.clients.stale import StaleUpdate
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception, place_of, trace_in
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.server.early_stopping import Stopping
from fedgen.server.pools.placement import most_common_node
from fedgen.server.pools.pool import Item, Pool, Result, Shared, results_or_raise
from fedgen.server.pools.shared_memory import ReusableBuffers
from fedgen.server.pools.transport import Transport
from fedgen.server.rounds.node_storage import NodePeerStorage
from fedgen.server.rounds.peer_storage import LocalPeerStorage, PeerStorage
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.journal import Journal
from fedgen.server.store.model_file import write_model
from fedgen.server.words import members_of, round_name
from fedgen.settings.choice import name_of
from fedgen.settings.combinations import Stage
from fedgen.settings.conflicts import check_combinations, reporting_conflicts
from fedgen.tracking.record import Metrics, RoundRecord


@dataclass
class Session:
    """A running federation. Its `run_state` changes once per round and as a whole.

    Attributes:
        federation: The experiment's components and data.
        pool: The workers that run tasks.
        run_state: The models and all other state that a checkpoint stores.
        journal: The writer of the run's events.
        failed_blocks: (round, block) -> the reason why an earlier process of this run could not compute the block.
        buffers: Buffers for large tensors, which the rounds reuse.
        stopping: The state of early stopping.
        tallies: Metric -> the sums behind it in the last evaluation, such as a confusion matrix, for the report.
        noted_undefined: The warnings about undefined metrics that have been logged.
        attempts: The number of attempts of the current exchange, each with new noise.
        affordable_round: The round whose first attempt is known to stay within the privacy budget.
        precomputed_updates: (client, model version) -> an update that an asynchronous server has computed early.
        make_transport: Builds the transport of the pool.
        reading: The sum of the workers' reports on reading samples.
        was_attack_disarmed: Whether this process has warned that the attack could not act.
    """

    federation: Federation
    pool: Pool
    run_state: RunState
    journal: Journal
    failed_blocks: dict[tuple[int, int], str] = field(default_factory=dict)
    buffers: ReusableBuffers = field(default_factory=ReusableBuffers)
    stopping: Stopping = field(default_factory=Stopping)
    tallies: Tensors = field(default_factory=dict)
    noted_undefined: set[str] = field(default_factory=set)
    attempts: int = 1
    affordable_round: int | None = None
    precomputed_updates: dict[tuple[int, int], StaleUpdate] = field(default_factory=dict)
    make_transport: Callable[[Pool], Transport] = Transport
    reading: ReadingReport = field(default_factory=ReadingReport)
    was_attack_disarmed: bool = False

    @lazy_property
    def transport(self) -> Transport:
        return self.make_transport(self.pool)

    def is_last(self, record: RoundRecord) -> bool:
        """Return whether the run ends with this round, as planned or early."""
        return record.ending is not None or record.round + 1 == self.federation.experiment.federation.rounds

    @lazy_property
    def local_test_sizes(self) -> Tensor:
        """Return the size int64[N] of each client's local test set."""
        return torch.tensor([len(numbers) for numbers in self.federation.client_tests], dtype=torch.int64)

    @lazy_property
    def peer_storage(self) -> PeerStorage:
        """The storage of the gossip peers' models."""
        if self.pool.remote:
            return NodePeerStorage(self.federation, self.transport)
        return LocalPeerStorage(self.federation, self.buffers)

    def build_block_inputs(self, clients: Tensor) -> BlockClients:
        """Return a block's client state. SPSA's gossip peers also get their models, which no broadcast carries."""
        is_spsa_gossip = self.federation.run_info.gossip and not self.federation.experiment.merges_models
        models = {"model": select_rows(self.run_state.state["model"], clients)} if is_spsa_gossip else None
        return BlockClients(clients, self.run_state.clients.handles(clients), models)

    def shared_state(self, state: Tensors) -> Tensors:
        """Return the part of a state that is sent to every worker: all but the sharded tables."""
        return {name: value for name, value in state.items() if not isinstance(value, Sharded)}

    def select_peer_state(self, state: Tensors, peers: Tensor) -> Tensors | None:
        """Return these peers' rows of the sharded tables, or None if there are no such tables."""
        rows = {name: select_rows(table, peers) for name, table in state.items() if isinstance(table, Sharded)}
        return rows or None

    def node_of(self, clients: Tensor) -> str:
        """The node that has the models or the state of these clients."""
        if self.federation.experiment.federation.mode == "gossip":
            return self.peer_storage.node_of(clients)
        return most_common_node(self.run_state.clients.nodes(clients))

    @property
    def participant_noun(self) -> str:
        """The word for the participants: "clients" or "peers"."""
        return members_of(self.federation.experiment.federation.mode)

    def custom_code_hint(self, reason: str) -> str:
        """Return a suffix for an error's `reason`, such as "; look at model.loss 'lab:loss'".

        It is empty if there are no custom components, or if the reason already names the user's lines that failed.
        """
        trace = trace_in(reason)
        if trace and trace.user:  # it has lines of the user's code
            return ""
        model = self.federation.experiment.model
        training = self.federation.experiment.training
        components = (
            ("training.fit", str(name_of(training.fit))),
            ("training.evaluate", str(name_of(training.evaluate))),
            ("training.personalise", str(name_of(training.personalise))),
            ("model.name", model.name),
            ("model.loss", model.loss_name),
            ("training.compute_loss", str(name_of(training.compute_loss))),
            *(("model.metrics", name) for name in model.metric_names),
            ("training.method", training.method.name),
            *(("training.wrappers", wrapper.name) for wrapper in training.wrappers),
            ("training.optimizer", training.optimizer.name),
            ("byzantine.attack", self.federation.experiment.byzantine.attack.name),
        )
        custom = [f"{key} {name!r}" for key, name in components if names_custom_code(name)]
        return f"; look at {' and '.join(custom)}" if custom else ""

    def run_evaluation(
        self, task: Callable[[Federation, Shared, Item], Result], items: Sequence[Item], shared: Shared
    ) -> list[Result]:
        """Run an evaluation task on the pool. Errors name the custom components that may have caused them."""
        try:
            results = list(self.pool.map(task, items, shared))
        except FedgenError:
            raise
        except Exception as error:
            may_be_from_custom_code = place_of(error) or self.custom_code_hint(reason="")
            if not may_be_from_custom_code:
                raise
            reason = format_exception(error)
            reason += self.custom_code_hint(reason)
            raise FedgenError(f"{round_name(self.run_state.round)}: evaluation failed: {reason}") from error
        return results_or_raise(results, f"{round_name(self.run_state.round)}: evaluation failed")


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

    A loop has to implement only the four abstract methods. Some others are variants of these for a cluster, where
    tables are too large for one process. Their defaults suit a loop without tables:

    - `initial_handles` is `initial_state` with references in place of the tables' values.
    - `adopt` gives that form to a state from a checkpoint.
    - `resident_state` turns either into the form for a worker that runs the loop itself (`rank_commands.py`).
    - `current_model` is `final_model`, but may let the workers compute it.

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
        """For `--check`, make the checks that a run leaves until it has begun, and return its notes."""
        return ()

    @abstractmethod
    def initial_state(self, federation: Federation) -> Tensors:
        """The state before the first exchange: the server's, or {name: [N, ...]} of all peers."""

    def initial_handles(self, federation: Federation) -> Tensors:
        """Return the initial state for a cluster, where the workers create the large tables that they need."""
        return self.initial_state(federation)

    def adopt(self, federation: Federation, state: Tensors) -> Tensors:
        """Convert a stored state for a cluster, sending its large tables to the nodes block by block."""
        return state

    def resident_state(self, session: Session) -> Tensors:
        """Return the session's state as a rank of the collective transport keeps it: with values, unless sharded."""
        state = session.run_state.state
        return {name: value if isinstance(value, Sharded) else fetch_remote(value) for name, value in state.items()}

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

    @abstractmethod
    def run_round(self, session: Session, evaluate: bool) -> RoundRecord:
        """Run the next round, or raise FedgenError. `session.run_state` changes atomically at its end, if at all."""

    @abstractmethod
    def evaluate_committed(self, session: Session) -> Metrics:
        """Return the held-out metrics of the session's state, which round `session.run_state.round` has committed."""

    @abstractmethod
    def final_model(self, federation: Components, run_state: RunState) -> Tensor:
        """Return the model [d] that a run writes if it ends in this state."""

    def write_model(self, path: Path, federation: Federation, run_state: RunState, metadata: dict[str, str]) -> None:
        if not self.end_to_end_encrypted:
            row = self.final_model(federation, run_state)
            write_model(path, federation, row, metadata)

    def current_model(self, session: Session) -> Tensor:
        """Compute `final_model` for the round that has just ended, while the workers are still available."""
        return self.final_model(session.federation, session.run_state)
