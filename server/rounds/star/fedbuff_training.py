"""Trains the clients of an asynchronous server's buffer, each on the version of the model that it was sent.

A *version* is the number of the round that sent the model. The result is a `SessionWithUpdates`, with which the usual
exchange admits and aggregates these updates instead of training again.

A client with an earlier version is a block by itself, so its update does not depend on when it is computed. Workers
that a small buffer would leave idle therefore *precompute* the updates that will arrive next.
"""

from dataclasses import dataclass, field, fields, replace
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, ExchangeInputs
from fedgen.clients.remote_tensors import NodeTensor, fetch_remote
from fedgen.clients.stale_updates import StaleUpdate, train_on_version
from fedgen.contracts import Broadcast
from fedgen.server.pools.placement import assign_consecutive_to_nodes
from fedgen.server.pools.pool import BlockFailure, Interrupt, SerialPool, TaskItems
from fedgen.server.rounds.exchange.block_planner import ANY_NODE
from fedgen.server.rounds.exchange.client_failures import find_earlier_failures
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.model_versions import load_version

_ResultsByClient = dict[int, StaleUpdate | BlockFailure]
"""The first client of a block -> its result. Unlike the block's number, that key is known before its round."""


class BufferTrainer:
    """Trains the blocks of one round, and passes precomputed updates on to the next.

    1. The constructor takes the precomputed updates out of the session. They may lie on the nodes of a cluster, so a
       round that is repeated after the loss of a node must not find them again.
    2. `train` uses those that are due, trains the other blocks, and precomputes further updates.
    3. `keep_precomputed` gives the session those that are not due yet.
    """

    def __init__(self, session: Session, broadcast: Broadcast, version_by_client: dict[int, int]) -> None:
        self._session = session
        self._broadcast = broadcast
        self._version_by_client = version_by_client
        self._precomputed = session.precomputed_updates  # (client, version) -> update
        session.precomputed_updates = {}

    def train(self, blocks: list[Tensor], upcoming_clients: list[int]) -> SessionWithUpdates:
        """Train the blocks of the buffer. `upcoming_clients` are those of later rounds, the next to arrive first."""
        round = self._session.run_state.round
        earlier_failures = find_earlier_failures(self._session, blocks)
        due_blocks = {number: block for number, block in enumerate(blocks) if number not in earlier_failures}
        results = self._collect_updates(list(due_blocks.values()), upcoming_clients)

        trained_session = SessionWithUpdates.copy_of(self._session)
        exponent = self._session.federation.experiment.federation.staleness_exponent
        for block_number, block in due_blocks.items():
            client = _first_client(block)
            result = results.pop(client)
            if isinstance(result, BlockFailure):
                trained_session.failed_blocks[round, block_number] = result.reason
            else:
                staleness = round - self._version_by_client[client]
                trained_session.updates[client] = replace(result, scale=(1 + staleness) ** -exponent)

        # The other results are those of upcoming clients. One that has failed is tried again when it is due.
        self._precomputed = {
            (client, self._version_by_client[client]): result
            for client, result in results.items()
            if not isinstance(result, BlockFailure)
        }
        return trained_session

    def keep_precomputed(self) -> None:
        """At the end of the round, give the session the updates that later rounds can use."""
        self._session.precomputed_updates = self._precomputed

    def _collect_updates(self, due_blocks: list[Tensor], upcoming_clients: list[int]) -> _ResultsByClient:
        """Return the results of all due blocks and of some upcoming clients, reusing the precomputed ones."""
        results: _ResultsByClient = {
            client: update
            for (client, version), update in self._precomputed.items()
            if self._version_by_client.get(client) == version
        }
        missing_blocks = [block for block in due_blocks if _first_client(block) not in results]
        if not missing_blocks:
            return results
        untrained_clients = [client for client in upcoming_clients if client not in results]
        extra_count = _count_extra_tasks(len(missing_blocks), workers=len(self._session.pool.nodes))
        extra_blocks = [torch.tensor([client]) for client in untrained_clients[:extra_count]]
        return results | self._train_on_pool(missing_blocks + extra_blocks)

    def _train_on_pool(self, blocks: list[Tensor]) -> _ResultsByClient:
        pool = self._session.pool
        inputs_by_version = {}
        for version in {self._version_of(block) for block in blocks}:
            broadcast = load_version(self._session, self._broadcast, version)
            inputs_by_version[version] = ExchangeInputs(version, broadcast)
        items = TaskItems.of_blocks(blocks, self._build_task_input, self._choose_nodes(blocks))

        results: _ResultsByClient = {}
        # A task keeps one value on its worker: a *page* that has the large tensors of the update.
        for number, result in enumerate(pool.map(train_on_version, items, inputs_by_version, keep=1)):
            client = _first_client(blocks[number])
            if isinstance(result, BlockFailure):
                results[client] = result
                continue
            rest_of_update, page = result
            update = StaleUpdate.of(rest_of_update, page, pool.fetch)
            results[client] = update if pool.remote else _copy_out_of_pool(update)
        return results

    def _version_of(self, block: Tensor) -> int:
        return self._version_by_client[_first_client(block)]

    def _build_task_input(self, block: Tensor) -> tuple[int, BlockClients]:
        return self._version_of(block), self._session.build_block_inputs(block)

    def _choose_nodes(self, blocks: list[Tensor]) -> list[str]:
        """On a cluster, spread the blocks evenly, preferring the nodes that have their clients' state."""
        pool = self._session.pool
        if not pool.remote:
            return []
        equal_costs = np.ones(len(blocks))
        preferred_nodes = [self._session.node_of(block) for block in blocks]
        return assign_consecutive_to_nodes(equal_costs, pool.nodes, preferred_nodes)


def _copy_out_of_pool(update: StaleUpdate) -> StaleUpdate:
    """Copy an update's tensors, which have to outlive the call of a local pool. A cluster keeps them on its nodes."""
    copied: StaleUpdate = with_leaves(fetch_remote(update), Tensor, Tensor.clone)
    return copied


def _first_client(block: Tensor) -> int:
    return int(block[0])


def _count_extra_tasks(due: int, workers: int) -> int:
    """Return how many tasks to add so that all workers have equally many, and at least two."""
    if workers <= 1:
        return 0
    tasks_per_worker = max(2, ceil(due / workers))
    return tasks_per_worker * workers - due


@dataclass
class SessionWithUpdates(Session):
    """A session whose blocks have already trained. `updates` is keyed by the first client of each block."""

    updates: dict[int, StaleUpdate] = field(default_factory=dict)

    @classmethod
    def copy_of(cls, session: Session) -> SessionWithUpdates:
        """Copy a session. The updates are admitted where they are: on the cluster, or else in this process."""
        values = {attribute.name: getattr(session, attribute.name) for attribute in fields(session)}
        copy = cls(**values)
        copy.failed_blocks = dict(session.failed_blocks)
        if not session.pool.remote:
            copy.pool = SerialPool(session.federation, Interrupt())
        return copy

    def build_block_inputs(self, clients: Tensor) -> BlockClients:
        update = self.updates.get(_first_client(clients))
        if update is None:
            return super().build_block_inputs(clients)
        return BlockClients(clients, client_state={}, sent=update)  # a block that is given its update does not train

    def node_of(self, clients: Tensor) -> str:
        """Return the node on which the block has trained, which still has the tensors of its update."""
        update = self.updates.get(_first_client(clients))
        if update is None:
            return ANY_NODE
        starting_point = update.origin  # it lies in the same page as the other tensors
        return starting_point.ref.node if isinstance(starting_point, NodeTensor) else ANY_NODE
