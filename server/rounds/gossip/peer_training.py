"""The first half of a gossip round, synchronous or asynchronous: peers train, and send their models.

Each peer has its *own model*, which it keeps, and a *message*, which its neighbours receive. They are the same, unless:

- the message is *altered* within its block, by compression or by an attack that needs no other peer's model;
- or an omniscient attack replaces it after all blocks have trained (`peer_attack.py`).

A *table* has one row for each of the N peers. On a cluster it only refers to *pages* of rows, which stay on the nodes.
*Observations* are values that every merge needs of a model, such as its norm. The blocks compute them once.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.gossip.training import Messages
from fedgen.clients.sharded_tables import drop_unused_pages, write_rows
from fedgen.contracts import Broadcast
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.rounds.exchange.client_failures import note_failures
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.gossip.peer_attack import attack_all_messages
from fedgen.server.rounds.gossip.peer_workers import BlockResult, train_blocks
from fedgen.server.rounds.gossip.peers import TableBuilder, copy_table, models_as_messages
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining, find_unreadable_senders
from fedgen.server.rounds.loss_gradients import attacker_gradients
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.storage.peer_storage import PeerStorage


@dataclass(frozen=True)
class _AlteredMessages:
    """The messages rows[n, d] of a block's peers[n] and their observations, if they differ from the peers' models."""

    peers: Tensor
    rows: Tensor
    observations: Tensors


def train_and_send(
    session: Session,
    broadcast: Broadcast,
    blocks: list[Tensor],
    last_updates: Tensor | None = None,
    raise_if_all_fail: bool = True,
) -> PeersAfterTraining:
    """Train the peers of `blocks`. The others keep their models and send nothing.

    Args:
        session: The running federation.
        broadcast: The method's broadcast, whose `start` has the models [N, d] of all peers.
        blocks: The numbers of the peers in each block.
        last_updates: A rule such as Delta-Sum appends each peer's last update to its model. Peers that do not train
            take theirs from this table. Default: zeros.
        raise_if_all_fail: Whether to raise FedgenError if all peers fail.
    """
    federation = session.federation
    storage = session.peer_storage
    message_layout = federation.sent_layout(broadcast.reply_layout)
    start_models = storage.convert(broadcast.start)
    peer_count = len(start_models)

    # 1. The blocks train, and their models are written into a new table.
    own_models = storage.create_table(start_models, message_layout.size)
    collector = _ResultCollector(own_models)
    for result in train_blocks(session, replace(broadcast, start=start_models), blocks, own_models):
        collector.add(result)
    failed_count = note_failures(session, blocks, collector.outcomes, raise_if_all_fail)
    reports = [outcome for outcome in collector.outcomes if isinstance(outcome, BlockReport)]

    # 2. The other peers keep their models.
    trained_peers = torch.cat([NO_CLIENTS, *(report.clients for report in reports)]).sort().values
    idle_peers = torch.from_numpy(np.setdiff1d(np.arange(peer_count), trained_peers.numpy()))
    if len(idle_peers):
        unchanged_models = models_as_messages(storage, start_models, idle_peers, message_layout.size, last_updates)
        write_rows(own_models, idle_peers, unchanged_models)

    trained = PeersAfterTraining(
        asked=torch.cat([NO_CLIENTS, *blocks]),
        own_models=own_models,
        own_observations=collector.own_observations.tensors,
        sent=collector.build_messages(storage),
        non_senders=sorted(find_unreadable_senders(reports) | set(idle_peers.tolist())),
        failed_count=failed_count,
        reports=reports,
        attack_memory=session.run_state.attack_memory,
    )

    # 3. An attack that needs all honest messages acts only now, unless it crafts one message per receiver.
    has_attackers = bool(federation.byzantine_among(trained_peers, session.run_state.round).any())
    if has_attackers and federation.attack.omniscient and not federation.attacks_inboxes(broadcast.phase):
        gradients = attacker_gradients(session, broadcast, trained_peers)
        return attack_all_messages(session, trained, message_layout, start_models, gradients)
    return trained


class _ResultCollector:
    """Writes the results of the blocks into tables as they arrive.

    Attributes:
        outcomes: The report or the failure of each block.
        own_observations: The observations of the peers' own models.
    """

    def __init__(self, own_models: Tensor) -> None:
        self.outcomes: list[BlockReport | BlockFailure] = []
        self.own_observations = TableBuilder(len(own_models))
        self._own_models = own_models
        self._weights = np.ones(len(own_models))
        self._altered_messages: list[_AlteredMessages] = []

    def add(self, result: BlockResult) -> None:
        if isinstance(result, BlockFailure):
            self.outcomes.append(result)
            return
        report, models = result
        self.outcomes.append(report)
        is_written_by_worker = len(models.own) == 0
        if not is_written_by_worker:
            write_rows(self._own_models, report.clients, models.own)
        self._weights[report.clients.numpy()] = report.weights.numpy()
        self.own_observations.write(report.clients, models.observations)
        if models.sent is not None:
            assert models.sent_observations is not None
            self._altered_messages.append(_AlteredMessages(report.clients, models.sent, models.sent_observations))

    def build_messages(self, storage: PeerStorage) -> Messages:
        """Return the messages of all peers: their models, unless compression or an attack in a block altered them."""
        peer_count = len(self._own_models)
        models = self._own_models
        observations = self.own_observations
        if self._altered_messages:
            models = copy_table(storage, self._own_models)
            observations = TableBuilder(peer_count, initial=self.own_observations.tensors)
            for altered in self._altered_messages:
                write_rows(models, altered.peers, altered.rows)
                observations.write(altered.peers, altered.observations)
        senders = np.arange(peer_count)
        return Messages(
            models=drop_unused_pages(models), senders=senders, weights=self._weights, observations=observations.tensors
        )
