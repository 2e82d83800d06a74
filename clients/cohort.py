"""The work of one block of clients in server-based training, from the broadcast to the admitted rows.

The tasks are pure: result = f(federation, inputs, block_clients). Any worker can compute any block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any

import torch
from torch import Tensor

from fedgen.aggregation.admission import (
    WEIGHT_LIMIT,
    Admission,
    Decision,
    HonestMean,
    admission_of,
    admit,
    as_sent,
    check_update,
)
from fedgen.basics.debugging import raise_if_debugging
from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.basics.reading import ReadingReport, take_reading_report
from fedgen.basics.used_settings import mark_used, used_settings
from fedgen.basics.wire import Malformed, decode, encode
from fedgen.clients.compressing import upload
from fedgen.clients.reduction import KeepRows, Reduction, Sum
from fedgen.contracts import Attack, AttackContext, Block, Broadcast, Context, Method, Rows, Update
from fedgen.contracts.exchange import NOT_REPORTED
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.returns import check_return_type
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.poisoning import poison_mixes_clients
from fedgen.machine.device import HOST, gpu_errors, on_host
from fedgen.machine.faults import check_machine
from fedgen.parameters import Layout, Tensors
from fedgen.privacy.release import apply_to_sent
from fedgen.rows import LocalRows, columns_of


def attack_context_of(
    components: Components,
    context: Context,
    weights: Tensor,
    *,
    memory: Tensors | None = None,
    receiver: int | None = None,
    start: Tensor | None = None,
) -> AttackContext:
    """Build the attacker's `AttackContext` of the rows that `context` describes."""
    byzantine = components.byzantine_among(context.clients, context.round)
    return AttackContext(byzantine, weights, context, components.rule, memory or {}, receiver, start)


def apply_attack(components: Components, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
    """Return the rows, the weights and the attack's memory after the attack."""
    return check_attack_result(components, components.attack.corrupt(updates, attack_context), attack_context)


def check_attack_result(
    components: Components, result: object, attack_context: AttackContext
) -> tuple[Rows, Tensor, Tensors]:
    """Check what the attack's `corrupt` has returned, and return it with the weights that the receiver will use."""
    attack = components.attack
    sent: tuple[Any, ...] = check_return_type(result, tuple, attack, "corrupt")
    if len(sent) != 3:
        raise FedgenError(
            f"{type(attack).__name__}.corrupt must return (rows, weights, memory), not {len(sent)} values"
        )
    updates, weights, memory = sent
    if type(attack).corrupt is not Attack.corrupt:
        mark_used("byzantine.attack")
    if weights is not attack_context.weights and not components.experiment.weighs_samples:
        # Receivers ignore reported weights, but admission still rejects a message with an invalid one.
        weights = torch.where((weights > 0) & (weights <= WEIGHT_LIMIT), attack_context.weights, weights)
    return updates, weights, memory


def honest_among(components: Components, decision: Decision) -> HonestMean | None:
    """Return the mean of the honest rows that the rule sees, if the experiment has Byzantine clients."""
    if not components.experiment.byzantine.clients:
        return None
    context = decision.context
    byzantine = components.byzantine_among(context.clients, context.round)
    return HonestMean.of(decision.updates, decision.weights, byzantine, context.layout)


@dataclass(frozen=True)
class ExchangeInputs:
    """The inputs of an exchange that all its blocks share.

    Attributes:
        round: The round number.
        broadcast: What every client receives.
        reduction: What a block does with its admitted updates.
        stripe: The columns of each chunk in which updates are kept; 0 for a single chunk.
    """

    round: int
    broadcast: Broadcast
    reduction: Reduction = field(default_factory=KeepRows)
    stripe: int = 0

    @property
    def summed(self) -> bool:
        """Whether blocks return sums rather than updates."""
        return isinstance(self.reduction, Sum)


@dataclass(frozen=True)
class BlockClients:
    """The clients[n] of a block, with their client_state {name: [n, ...]}.

    `state` {name: [n, ...]} holds the rows of gossip peers if the blocks do not share the tables of all peers. `sent`
    gives their updates if they have trained already. `following` are the clients that the worker will probably train
    next.
    """

    clients: Tensor
    client_state: Tensors
    state: Tensors | None = None
    sent: Callable[[Components, ExchangeInputs], SentUpdates] | None = None
    following: tuple[int, ...] = ()


@dataclass(frozen=True)
class BlockReport:
    """The result of a block without its rows: the admitted clients with their weights, state and metrics.

    Attributes:
        rejected: Client -> the reason why its update was rejected.
        failed: Client -> the reason why it sent none.
        noisy_steps: The number of DP-SGD steps that each client took.
        sizes: Client -> the bytes of its message, admitted or not; empty without compression.
        extras: Client -> its `Update.extras`, admitted or not.
        used: The settings that have taken effect in the worker.
        reading: How long the worker has waited for samples since its last report.
    """

    clients: Tensor
    weights: Tensor
    rejected: dict[int, str]
    failed: dict[int, str]
    client_state: Tensors
    metrics: Tensors
    noisy_steps: int = 0
    sizes: dict[int, int] = field(default_factory=dict)
    extras: dict[int, bytes] = field(default_factory=dict)
    used: frozenset[str] = field(default_factory=used_settings, compare=False)
    reading: ReadingReport = field(default_factory=take_reading_report, compare=False)


@dataclass(frozen=True)
class RootUpdate:
    """The server's own training result: its client number [1], its update row[d], and its state if rows are derived."""

    client: Tensor
    row: Tensor
    client_state: Tensors


@dataclass(frozen=True)
class TrainedBlock:
    """The result of a block: the column stripes (`chunks`) of its admitted rows, or their sum `total`.

    `total` [d] and `honest` [d] are the results of `Sum.add` and `Sum.add_honest`.
    """

    report: BlockReport
    chunks: tuple[RemoteRef[Tensor], ...] = ()
    total: Tensor | None = None
    honest: Tensor | None = None


@dataclass(frozen=True)
class SentUpdates:
    """The rows[n, d] and weights[n] that the clients[n] of a block send, before admission.

    `malformed` maps a position to the reason why its message could not be decoded. The other fields are as in
    `BlockReport`.
    """

    clients: Tensor
    rows: Tensor
    weights: Tensor
    malformed: dict[int, str]
    failed: dict[int, str]
    client_state: Tensors
    metrics: Tensors
    noisy_steps: int = 0
    sizes: dict[int, int] = field(default_factory=dict)
    extras: dict[int, bytes] = field(default_factory=dict)


def in_sequence(blocks: Iterable[BlockClients]) -> Iterator[BlockClients]:
    """Yield blocks that one worker trains in this order, each with the clients of the next."""
    for block, after in pairwise(chain(blocks, [None])):
        assert block is not None
        yield block if after is None else replace(block, following=tuple(after.clients.tolist()))


def block_of(federation: Federation, block_clients: BlockClients, start: Tensor, round: int) -> Block:
    """Build the block that these clients train, with a way to build the following one."""
    block = federation.block(block_clients.clients, start, block_clients.client_state, round)
    if not block_clients.following:
        return block
    following = partial(federation.block, torch.tensor(block_clients.following), block.start[0], {}, round)
    return replace(block, following=following)


def train_block(federation: Federation, inputs: ExchangeInputs, block_clients: BlockClients) -> TrainedBlock:
    """Train one block, apply row-wise attacks, and admit the rows."""
    if block_clients.sent is not None:
        return admit_block(federation, inputs, block_clients.sent(federation, inputs))
    if inputs.reduction.direct and (summed := _sum_block(federation, inputs, block_clients)):
        return summed
    return admit_block(federation, inputs, compute_updates(federation, inputs, block_clients))


def _sum_block(federation: Federation, inputs: ExchangeInputs, block_clients: BlockClients) -> TrainedBlock | None:
    """Sum a block without materialising its rows. Return None if they are needed, for example after a rejection."""
    if not federation.learner.trainer.adds or federation.byzantine_among(block_clients.clients, inputs.round).any():
        return None
    broadcast = inputs.broadcast
    block = federation.block(block_clients.clients, broadcast.start, block_clients.client_state, inputs.round)
    equal = federation.experiment.aggregation.weights == "equal"
    try:
        with federation.readers.training():
            weighted_sum = federation.method.client_sum(broadcast, block, equal)
    except FedgenError:
        raise
    except Exception as error:  # the usual path then finds the client that failed
        raise_if_bug()
        raise_if_debugging(error)
        return None
    if weighted_sum is None:
        return None
    if admit(weighted_sum.norms, weighted_sum.weights, federation.limits(broadcast.changes).norm).reasons:
        return None
    report = BlockReport(
        block_clients.clients,
        weighted_sum.weights,
        rejected={},
        failed={},
        client_state={},
        metrics=weighted_sum.metrics,
    )
    return TrainedBlock(report, total=weighted_sum.total)


def compute_updates(federation: Federation, inputs: ExchangeInputs, block_clients: BlockClients) -> SentUpdates:
    """Run the clients' side of an exchange: their local computation, and row-wise attacks on it."""
    broadcast = inputs.broadcast
    reply_layout = broadcast.reply_layout
    start = broadcast.start if block_clients.state is None else block_clients.state["model"]
    block = block_of(federation, block_clients, start, inputs.round)
    update, block, failed, noisy_steps = train_survivors(federation, broadcast, block)
    sent, weights = sent_by(federation, inputs, reply_layout, block, update, broadcast.reference)
    state, sizes = update.client_state, {}
    if channel := federation.channel(reply_layout, broadcast.local, broadcast.phase):
        weights = weights.clone()
        uploaded = upload(federation, channel, block, sent, weights)
        sent, malformed, state, sizes = uploaded.rows, uploaded.malformed, state | uploaded.state, uploaded.sizes
    else:
        sent, weights, malformed = decode_arrivals(federation, reply_layout, inputs.round, block.clients, sent, weights)
    return SentUpdates(
        clients=block.clients,
        rows=sent,
        weights=weights,
        malformed=malformed,
        failed=failed,
        client_state=state,
        metrics=update.metrics,
        noisy_steps=noisy_steps,
        sizes=sizes,
        extras=update.extras,
    )


def admit_block(components: Components, inputs: ExchangeInputs, sent: SentUpdates) -> TrainedBlock:
    """Run the server's side, which needs no samples: admit the updates, and reduce the admitted ones."""
    broadcast, reduction = inputs.broadcast, inputs.reduction
    is_byzantine = partial(components.byzantine_among, round=inputs.round)
    rows = reduction.rows_of(sent.rows, sent.weights, components.slice_width)
    limits = components.limits(broadcast.changes)
    admission = admission_of(rows, sent.weights, broadcast.reference, broadcast.reply_layout, limits)
    admission = reduction.enforce(admission, sent.clients, sent.weights, is_byzantine).without(sent.malformed)
    report = _report_of(sent, admission)
    if admission.reasons:
        rows = reduction.rows_of(admission.select(sent.rows), report.weights, rows.slice)
    if isinstance(reduction, Sum):
        honest = reduction.add_honest(rows, report.clients, report.weights, is_byzantine)
        return TrainedBlock(report, total=reduction.add(rows, report.weights), honest=honest)
    stripes = columns_of(rows.size, inputs.stripe or max(1, rows.size))
    return TrainedBlock(report, chunks=tuple(RemoteRef(rows.data[:, stripe]) for stripe in stripes))


def _report_of(sent: SentUpdates, admission: Admission) -> BlockReport:
    return BlockReport(
        clients=admission.select(sent.clients),
        weights=admission.select(sent.weights),
        rejected=admission.of(sent.clients),
        failed=sent.failed,
        client_state={name: admission.select(value) for name, value in sent.client_state.items()},
        metrics={name: admission.select(value) for name, value in sent.metrics.items()},
        noisy_steps=sent.noisy_steps,
        sizes=sent.sizes,
        extras=sent.extras,
    )


def train_root(federation: Federation, inputs: ExchangeInputs, block_clients: BlockClients) -> RootUpdate:
    """Compute the server's own update on its root samples. It is never attacked."""
    broadcast = inputs.broadcast
    block = federation.block(block_clients.clients, broadcast.start, block_clients.client_state, inputs.round)
    update = federation.method.client_update(broadcast, block)
    check_update(update, broadcast.reply_layout, 1)
    return RootUpdate(block_clients.clients, as_sent(update.rows, broadcast.reply_layout.dtype)[0], update.client_state)


def sent_by(
    components: Components,
    inputs: ExchangeInputs,
    layout: Layout,
    block: Block,
    update: Update,
    reference: Tensor,
    start: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the rows and weights as the clients send them.

    Row-wise attacks are applied here. Omniscient attacks are applied to the whole round, and inbox attacks at the
    merge. `layout` is that of the rows. start[n, d] holds the models before training, if the rows are models.
    """
    attack = components.attack
    byzantine = components.byzantine_among(block.clients, inputs.round)
    equal = components.experiment.aggregation.weights == "equal"
    weights = torch.ones_like(update.weights) if equal else update.weights
    if attack.omniscient or components.attacks_inboxes(inputs.broadcast.phase) or not byzantine.any():
        return update.rows, weights
    context = components.context(reference, layout, block.clients, inputs.round)
    attack_context = attack_context_of(components, context, weights, start=start)
    rows, weights, memory = apply_attack(components, LocalRows(update.rows, components.slice_width), attack_context)
    if memory and not components.attacks_inboxes("train"):  # each inbox has a memory
        raise FedgenError(
            f"{type(attack).__name__}.corrupt returns a memory, which only an omniscient attack keeps between rounds, "
            "because others run once per block; set omniscient = True in the class, or return attack_context.memory"
        )
    return as_sent(rows.collect(), layout.dtype), weights


def decode_arrivals(
    components: Components, reply_layout: Layout, round: int, clients: Tensor, rows: Tensor, weights: Tensor
) -> tuple[Tensor, Tensor, dict[int, str]]:
    """Return the decoded rows and weights, and {position: why the message could not be decoded}.

    Rows are encoded as messages only if Byzantine clients forge message bytes.
    """
    forge = components.attack.forger()
    byzantine = components.byzantine_among(clients, round)
    if forge is None or not byzantine.any():
        return rows, weights, {}
    rows = rows.clone()
    weights = weights.clone()
    reasons = {}
    for position, client in enumerate(clients.tolist()):
        message = encode(rows[position], float(weights[position]), reply_layout, round, client)
        if byzantine[position]:
            message = forge(message)
        try:
            rows[position], weights[position] = decode(message, reply_layout, round, client)
        except Malformed as error:
            reasons[position] = str(error)
    return rows, weights, reasons


def train_survivors(
    federation: Federation, broadcast: Broadcast, block: Block
) -> tuple[Update, Block, dict[int, str], int]:
    """Train a block, and return (update, block, {failed client: reason}, DP-SGD steps) for the clients that succeed.

    If the block raises an exception, its clients train one by one, and those that raise again are left out. Errors of
    the experiment or the machine are not attributed to a client: they end or repeat the block.
    """
    before = federation.noisy_steps
    try:
        with gpu_errors():
            if not poison_mixes_clients(federation, block, _part):
                return _update(federation, broadcast, block), block, {}, federation.noisy_steps - before
    except FedgenError:
        raise
    except Exception as error:
        raise_if_bug()
        raise_if_debugging(error)
    update, block, failed = _one_by_one(federation, broadcast, block)
    return update, block, failed, federation.noisy_steps - before


def _one_by_one(federation: Federation, broadcast: Broadcast, block: Block) -> tuple[Update, Block, dict[int, str]]:
    updates = []
    alive = []
    failed = {}
    for position, client in enumerate(block.clients.tolist()):
        alone = _part(block, torch.tensor([position]))
        try:
            with gpu_errors():
                updates.append(_update(federation, broadcast, alone))
            alive.append(position)
        except FedgenError:
            raise
        except Exception as error:
            raise_if_bug()
            check_machine(error)
            failed[client] = format_exception(error)
    reply_layout = broadcast.reply_layout
    none = torch.empty(0, reply_layout.size, dtype=reply_layout.dtype, device=block.start.device)
    nothing = Update(none, torch.empty(0, dtype=torch.float64))
    return _join_updates(updates) if updates else nothing, _part(block, torch.tensor(alive, dtype=torch.int64)), failed


def _update(federation: Federation, broadcast: Broadcast, block: Block) -> Update:
    with federation.readers.training():
        update = _client_update(federation, broadcast, block)
    weights = on_host(update.weights)
    mechanism_context = federation.mechanism_context(
        block.clients, weights, broadcast.reply_layout, block.round, broadcast.everyone, broadcast.reduce
    )
    update = replace(update, rows=apply_to_sent(federation.privacy_mechanism, update.rows, mechanism_context))
    if block.start.device == HOST:
        return update
    with federation.readers.training():  # which a GPU completes only now
        metrics = {name: on_host(value) for name, value in update.metrics.items()}
    return replace(update, weights=weights, metrics=metrics)


def _client_update(federation: Federation, broadcast: Broadcast, block: Block) -> Update:
    """Call the method. If Byzantine clients have one of their own, they and the honest ones train separately."""

    def train(method: Method, part: Block) -> Update:
        poisoned = federation.poisoned(part)
        with federation.guard_frozen():
            update = check_return_type(method.client_update(broadcast, poisoned), Update, method, "client_update")
        check_update(update, broadcast.reply_layout, len(part.clients))
        return update

    byzantine = federation.byzantine_among(block.clients, block.round)
    if federation.attackers_method is federation.method or not byzantine.any():
        return train(federation.method, block)
    if byzantine.all():
        return train(federation.attackers_method, block)
    honest, attackers = (~byzantine).nonzero().flatten(), byzantine.nonzero().flatten()
    parts = [
        train(federation.method, _part(block, honest)),
        train(federation.attackers_method, _part(block, attackers)),
    ]
    order = torch.cat([honest, attackers]).argsort()
    return with_leaves(_join_updates(parts), Tensor, lambda values: values[order])


def _part(block: Block, positions: Tensor) -> Block:
    return replace(
        block,
        clients=block.clients[positions],
        start=block.start[positions],
        samples=replace(block.samples, index=block.samples.index[positions]),
        counts=block.counts[positions],
        client_state={name: value[positions] for name, value in block.client_state.items()},
    )


def _join_updates(updates: Sequence[Update]) -> Update:
    counts = [len(update.rows) for update in updates]
    return Update(
        torch.cat([update.rows for update in updates]),
        torch.cat([update.weights for update in updates]),
        _join_named([update.client_state for update in updates], counts, 0),
        _join_named([update.metrics for update in updates], counts, NOT_REPORTED),
        {client: data for update in updates for client, data in update.extras.items()},
    )


def _join_named(parts: Sequence[Tensors], counts: Sequence[int], missing: float) -> Tensors:
    """Concatenate the {name: [count, ...]} of groups of clients, which need not have the same names."""
    examples = {name: value for part in parts for name, value in part.items()}
    return {
        name: torch.cat(
            [
                part[name] if name in part else like.new_full((count, *like.shape[1:]), missing)
                for part, count in zip(parts, counts, strict=True)
            ]
        )
        for name, like in examples.items()
    }
