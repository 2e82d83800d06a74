"""Merges the inboxes of a block of gossip peers, in synchronous and asynchronous gossip.

A peer's *inbox* is the messages that it has received. Its new model is own + share * aggregate: the rule aggregates the
differences of the received models from its own, and the *share* is the total mixing weight of its neighbours.

A block has k receivers, and m messages of d values. `admitted` is the sparse matrix [k, m], in CSR form, of the weights
of the messages that have passed admission. The task is a pure function of the records in `merge_records.py`, so any
worker can compute any block.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision, apart_in_inboxes, decide
from fedgen.aggregation.batches import weigh_ahead, weighing_rule
from fedgen.aggregation.filtering import exclusion_scores
from fedgen.aggregation.running_statistics import mixed_inboxes
from fedgen.basics.used_settings import CENTRAL_NOISE, RULE, mark_used
from fedgen.clients.compressing import public_or
from fedgen.clients.inbox_attacks import attack_inboxes
from fedgen.clients.inboxes import admit_messages, compute_admitted_shares, compute_shares, gather_inbox
from fedgen.clients.merge_diagnostics import measure_trust, stack_diagnostics, stack_scores
from fedgen.clients.merge_records import Delivery, Memories, MergeInputs, MergeReport, Receivers
from fedgen.clients.peers import Mail, observe
from fedgen.contracts import Aggregation, Diagnostics, Inbox, Inboxes
from fedgen.custom.origin import has_custom_hook
from fedgen.federation.components import Components
from fedgen.machine.device import to_device_of
from fedgen.parameters import Tensors, canonical
from fedgen.topology.graph import Matrix, normalise_rows, with_data


@dataclass(frozen=True)
class MergedModels:
    """The result of the rule for a block of receivers.

    Attributes:
        models: [k, d], the merged models.
        diagnostics: What the rule reports of each inbox.
        batched_memory: The next memory of a rule that merges all inboxes at once.
        rule_memories: Receiver -> the next memory of a rule that merges them one by one.
        alone: The receivers with fewer messages than the rule needs.
        lowered: Receiver -> the number f of attackers that its rule tolerates, if rejections have made it smaller.
    """

    models: Tensor
    diagnostics: Diagnostics
    batched_memory: Tensors = field(default_factory=dict)
    rule_memories: dict[int, Tensors] = field(default_factory=dict)
    alone: list[int] = field(default_factory=list)
    lowered: dict[int, int] = field(default_factory=dict)


def merge_peers(components: Components, inputs: MergeInputs, delivery: Delivery) -> MergeReport:
    """Merge each receiver's inbox into its own model, then run the method's `server_update` on its state."""
    return merge_block(components, inputs.select(delivery.receivers), delivery)


def merge_block(components: Components, inputs: MergeInputs, delivery: Delivery) -> MergeReport:
    """Merge like `merge_peers`, from inputs that hold only the rows of the receivers."""
    receivers = delivery.receivers
    private_models = canonical(inputs.own)
    own_models = private_models
    if inputs.public is not None:
        # With compression (CHOCO-SGD), a peer merges its public model, which is the copy that its neighbours hold.
        # A Byzantine peer, and one that has sent nothing yet, uses its private model instead.
        is_honest = ~components.byzantine_among(receivers, inputs.round).to(private_models.device)
        # `public_or` takes a row of zeros to mean that there is no public model.
        own_models = canonical(public_or(inputs.public.to(private_models) * is_honest[:, None], private_models))
    peers = Receivers(
        clients=receivers,
        own=own_models,
        seen=observe(components, own_models) if inputs.own_seen is None else inputs.own_seen,
        mail=Mail(inputs.messages, delivery.received),
        batched_memory=delivery.batched_memory,
        memories=delivery.memories,
    )

    # 1. Attack, admission and the rule.
    if components.attacks_inboxes("train"):
        peers = attack_inboxes(components, inputs, peers)
    admitted, refused = admit_messages(components, inputs.layout, peers)
    if components.merges_batched:
        merged = _merge_all_at_once(components, inputs, peers, admitted)
    else:
        merged = _merge_one_by_one(components, inputs, peers, admitted)
    diagnostics = merged.diagnostics | _measure_honest_distance(components, inputs, peers, admitted, merged)

    # 2. The method applies the change of the model, as a server applies an aggregate.
    model_size = components.method.layout.size
    equal_weights = torch.ones(len(receivers), dtype=torch.float64)
    mechanism_context = components.mechanism_context(receivers, equal_weights, inputs.layout, inputs.round)

    def combine() -> Aggregation:
        mark_used(*RULE, *CENTRAL_NOISE)
        change = merged.models.sub_(own_models)[:, :model_size]
        if inputs.public is not None:  # CHOCO-SGD takes only a part of the step
            change = change * components.experiment.gossip.consensus_step
        return Aggregation(components.privacy_mechanism.combined(change, mechanism_context))

    inbox = Inbox(clients=receivers, weights=equal_weights, updates=None, combine=combine)
    state = {**inputs.other_state, "model": private_models[:, :model_size]}
    return MergeReport(
        receivers=receivers,
        state=_update_peers(components, state, inbox, inputs.round),
        refused=refused,
        alone=merged.alone,
        batched_memory=merged.batched_memory,
        memories=Memories(rule=merged.rule_memories, attack=peers.memories.attack),
        diagnostics=diagnostics,
        lowered=merged.lowered,
    )


def _merge_all_at_once(components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix) -> MergedModels:
    """Merge with a rule that has a batched form, such as the mean."""
    weights, total_weights = normalise_rows(admitted)
    inboxes = Inboxes(
        own=peers.own,
        sent=peers.mail.messages.models,
        weights=weights,
        share=compute_shares(components, inputs, total_weights),
        layout=inputs.layout,
        seen=peers.mail.messages.seen,
        own_seen=peers.seen,
        memory=peers.batched_memory,
    )
    with components.seeded("rule", inputs.round, peers):
        result = mixed_inboxes(components.rule, inboxes)
    return MergedModels(result.models, result.diagnostics, batched_memory=result.memory)


def _merge_one_by_one(components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix) -> MergedModels:
    """Merge with any rule. A receiver with too few messages keeps its model."""
    models = peers.own.clone()
    alone: list[int] = []
    lowered: dict[int, int] = {}
    memories: dict[int, Tensors] = {}
    diagnostics = [Diagnostics() for _ in range(len(models))]
    scores: list[dict[str, float]] = [{} for _ in range(len(models))]
    has_attackers = bool(components.experiment.byzantine.clients)
    for index, decision in enumerate(_prepare_aggregations(components, inputs, peers, admitted)):
        receiver = int(peers.clients[index])
        if not decision.quorum.met:
            alone.append(receiver)
            continue
        if decision.quorum.lowered:
            lowered[receiver] = decision.quorum.f
        result = decision.aggregation
        models[index].add_(result.aggregate, alpha=decision.context.share)
        if result.memory:
            memories[receiver] = result.memory
        is_byzantine = components.byzantine_among(decision.context.clients, inputs.round)
        scores[index] = measure_trust(is_byzantine, result.trust)
        if has_attackers or not components.rule.linear:
            scores[index] |= exclusion_scores(result, is_byzantine, has_attackers)
        diagnostics[index] = result.diagnostics
    stacked = stack_diagnostics(diagnostics) | stack_scores(scores)
    return MergedModels(models, stacked, rule_memories=memories, alone=alone, lowered=lowered)


def _prepare_aggregations(
    components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix
) -> Iterable[Decision]:
    """Check each inbox's quorum, and prepare its aggregation. A rule that can weigh all inboxes at once does so now."""
    messages = peers.mail.messages
    shares = compute_admitted_shares(components, inputs, peers.mail, admitted)
    rejected_counts = np.diff(peers.mail.received.indptr) - np.diff(admitted.indptr)
    message_indices = to_device_of(admitted.indices.astype(np.int64), peers.own)
    batched_rule = weighing_rule(components.rule, inputs.layout)

    def prepare(index: int, receiver: int) -> Decision:
        edges = slice(admitted.indptr[index], admitted.indptr[index + 1])
        context = components.context(
            reference=peers.own[index],
            layout=inputs.layout,
            clients=torch.from_numpy(messages.senders[admitted.indices[edges]]),
            round=inputs.round,
            memory=peers.memories.rule.get(receiver, {}),
            share=float(shares[index]),
        )
        is_lazy = batched_rule is not None
        rows = gather_inbox(components, messages.models, message_indices[edges], context.reference, is_lazy)
        weights = torch.from_numpy(admitted.data[edges])
        return decide(components.rule, rows, weights, context, rejected=int(rejected_counts[index]))

    decisions = (prepare(index, receiver) for index, receiver in enumerate(peers.clients.tolist()))
    if batched_rule is None:
        return decisions
    return weigh_ahead(batched_rule, list(decisions))


def _update_peers(components: Components, state: Tensors, inbox: Inbox, round: int) -> Tensors:
    """Run `server_update` on the states {name: [k, ...]}. Custom code gets one peer at a time."""
    method = components.method
    is_custom = has_custom_hook(method, "server_update") or "federation.server_optimizer" in components.custom
    if not is_custom:
        return method.server_update(state, inbox, round)

    def update_peer(row: slice) -> Tensors:
        peer_inbox = Inbox(
            clients=inbox.clients[row],
            weights=inbox.weights[row],
            updates=None,
            combine=lambda: Aggregation(canonical(inbox.aggregate[row])),
        )
        peer_state = {name: canonical(value[row]) for name, value in state.items()}
        return method.server_update(peer_state, peer_inbox, round)

    new_states = [update_peer(slice(index, index + 1)) for index in range(len(inbox.clients))]
    return {name: torch.cat([each[name] for each in new_states]) for name in new_states[0]}


def _measure_honest_distance(
    components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix, merged: MergedModels
) -> Diagnostics:
    """Measure each receiver's aggregate against the mean of its honest messages, if there are Byzantine peers."""
    if not components.experiment.byzantine.clients or components.rule.sends_change:
        return Diagnostics()
    messages = peers.mail.messages
    is_honest = ~components.byzantine_among(torch.from_numpy(messages.senders), inputs.round).numpy()
    honest_weights = with_data(admitted, admitted.data * is_honest[admitted.indices])
    shares = compute_admitted_shares(components, inputs, peers.mail, admitted)
    shares = np.where(np.isin(peers.clients, merged.alone), 0, shares)  # these have merged nothing
    distances = apart_in_inboxes(peers.own, messages.models, merged.models, honest_weights, shares, inputs.layout)
    return Diagnostics(scalars=distances)
