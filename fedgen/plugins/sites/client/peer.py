"""A site as a gossip peer: it trains, encrypts its model for its neighbours, and merges the models it receives."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric import ec
from torch import Tensor

from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs
from fedgen.clients.gossip.merge_records import BlockInboxes, Memories, MergeInputs, MergeReport
from fedgen.clients.gossip.merging import choose_start_models, merge_peers
from fedgen.clients.gossip.training import Messages, observe, train_peers
from fedgen.federation import Federation
from fedgen.machine.lazy_imports import sparse
from fedgen.parameters import Layout, Tensors
from fedgen.plugins.sites.client.encryption import encrypt_and_sign, verify_and_decrypt
from fedgen.plugins.sites.client.keys import public_key_of
from fedgen.plugins.sites.client.offer import RunManifest
from fedgen.wire import Malformed, bundle, decode, encode

ROW, KEPT = "row", "client_state/"

PARTS = ("state", "client_state", "stacked", "memory")


@dataclass(frozen=True)
class PeerState:
    """A peer's state between rounds: of the method {name: [...]}, and of local training {name: [1, ...]}.

    `stacked` and `memory` are the memory of the aggregation rule, in its batched or its plain form.
    """

    state: Tensors
    client_state: Tensors = field(default_factory=dict)
    stacked: Tensors = field(default_factory=dict)
    memory: Tensors = field(default_factory=dict)

    def tensors(self) -> Tensors:
        """Flatten the state into one dictionary, with the field as a prefix of each name."""
        return {f"{part}/{name}": value for part in PARTS for name, value in getattr(self, part).items()}

    @classmethod
    def of(cls, tensors: Tensors) -> PeerState:
        parts: dict[str, Tensors] = {part: {} for part in PARTS}
        for name, value in tensors.items():
            part, _, own = name.partition("/")
            parts[part][own] = value
        return cls(**parts)

    @property
    def digest(self) -> str:
        """The SHA-256 of the model."""
        return hashlib.sha256(self.state["model"].contiguous().view(torch.uint8).numpy().tobytes()).hexdigest()


@dataclass(frozen=True)
class TrainedPeer:
    """A peer after local training: the row[L] that it sends, its weight, and its report."""

    row: Tensor
    weight: float
    report: BlockReport

    @property
    def kept(self) -> Tensors:
        """The tensors that the peer needs for the merge. They stay at the site."""
        return {ROW: self.row, **{f"{KEPT}{name}": value for name, value in self.report.client_state.items()}}


@dataclass(frozen=True)
class Peer:
    """Peer number `client` of a federation whose other peers run elsewhere."""

    federation: Federation
    client: int

    def initial_state(self) -> PeerState:
        """Return the peer's initial state."""
        agreed = self.federation.experiment.gossip.seed_agreement
        return PeerState(self.federation.method.initial_state(0 if agreed else self.client))

    def expand_to_all_peers(self, state: Tensors) -> Tensors:
        """Expand the state to {name: [N, ...]} without a copy, which is the shape that the tasks of peers expect."""
        peers = self.federation.experiment.data.clients
        common = self.federation.common_state
        return {name: value if name in common else value.expand(peers, *value.shape) for name, value in state.items()}

    def trained(self, own: PeerState, round: int) -> TrainedPeer:
        """Train for one round. Raises RuntimeError if training fails."""
        broadcast = self.federation.method.broadcast(self.expand_to_all_peers(own.state), round)
        block_clients = BlockClients(torch.tensor([self.client]), own.client_state)
        result = train_peers(self.federation, ExchangeInputs(round, broadcast), block_clients)
        if reasons := {**result.report.failed, **result.report.rejected}:
            raise RuntimeError(reasons[self.client])
        return TrainedPeer(result.models.value.own[0], float(result.report.weights[0]), result.report)

    def layout(self, own: PeerState, round: int) -> Layout:
        """Return the layout of the rows that peers send in this round."""
        return self.federation.sent_layout(
            self.federation.method.broadcast(self.expand_to_all_peers(own.state), round).reply_layout
        )

    def merged(
        self, before: PeerState, trained: Tensors, round: int, received: Mapping[int, tuple[Tensor, float, float]]
    ) -> tuple[PeerState, MergeReport]:
        """Merge the neighbours' models, {sender: (row[L], weight, mixing weight)}, into this peer's.

        `before` is the state before this round's training, and `trained` is `TrainedPeer.kept` of this round.
        """
        federation = self.federation
        row = trained[ROW]
        client_state = {name.removeprefix(KEPT): value for name, value in trained.items() if name != ROW}

        # 1. The received models become messages, and their mixing weights an inbox: a sparse matrix with one row.
        senders = sorted(received)
        rows = [received[sender][0] for sender in senders]
        models = torch.stack(rows) if rows else row.new_empty(0, len(row))
        weights = np.array([received[sender][1] for sender in senders], np.float64)
        mixing = np.array([received[sender][2] for sender in senders], np.float64)
        messages = Messages(models, np.array(senders, np.int64), weights, observe(federation, models))
        columns = np.arange(len(senders))
        inbox = sparse.csr_array((mixing, (np.zeros_like(columns), columns)), shape=(1, len(senders)))

        # 2. The merge task of the simulation expects rows for all N peers, but reads only the receiver's. This peer's
        # own therefore stand in for all.
        excluded = federation.common_state | {"model"}
        other_state = {name: value for name, value in before.state.items() if name not in excluded}
        other_rows = self.expand_to_all_peers(other_state)
        own_rows = row.expand(federation.experiment.data.clients, -1)
        round_mixing = federation.network.mixing_in(round)
        start = choose_start_models(federation, self.expand_to_all_peers(before.state)["model"])
        layout = self.layout(before, round)
        inputs = MergeInputs(round, layout, own_rows, other_rows, messages, mixing=round_mixing, start=start)

        # 3. The task runs on a block of one receiver, whose result is the peer's next state.
        memories = Memories({self.client: before.memory} if before.memory else {})
        delivery = BlockInboxes(torch.tensor([self.client]), inbox, before.stacked, memories)
        report = merge_peers(federation, inputs, delivery)
        state = {**before.state, **{name: value[0] for name, value in report.state.items()}}
        after = PeerState(state, client_state, report.batched_memory, report.memories.rule.get(self.client, {}))
        return after, report


BODY = "body"


@dataclass(frozen=True)
class Mailbox:
    """Encrypts and decrypts the messages of a peer."""

    peer: Peer
    manifest: RunManifest
    private: ec.EllipticCurvePrivateKey

    def train(
        self, state: PeerState, round: int, receivers: Sequence[int]
    ) -> tuple[TrainedPeer, dict[str, Any], bytes]:
        """Train, and return the result, the wrapped keys with the signature, and the encrypted message."""
        trained = self.peer.trained(state, round)
        me = self.peer.client
        message = encode(trained.row, trained.weight, self.peer.layout(state, round), round, me)
        public_keys = {receiver: self._public(receiver) for receiver in receivers}
        encrypted = encrypt_and_sign(message, self.private, public_keys, self._context(round, me))
        envelope = {
            "keys": {str(receiver): key.hex() for receiver, key in encrypted.keys.items()},
            "signature": encrypted.signature.hex(),
        }
        return trained, envelope, bundle({}, {BODY: torch.from_numpy(np.frombuffer(encrypted.body, np.uint8).copy())})

    def merge(
        self,
        before: PeerState,
        after: Tensors,
        round: int,
        sent: Mapping[str, Any],
        bodies: Mapping[str, Tensor],
        mixing: Mapping[int, float],
    ) -> tuple[PeerState, dict[str, Any]]:
        """Decrypt and merge the neighbours' models as `Peer` does, and return the new state and the reply.

        By sender, `sent` has the wrapped key and signature, `bodies` the ciphertext, and `mixing` the mixing weight.
        """
        layout = self.peer.layout(before, round)
        received: dict[int, tuple[Tensor, float, float]] = {}
        malformed: dict[int, str] = {}
        for sender, weight in mixing.items():
            if str(sender) not in sent:
                continue
            try:
                received[sender] = (
                    *self._decrypt_row(bodies[str(sender)], sent[str(sender)], sender, round, layout),
                    weight,
                )
            except Malformed as error:
                malformed[sender] = str(error)
        merged, report = self.peer.merged(before, after, round, received)
        refused = malformed | {sender: reason for sender, (reason, _) in report.rejected.items()}
        return merged, {
            "digest": merged.digest,
            "alone": bool(report.alone),
            "rejected": {str(sender): reason for sender, reason in refused.items()},
            "merged": len(received),
        }

    def _decrypt_row(
        self, body: Tensor, envelope: Mapping[str, Any], sender: int, round: int, layout: Layout
    ) -> tuple[Tensor, float]:
        """Verify and decrypt a message, and return its row and weight. Raises Malformed."""
        key, signature = (bytes.fromhex(envelope[name]) for name in ("key", "signature"))
        public = self._public(sender)
        me = self.peer.client
        message = verify_and_decrypt(
            body.numpy().tobytes(), key, signature, self.private, public, me, self._context(round, sender)
        )
        return decode(message, layout, round, sender)

    def _public(self, peer: int) -> ec.EllipticCurvePublicKey:
        return public_key_of(self.manifest.keys[peer].encode())

    def _context(self, round: int, sender: int) -> str:
        """Return the context that binds a message to its run, round and sender."""
        return f"{self.manifest.digest} round {round} from {sender}"
