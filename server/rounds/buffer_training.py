"""Trains the clients of an asynchronous server's buffer, each on the version of the model that it was sent.

A *version* is the number of the round that sent the model. The result is a `SessionWithUpdates`, with which the usual
exchange admits and aggregates these updates instead of training again.

A client with an earlier version is a block by itself, so its update does not depend on when it is computed. Workers
that a small buffer would leave idle therefore *precompute* the updates that will arrive next.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, ExchangeInputs
from fedgen.clients.remote import NodeTensor, fetch_remote
from fedgen.clients.stale import StaleUpdate, train_on_version
from fedgen.contracts import Broadcast
from fedgen.server.pools.placement import assign_consecutive_to_nodes
from fedgen.server.pools.pool import BlockFailure, Interrupt, SerialPool, TaskItems
from fedgen.server.rounds.failures import find_earlier_failures
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.model_versions import load_version


class BufferTrainer:
    """Trains the blocks of one round. An update belongs to a block, and is keyed by that block's first client."""

    def __init__(self, session: Session, broadcast: Broadcast, version_by_client: dict[int, int]) -> None:
        self._session = session
        self._broadcast = broadcast
        self._version_by_client = version_by_client
        # These may lie on the nodes. They leave the session until the round ends, so that a round that is repeated
        # after the loss of a node does not use them.
        self._precomputed = session.precomputed_updates
        session.precomputed_updates = {}

    def train(self, blocks: list[Tensor], upcoming_clients: list[int]) -> SessionWithUpdates:
        """Train the blocks of the buffer. `upcoming_clients` are those of later rounds, the next to arrive first."""
        round = self._session.run_state.round
        earlier_failures = find_earlier_failures(self._session, blocks)
        due_blocks = {number: block for number, block in enumerate(blocks) if number not in earlier_failures}
        results = self._collect_updates(list(due_blocks.values()), upcoming_clients)

        trained_session = SessionWithUpdates.copy_of(self._session)
        exponent = self._session.federation.experiment.federation.staleness_exponent
        for number, block in due_blocks.items():
            client = _first_client(block)
            result = results.pop(client)
            if isinstance(result, BlockFailure):
                trained_session.failed_blocks[round, number] = result.reason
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

    def _collect_updates(
        self, due_blocks: list[Tensor], upcoming_clients: list[int]
    ) -> dict[int, StaleUpdate | BlockFailure]:
        """Return the results of all due blocks and of some upcoming clients, reusing the precomputed ones."""
        results: dict[int, StaleUpdate | BlockFailure] = {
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

    def _train_on_pool(self, blocks: list[Tensor]) -> dict[int, StaleUpdate | BlockFailure]:
        session = self._session
        pool = session.pool

        def build_input(block: Tensor) -> tuple[int, BlockClients]:
            return self._version_by_client[_first_client(block)], session.build_block_inputs(block)

        versions = {self._version_by_client[_first_client(block)] for block in blocks}
        inputs_by_version = {
            version: ExchangeInputs(version, load_version(session, self._broadcast, version)) for version in versions
        }
        nodes = []
        if pool.remote:
            equal_costs = np.ones(len(blocks))
            nodes = assign_consecutive_to_nodes(equal_costs, pool.nodes, [session.node_of(block) for block in blocks])
        items = TaskItems.of_blocks(blocks, build_input, nodes)

        results: dict[int, StaleUpdate | BlockFailure] = {}
        for number, result in enumerate(pool.map(train_on_version, items, inputs_by_version, max_references=1)):
            client = _first_client(blocks[number])
            if isinstance(result, BlockFailure):
                results[client] = result
                continue
            update = StaleUpdate.of(*result, pool.fetch)
            if not pool.remote:  # copy its tensors, which have to outlive this call of the pool
                update = with_leaves(fetch_remote(update), Tensor, Tensor.clone)
            results[client] = update
        return results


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
        copy = cls(**{field.name: getattr(session, field.name) for field in fields(session)})
        copy.failed_blocks = dict(session.failed_blocks)
        if not session.pool.remote:
            copy.pool = SerialPool(session.federation, Interrupt())
        return copy

    def build_block_inputs(self, clients: Tensor) -> BlockClients:
        update = self.updates.get(_first_client(clients))
        return super().build_block_inputs(clients) if update is None else BlockClients(clients, {}, sent=update)

    def node_of(self, clients: Tensor) -> str:
        """Return the node on which the block has trained, which still has the tensors of its update."""
        update = self.updates.get(_first_client(clients))
        return update.origin.ref.node if update and isinstance(update.origin, NodeTensor) else ""
