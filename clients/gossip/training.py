"""Local training of a block of gossip peers, synchronous or asynchronous. `merging` has the next step.

The tasks are pure: result = f(federation, inputs, block_clients). Any worker can compute any block.

A peer's *message* is its trained model. Its *observations* are values such as its norm, which `observe` computes once
for all receivers.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import Measurements, refused_statistics
from fedgen.basics.leaves import RemoteRef
from fedgen.clients.attacking import apply_byte_forgery, attack_block_rows
from fedgen.clients.client_failures import read_results, train_survivors
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, build_block
from fedgen.clients.compressing import publish, restart_public
from fedgen.clients.remote_tensors import move_tensor
from fedgen.clients.sharded_tables import concat_rows, partly_known, select_rows
from fedgen.contracts import Block, Update
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import download, on_host, rows_at
from fedgen.machine.lazy_imports import sparse
from fedgen.network.topology.graph import Matrix
from fedgen.parameters import Array, Layout, Tensors, canonical

NORM = "length"
"""The key of the observed L2 norms without statistics, rounded up. They are not finite if a square overflows."""

VALID_STATISTICS = "sound"
"""The key of the observation bool[n] that a model's running statistics pass admission, if it has any."""

NORM_MARGIN = 1e-4
"""The relative amount by which an observed norm is raised, so that rounding does not leave it below the true one."""

NOT_FINITE = "update is not finite"
"""The reason why a peer discards its own training."""

SEEN_PREFIX = "seen."
"""The prefix under which a checkpoint stores the observations of messages."""


@dataclass(frozen=True)
class Messages:
    """The m messages of gossip peers.

    Attributes:
        models: [m, d], on the device. The other fields are on the host.
        senders: [m], the peer that has sent each.
        weights: [m], the weight that it reports.
        observations: {name: [m, ...]}, the results of `observe`.
    """

    models: Tensor
    senders: Array
    weights: Array
    observations: Tensors

    def to_tensors(self) -> Tensors:
        """Convert the messages to tensors for a checkpoint."""
        return {
            "senders": torch.from_numpy(self.senders),
            "weights": torch.from_numpy(self.weights),
            "models": self.models,
            **{SEEN_PREFIX + name: value for name, value in self.observations.items()},
        }

    @classmethod
    def from_tensors(cls, tensors: Tensors, device: torch.device) -> Messages:
        """Rebuild the messages from the result of `to_tensors`, with their models on this device."""
        observations = {
            key.removeprefix(SEEN_PREFIX): value for key, value in tensors.items() if key.startswith(SEEN_PREFIX)
        }
        return cls(
            models=move_tensor(tensors["models"], device),
            senders=tensors["senders"].numpy(),
            weights=tensors["weights"].numpy(),
            observations=observations,
        )

    def select(self, indices: Array) -> Messages:
        rows = torch.from_numpy(indices)
        observations = {name: value.index_select(0, rows) for name, value in self.observations.items()}
        return Messages(select_rows(self.models, rows), self.senders[indices], self.weights[indices], observations)

    def __add__(self, more: Messages) -> Messages:
        if not len(self.senders):
            return more
        if not len(more.senders):
            return self
        return Messages(
            concat_rows([self.models, more.models]),
            np.concatenate([self.senders, more.senders]),
            np.concatenate([self.weights, more.weights]),
            {name: torch.cat([value, more.observations[name]]) for name, value in self.observations.items()},
        )


@dataclass(frozen=True)
class Mail:
    """The m messages for k receivers, with the mixing weights `received` (CSR [k, m]) of those that arrived."""

    messages: Messages
    received: Matrix

    def inbox(self, index: int) -> slice:
        """Return the entries of `received` that belong to the receiver with this index."""
        return slice(int(self.received.indptr[index]), int(self.received.indptr[index + 1]))

    def received_only(self) -> Mail:
        """Copy the messages that at least one receiver got."""
        received_indices, columns = np.unique(self.received.indices, return_inverse=True)
        received = sparse.csr_array(
            (self.received.data, columns.astype(np.int64), self.received.indptr),
            shape=(self.received.shape[0], len(received_indices)),
        )
        return Mail(self.messages.select(received_indices.astype(np.int64)), received)

    def with_replaced_messages(self, edges: Array, models: Tensor, weights: Array, observations: Tensors) -> Mail:
        """Deliver other messages on the edges[j], which are entries of `received`.

        The new messages models[j, d] are appended, so that other receivers still get the original ones.
        """
        old_count = len(self.messages.senders)
        message_indices = self.received.indices.copy()
        senders = self.messages.senders[message_indices[edges]]
        message_indices[edges] = old_count + np.arange(len(edges))
        shape = (self.received.shape[0], old_count + len(edges))
        received = sparse.csr_array((self.received.data, message_indices, self.received.indptr), shape=shape)
        return Mail(self.messages + Messages(models, senders, weights, observations), received)


def observe(components: Components, models: Tensor) -> Tensors:
    """Compute what admission and the rule need of each of the models[n, d], once for all its receivers.

    The result {name: [n, ...]} is on the host. It has `NORM`, `VALID_STATISTICS` and the rule's own names.
    """
    return _conclude_observations(components, *download(_measure_models(components, models)))


def _measure_models(components: Components, models: Tensor) -> tuple[Measurements, Tensors]:
    """Return the measurements for admission and those for the rule, without waiting for a GPU."""
    layout = components.method.layout
    without_statistics, statistics = models, None
    if layout.statistics:
        statistics = models[:, layout.statistics_slice]
        without_statistics = models.clone()
        without_statistics[:, layout.statistics_slice] = 0
    measurements = Measurements(torch.linalg.vector_norm(without_statistics, dim=1), statistics)
    batched_rule = components.rule.batched()
    if batched_rule is None:
        return measurements, {}
    return measurements, batched_rule.observe(on_host(models) if components.rule.host else models, layout)


def _conclude_observations(components: Components, measurements: Measurements, by_rule: Tensors) -> Tensors:
    observations = {NORM: measurements.norms.double().mul_(1 + NORM_MARGIN)}
    if measurements.statistics is not None:
        layout, limit = components.method.layout.of_statistics, components.limits().statistic
        is_valid = torch.ones(len(measurements.norms), dtype=torch.bool)
        is_valid[list(refused_statistics(measurements.statistics, layout, limit))] = False
        observations[VALID_STATISTICS] = is_valid
    return observations | by_rule


@dataclass(frozen=True)
class Models:
    """The models own[n, d] of a block after training, and those that it sends, each with their observations.

    `sent` and `sent_observations` are None if neither an attack nor compression changed the models.
    """

    own: Tensor
    observations: Tensors
    sent: Tensor | None
    sent_observations: Tensors | None


@dataclass(frozen=True)
class TrainedPeers:
    """The result of a block of peers: its report, and a handle of its models."""

    report: BlockReport
    models: RemoteRef[Models]


def train_peers(federation: Federation, inputs: ExchangeInputs, block_clients: BlockClients) -> TrainedPeers:
    """Train one block of peers, and build their messages."""
    broadcast = inputs.broadcast
    if block_clients.state is None:  # the broadcast has the models of all peers
        start = canonical(rows_at(broadcast.start, block_clients.clients))
    else:  # on a cluster, the block gets only its own
        start = block_clients.state["model"]
        broadcast = replace(broadcast, start=partly_known(federation.run_info.clients, block_clients.clients, start))
    block = build_block(federation, block_clients, start, inputs.round)
    update, block, failed, noisy_steps = train_survivors(federation, broadcast, block)

    layout = federation.sent_layout(broadcast.reply_layout)
    own_models, start_messages = _build_messages(federation, layout, block, update)
    metrics, measured = read_results(federation, (update.metrics, _measure_models(federation, own_models)))
    own_observations = _conclude_observations(federation, *measured)
    diverged = _find_diverged(own_models, own_observations)
    if diverged:  # these peers keep their last models
        own_models[diverged] = start_messages[diverged].to(own_models.dtype)
        own_observations = observe(federation, own_models)
    sent, weights = attack_block_rows(
        federation,
        phase=inputs.broadcast.phase,
        layout=layout,
        block=block,
        update=replace(update, rows=own_models),
        reference=block.start.new_zeros(layout.size),  # attacks see whole models, which are differences from zero
        start=start_messages,
    )

    # The receivers get what is left after encoding and decoding, with compression if there is a channel.
    client_state = update.client_state
    sizes: dict[int, int] = {}
    channel = federation.channel(layout)
    if channel:
        weights = weights.clone()
        decoded = publish(
            federation, channel, restart_public(block, broadcast.returning), sent, weights, start_messages
        )
        sent = decoded.rows
        malformed = decoded.malformed
        client_state = client_state | decoded.state
        sizes = decoded.sizes
    else:
        sent, weights, malformed = apply_byte_forgery(federation, layout, inputs.round, block.clients, sent, weights)

    if diverged:  # they also keep their client state, and only attackers send a message all the same
        client_state = _restore_state(block, client_state, diverged)
        is_byzantine = federation.byzantine_among(block.clients, inputs.round)
        malformed = malformed | {position: NOT_FINITE for position in diverged if not is_byzantine[position]}

    report = BlockReport(
        clients=block.clients,
        weights=weights,
        rejected={int(block.clients[position]): reason for position, reason in malformed.items()},
        failed=failed,
        client_state=client_state,
        metrics=metrics,
        noisy_steps=noisy_steps,
        sizes=sizes,
    )
    models = Models(own=own_models, observations=own_observations, sent=None, sent_observations=None)
    if sent is not own_models:
        models = replace(models, sent=sent, sent_observations=observe(federation, sent))
    return TrainedPeers(report, RemoteRef(models))


def _find_diverged(models: Tensor, observations: Tensors) -> list[int]:
    """Return the positions of the models[n, d] whose norm or running statistics are not finite."""
    is_finite = observations[NORM].isfinite()
    if VALID_STATISTICS in observations and not observations[VALID_STATISTICS].all():
        is_finite &= on_host(models.isfinite().all(1))
    return (~is_finite).nonzero().flatten().tolist()


def _restore_state(block: Block, client_state: Tensors, positions: list[int]) -> Tensors:
    """Return the new client state of a block, in which the peers at these positions have their old one."""
    restored = {name: value.clone() for name, value in client_state.items()}
    for name, value in restored.items():
        value[positions] = block.stored(name, value)[positions].to(value)
    return restored


def _build_messages(federation: Federation, layout: Layout, block: Block, update: Update) -> tuple[Tensor, Tensor]:
    """Return the peers' honest messages [n, d] after training, and before it, as attacks and compression need both.

    A message is the model. For a rule such as Delta-Sum, `layout` is wider, and the parameters' update follows it.
    """
    if layout.size > update.rows.shape[1]:
        parameter_updates = update.rows[:, federation.method.layout.parameters]
        messages = torch.cat([update.rows + block.start, parameter_updates], dim=1)
    else:
        messages = update.rows.add_(block.start)
    no_update = block.start.new_zeros(len(messages), messages.shape[1] - block.start.shape[1])
    start_messages = torch.cat([block.start, no_update], dim=1) if no_update.numel() else block.start
    return messages, start_messages
