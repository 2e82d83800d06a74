"""The first half of a gossip round, synchronous or asynchronous: peers train, and send their models.

Each peer has its *own model*, which it keeps, and a *message*, which its neighbours receive. They are the same, unless:

- the message is *altered* within its block, by compression or by an attack that needs no other peer's model;
- or an omniscient attack replaces it after all blocks have trained (`peer_attack.py`).

For a rule with `sends_change`, the peer's last local update follows the model in both. *Observations* are values that
every merge needs of a model, such as its norm. They are computed once, with `observe`.

A *table* has one row for each of the N peers. On a cluster it only refers to *pages* of rows, which stay on the nodes.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.compressing import PUBLIC_COPY
from fedgen.clients.peers import Messages, observe
from fedgen.clients.sharded import drop_unused_pages, write_rows
from fedgen.compression.channel import DecodedRows
from fedgen.contracts import Broadcast
from fedgen.federation.components import Components
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure
from fedgen.server.rounds.collect_results import NO_CLIENTS
from fedgen.server.rounds.failures import note_failures
from fedgen.server.rounds.peer_attack import AttackedMessages, attack_all_messages
from fedgen.server.rounds.peer_storage import PeerStorage
from fedgen.server.rounds.peer_workers import BlockResult, train_blocks
from fedgen.server.rounds.peers import TableBuilder, copy_table, models_as_messages
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit, commit_clients
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True)
class AlteredMessages:
    """The messages rows[n, d] of a block's peers[n] and their observations, if they differ from the peers' models."""

    peers: Tensor
    rows: Tensor
    observations: Tensors


@dataclass(frozen=True)
class PeersAfterTraining:
    """All peers after local training, before anything is committed.

    For example, of the peers 0 to 3, peer 0 is absent, the training of 1 fails, and 2 sends bytes that cannot be
    decoded. Then `asked` is [1, 2, 3], `peers` is [2, 3], `senders` is [3], and `silent_peers` is the rest, [0, 1, 2].

    Attributes:
        asked: int64[n], the peers that were to train, including those that failed.
        own_models: [N, d], the models of all peers, in the layout of a message.
        own_observations: {name: [N, ...]}, the observations of these.
        sent: One message per peer. Without an attack or compression, its models are `own_models` itself.
        silent_peers: The peers that send no readable message.
        failed_count: The number of peers whose training failed.
        reports: The report of each block.
        attack_memory: The attack's memory for the next round.
        crafted: With compression, the messages that an omniscient attack has replaced, as receivers decode them.
    """

    asked: Tensor
    own_models: Tensor
    own_observations: Tensors
    sent: Messages
    silent_peers: list[int]
    failed_count: int
    reports: list[BlockReport]
    attack_memory: Tensors
    crafted: DecodedRows | None = None

    @property
    def peers(self) -> Tensor:
        """The peers that have trained."""
        return torch.cat([NO_CLIENTS, *(report.clients for report in self.reports)])

    @property
    def senders(self) -> Tensor:
        """The peers that have trained and sent a readable message."""
        return torch.from_numpy(np.setdiff1d(self.peers.numpy(), self.silent_peers))

    @property
    def pending_states(self) -> list[PendingState]:
        """The new client state of the peers that have trained."""
        return [PendingState.of(report, report.clients) for report in self.reports if report.client_state]

    @property
    def sizes(self) -> dict[int, int]:
        """Peer -> the bytes of its message; empty without compression."""
        sizes = {peer: size for report in self.reports for peer, size in report.sizes.items()}
        if self.crafted:
            sizes |= self.crafted.sizes
        return sizes

    def public_models(self, session: Session) -> Tensor | None:
        """With compression (CHOCO-SGD), return the copies [N, d] of the models that neighbours hold, if any yet."""
        if not session.federation.experiment.compresses:
            return None
        everyone = torch.arange(len(self.own_models))
        return client_state_after_commit(session, everyone, self.pending_states, names={PUBLIC_COPY}).get(PUBLIC_COPY)

    def count_outcomes(self, rejected_senders: Collection[int]) -> dict[str, int]:
        """Count the admitted, rejected and failed peers, given the senders that any receiver has rejected."""
        # `rejected_senders` may include senders of late messages, who have not trained in this round.
        rejected = _find_unreadable_senders(self.reports) | set(rejected_senders)
        admitted = set(self.peers.tolist()) - rejected
        return {"admitted": len(admitted), "rejected": len(rejected), "failed": self.failed_count}

    def commit(self, run_state: RunState) -> None:
        commit_clients(run_state, self.reports)
        if self.crafted:  # the neighbours' copies follow what the attackers have sent, and not what they have trained
            attackers = torch.tensor(list(self.crafted.sizes.keys()))
            run_state.clients.commit(attackers, {PUBLIC_COPY: self.crafted.state[PUBLIC_COPY]})
        run_state.attack_memory = self.attack_memory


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
        last_updates: For a rule with `sends_change`, the last local updates of the other peers. Default: zeros.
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
        silent_peers=sorted(_find_unreadable_senders(reports) | set(idle_peers.tolist())),
        failed_count=failed_count,
        reports=reports,
        attack_memory=session.run_state.attack_memory,
    )

    # 3. An attack that needs all honest messages acts only now, unless it crafts one message per receiver.
    has_attackers = bool(federation.byzantine_among(trained_peers, session.run_state.round).any())
    if has_attackers and federation.attack.omniscient and not federation.attacks_inboxes(broadcast.phase):
        attacked = attack_all_messages(
            session, message_layout, start_models, trained.sent.models, trained.sent.weights, trained_peers
        )
        messages = _replace_messages(storage, trained.sent, trained_peers, attacked)
        return replace(trained, sent=messages, attack_memory=attacked.memory, crafted=attacked.compressed)
    return trained


def _find_unreadable_senders(reports: list[BlockReport]) -> set[int]:
    return {peer for report in reports for peer in report.rejected}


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
        self._altered_messages: list[AlteredMessages] = []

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
            self._altered_messages.append(AlteredMessages(report.clients, models.sent, models.sent_observations))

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


def _replace_messages(storage: PeerStorage, messages: Messages, peers: Tensor, attacked: AttackedMessages) -> Messages:
    """Return the messages in which those of peers[n] are the attacked ones, with their observations measured again."""
    models = copy_table(storage, messages.models)
    write_rows(models, peers, attacked.models)
    observations = TableBuilder(len(models))
    observations.write(peers, storage.summarise(_observe_rows, peers, attacked.models))
    return replace(
        messages, models=drop_unused_pages(models), weights=attacked.weights, observations=observations.tensors
    )


def _observe_rows(components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return observe(components, models)
