"""The result of the first half of a gossip round: the models of the N peers, and the messages that they send.

With compression (CHOCO-SGD), a message is a difference from the *public copy* of the sender's model, which its
neighbours hold. The simulation stores that copy once, in the sender's client state.
"""

from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.compressing import PUBLIC_COPY
from fedgen.clients.gossip.training import Messages
from fedgen.network.compression.channel import DecodedRows
from fedgen.parameters import Tensors
from fedgen.server.rounds.exchange.collect_results import NO_CLIENTS
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit, commit_clients
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True)
class PeersAfterTraining:
    """All peers after local training, before anything is committed.

    For example, of the peers 0 to 3, peer 0 is absent, the training of 1 fails, and 2 sends bytes that cannot be
    decoded. Then `asked` is [1, 2, 3], `peers` is [2, 3], `senders` is [3], and `non_senders` is the rest, [0, 1, 2].

    Attributes:
        asked: int64[n], the peers that were to train, including those that failed.
        own_models: [N, d], the models of all peers, in the layout of a message.
        own_observations: {name: [N, ...]}, what every merge needs to know of these, such as their norms.
        sent: One message per peer. Without an attack or compression, its models are `own_models` itself.
        non_senders: The peers that send no readable message.
        failed_count: The number of peers whose training failed.
        reports: The report of each block.
        attack_memory: The attack's memory for the next round.
        crafted: With compression, the messages that an omniscient attack has replaced, as receivers decode them.
    """

    asked: Tensor
    own_models: Tensor
    own_observations: Tensors
    sent: Messages
    non_senders: list[int]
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
        return torch.from_numpy(np.setdiff1d(self.peers.numpy(), self.non_senders))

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

    def public_copies(self, session: Session) -> Tensor | None:
        """Return the public copies [N, d]; None without compression, and before the first message."""
        if not session.federation.experiment.compresses:
            return None
        everyone = torch.arange(len(self.own_models))
        return client_state_after_commit(session, everyone, self.pending_states, names={PUBLIC_COPY}).get(PUBLIC_COPY)

    def count_outcomes(self, rejected_senders: Collection[int]) -> dict[str, int]:
        """Count the admitted, rejected and failed peers, given the senders that any receiver has rejected."""
        # `rejected_senders` may include senders of late messages, who have not trained in this round.
        rejected = find_unreadable_senders(self.reports) | set(rejected_senders)
        admitted = set(self.peers.tolist()) - rejected
        return {"admitted": len(admitted), "rejected": len(rejected), "failed": self.failed_count}

    def commit(self, run_state: RunState) -> None:
        commit_clients(run_state, self.reports)
        if self.crafted:  # the neighbours' copies follow what the attackers have sent, and not what they have trained
            attackers = torch.tensor(list(self.crafted.sizes.keys()))
            run_state.clients.commit(attackers, {PUBLIC_COPY: self.crafted.state[PUBLIC_COPY]})
        run_state.attack_memory = self.attack_memory


def find_unreadable_senders(reports: list[BlockReport]) -> set[int]:
    return {peer for report in reports for peer in report.rejected}
