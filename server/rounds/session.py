"""The `Session`, which has all that the steps of a round work on. The runner creates one for the whole run.

Three things are called state. The *state* is the method's tensors, such as the model. The *client state* is what each
client keeps between rounds, such as its optimiser's momentum. The *run state* has both, and all else of a checkpoint.

In gossip, the state has *tables*: tensors with a row for each of the N peers. On a cluster a table is `Sharded`, which
means that its rows stay on the nodes.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.cohort import BlockClients
from fedgen.clients.sharded_tables import Sharded, select_rows
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception, place_of, trace_in
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.early_stopping import Stopping
from fedgen.server.formatting import round_name
from fedgen.server.pools.local.shared_memory import ReusableBuffers
from fedgen.server.pools.placement import most_common_node
from fedgen.server.pools.pool import Pool, results_or_raise
from fedgen.server.pools.transport import Transport
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal
from fedgen.settings.choice import name_of
from fedgen.tracking.record import RoundRecord

if TYPE_CHECKING:
    from fedgen.clients.stale_updates import StaleUpdate
    from fedgen.server.rounds.storage.peer_storage import PeerStorage


@dataclass
class Session:
    """A running federation. Its `run_state` changes once per round and as a whole.

    Most steps use only the first four attributes. The others each serve one feature.

    Attributes:
        federation: The experiment's components and data.
        pool: The workers that run tasks.
        run_state: The models and all other state that a checkpoint stores.
        journal: The writer of the run's events.

    Provided by the runner:
        failed_blocks: (round, block) -> the reason why an earlier process of this run could not compute the block.
        buffers: Buffers for large tensors, which the rounds reuse.
        stopping: The state of early stopping.
        attempts: How often the current exchange has been started. After a crash, it draws new privacy noise.
        make_transport: Builds the transport of the pool.

    Recorded by the rounds:
        tallies: Metric -> the sums behind it in the last evaluation, such as a confusion matrix, for the report.
        reading: The sum of the workers' reports on how long they have waited for samples.
        noted_undefined: The warnings about undefined metrics that have been logged.
        was_attack_disarmed: Whether this process has warned that the attack could not act.
        affordable_round: The round whose first attempt is known to stay within the privacy budget.
        precomputed_updates: (client, model version) -> an update that an asynchronous server has computed early.
    """

    federation: Federation
    pool: Pool
    run_state: RunState
    journal: Journal

    failed_blocks: dict[tuple[int, int], str] = field(default_factory=dict)
    buffers: ReusableBuffers = field(default_factory=ReusableBuffers)
    stopping: Stopping = field(default_factory=Stopping)
    attempts: int = 1
    make_transport: Callable[[Pool], Transport] = Transport

    tallies: Tensors = field(default_factory=dict)
    reading: ReadingReport = field(default_factory=ReadingReport)
    noted_undefined: set[str] = field(default_factory=set)
    was_attack_disarmed: bool = False
    affordable_round: int | None = None
    precomputed_updates: dict[tuple[int, int], StaleUpdate] = field(default_factory=dict)

    @cached_property
    def transport(self) -> Transport:
        return self.make_transport(self.pool)

    def is_last(self, record: RoundRecord) -> bool:
        """Return whether the run ends with this round, as planned or early."""
        return record.ending is not None or record.round + 1 == self.federation.experiment.federation.rounds

    @cached_property
    def local_test_sizes(self) -> Tensor:
        """Return the size int64[N] of each client's local test set."""
        return torch.tensor([len(numbers) for numbers in self.federation.client_tests], dtype=torch.int64)

    @cached_property
    def peer_storage(self) -> PeerStorage:
        """The storage of the gossip peers' models."""
        from fedgen.server.rounds.storage.node_storage import NodePeerStorage
        from fedgen.server.rounds.storage.peer_storage import LocalPeerStorage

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

    def run_evaluation[Shared, Item, Result](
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
