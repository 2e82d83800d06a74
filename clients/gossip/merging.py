"""Merges the inboxes of a block of gossip peers, in synchronous and asynchronous gossip.

A peer's *inbox* is the messages that it has received. Its new model is own + share * aggregate: the rule aggregates the
differences of the received models from its own, and the *share* is the total mixing weight of its neighbours.

A block has k receivers, and m messages of d values. `admitted` is the sparse matrix [k, m], in CSR form, of the weights
of the messages that have passed admission. The task is a pure function of two records (`merge_records.py`), so any
worker can compute any block: `MergeInputs` has the models and messages, and `BlockInboxes` says who has received which.
`merge_block` combines these into one record `Receivers`, whose `mail` an attack on single inboxes may change. From then
on, models and messages are read only from that, and `MergeInputs` supplies just the round, the layout and the mixing.

With compression (CHOCO-SGD), a peer's *private* model differs from its *public* one, the copy that its neighbours hold.
The peer then merges into the public model, and moves the private one by a part of that change:

    new private = private + consensus_step * (merged - public)

A server optimiser steps from the model with which the peer began its round, along the change by both its training and
its merge. On a complete graph of equal peers, that is the aggregate of a server.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import Decision, decide, measure_honest_distances
from fedgen.aggregation.filtering import exclusion_scores
from fedgen.aggregation.inbox_batches import weigh_ahead, weighing_rule
from fedgen.aggregation.reported_numbers import group_means
from fedgen.aggregation.running_statistics import merge_batched
from fedgen.basics.used_settings import CENTRAL_NOISE_KEYS, RULE_KEYS, mark_used
from fedgen.clients.compressing import public_or
from fedgen.clients.gossip.inbox_attacks import attack_inboxes
from fedgen.clients.gossip.inboxes import admit_messages, compute_admitted_shares, compute_shares, gather_inbox
from fedgen.clients.gossip.merge_diagnostics import measure_trust, stack_diagnostics, stack_scores
from fedgen.clients.gossip.merge_records import BlockInboxes, Memories, MergeInputs, MergeReport, Receivers
from fedgen.clients.gossip.training import Mail, observe
from fedgen.contracts import Aggregation, Diagnostics, Inbox, Inboxes
from fedgen.custom.origin import has_custom_hook
from fedgen.federation.components import Components
from fedgen.machine.device import to_device_of
from fedgen.network.topology.graph import Matrix, normalise_rows, with_data
from fedgen.parameters import Tensors, canonical
from fedgen.settings.presets import only_adds_update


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


def choose_start_models(components: Components, start_models: Tensor) -> Tensor | None:
    """Return `MergeInputs.start`, given the models [N, d] before the round's training.

    The default optimiser gives the same step from the trained model. An asynchronous peer has no round, as it trains
    any number of times between two merges.
    """
    is_synchronous = components.experiment.gossip.clock == "rounds"
    optimizer = components.experiment.federation.server_optimizer.model_dump()
    return start_models if is_synchronous and not only_adds_update(optimizer) else None


def merge_peers(components: Components, inputs: MergeInputs, delivery: BlockInboxes) -> MergeReport:
    """Merge the receivers of a delivery, given inputs that hold the rows of all N peers."""
    return merge_block(components, inputs.select(delivery.receivers), delivery)


def merge_block(components: Components, inputs: MergeInputs, delivery: BlockInboxes) -> MergeReport:
    """Merge each receiver's inbox, then run the method's `server_update`. The inputs hold only the receivers' rows."""
    private_models = canonical(inputs.own)
    base_models = _choose_base_models(components, inputs, delivery.receivers, private_models)
    peers = Receivers(
        clients=delivery.receivers,
        base_models=base_models,
        observations=observe(components, base_models) if inputs.own_observations is None else inputs.own_observations,
        mail=Mail(inputs.messages, delivery.received),
        batched_memory=delivery.batched_memory,
        memories=delivery.memories,
    )

    # 1. Attack, admission and the rule.
    if components.attacks_inboxes("train"):
        peers = attack_inboxes(components, inputs, peers)
    admitted, rejected = admit_messages(components, inputs.layout, peers)
    if components.merges_batched:
        merged = _merge_all_at_once(components, inputs, peers, admitted)
    else:
        merged = _merge_one_by_one(components, inputs, peers, admitted)
    diagnostics = merged.diagnostics | _measure_honest_distance(components, inputs, peers, admitted, merged)

    # 2. The method applies the change of the model, as a server applies an aggregate.
    trained_models = private_models[:, : components.method.layout.size]
    start_models = trained_models if inputs.start is None else canonical(inputs.start)
    local_updates = None if inputs.start is None else trained_models - start_models
    changes = _present_changes_as_aggregate(components, inputs, peers, merged.models, local_updates)
    state = {**inputs.other_state, "model": start_models}
    return MergeReport(
        receivers=delivery.receivers,
        state=_update_peers(components, state, changes, inputs.round),
        rejected=rejected,
        alone=merged.alone,
        batched_memory=merged.batched_memory,
        memories=Memories(rule=merged.rule_memories, attack=peers.memories.attack),
        diagnostics=diagnostics,
        lowered=merged.lowered,
    )


def _choose_base_models(
    components: Components, inputs: MergeInputs, receivers: Tensor, private_models: Tensor
) -> Tensor:
    """Return the models [k, d] into which the receivers merge: the public ones if there are any, else the private ones.

    A Byzantine peer uses its private model too, as its public one is what it has made up.
    """
    if inputs.public is None:
        return private_models
    public_models = inputs.public.to(private_models)
    is_honest = ~components.byzantine_among(receivers, inputs.round).to(private_models.device)
    honest_public_models = public_models * is_honest[:, None]
    # A row of zeros means that there is no public model, as before a peer's first message. `public_or` replaces it.
    return canonical(public_or(honest_public_models, private_models))


def _present_changes_as_aggregate(
    components: Components, inputs: MergeInputs, peers: Receivers, merged_models: Tensor, local_updates: Tensor | None
) -> Inbox:
    """Build the argument that `Method.server_update` expects, for all k receivers at once.

    That is an `Inbox` object, whose aggregate [k, d] is here the change of each receiver's model by its merge, plus any
    `local_updates` [k, d]. To save memory, the changes overwrite `merged_models`.
    """
    receivers = peers.clients
    equal_weights = torch.ones(len(receivers), dtype=torch.float64)
    mechanism_context = components.mechanism_context(receivers, equal_weights, inputs.layout, inputs.round)

    def compute_changes() -> Aggregation:
        mark_used(
            *RULE_KEYS, *CENTRAL_NOISE_KEYS
        )  # records that the settings of the rule and of noise have taken effect
        changes = merged_models.sub_(peers.base_models)[:, : components.method.layout.size]
        if inputs.public is not None:
            changes = changes * float(components.experiment.gossip.consensus_step)
        changes = components.privacy_mechanism.combined(changes, mechanism_context)
        return Aggregation(changes if local_updates is None else changes + local_updates)

    return Inbox(clients=receivers, weights=equal_weights, updates=None, combine=compute_changes)


def _merge_all_at_once(components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix) -> MergedModels:
    """Merge with a rule that has a batched form, such as the mean."""
    weights, total_weights = normalise_rows(admitted)
    inboxes = Inboxes(
        own=peers.base_models,
        sent=peers.mail.messages.models,
        weights=weights,
        share=compute_shares(components, inputs, total_weights),
        layout=inputs.layout,
        seen=peers.mail.messages.observations,
        own_seen=peers.observations,
        memory=peers.batched_memory,
    )
    with components.seeded("rule", inputs.round, peers):
        result = merge_batched(components.rule, inboxes)
    alone = peers.clients.numpy()[np.diff(admitted.indptr) == 0].tolist()
    return MergedModels(result.models, result.diagnostics, batched_memory=result.memory, alone=alone)


def _merge_one_by_one(components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix) -> MergedModels:
    """Merge with any rule. A receiver with too few messages keeps its model."""
    models = peers.base_models.clone()
    alone: list[int] = []
    lowered: dict[int, int] = {}
    memories: dict[int, Tensors] = {}
    diagnostics = [Diagnostics() for _ in range(len(models))]
    scores: list[dict[str, float]] = [{} for _ in range(len(models))]
    has_attackers = components.experiment.byzantine.has_attack

    for index, decision in enumerate(_prepare_aggregations(components, inputs, peers, admitted)):
        receiver = int(peers.clients[index])
        if not decision.quorum.met:
            alone.append(receiver)
            continue
        if decision.quorum.lowered:
            lowered[receiver] = decision.quorum.f

        result = decision.aggregation  # runs the rule
        models[index].add_(result.aggregate, alpha=decision.context.share)
        if result.memory:
            memories[receiver] = result.memory

        # The simulation knows who attacks, so it can score the rule's decision for the log.
        is_byzantine = components.byzantine_among(decision.context.clients, inputs.round)
        scores[index] = measure_trust(is_byzantine, result.trust) | group_means(result.diagnostics.by_row, is_byzantine)
        if has_attackers or not components.rule.linear:
            scores[index] |= exclusion_scores(result, is_byzantine, has_attackers)
        diagnostics[index] = result.diagnostics

    stacked = stack_diagnostics(diagnostics) | stack_scores(scores)
    return MergedModels(models, stacked, rule_memories=memories, alone=alone, lowered=lowered)


def _prepare_aggregations(
    components: Components, inputs: MergeInputs, peers: Receivers, admitted: Matrix
) -> Iterable[Decision]:
    """Check each inbox's quorum, and prepare its aggregation.

    A rule that needs only inner products, such as Krum, computes the coefficients for all inboxes together, which is
    faster. The rows of the inboxes are then built lazily, so that they need not all be in memory.
    """
    messages = peers.mail.messages
    # Unlike `compute_shares`, this ignores the weights that peers report if the rule is robust.
    shares = compute_admitted_shares(components, inputs, peers.mail, admitted)
    received_counts = np.diff(peers.mail.received.indptr)
    admitted_counts = np.diff(admitted.indptr)
    rejected_counts = received_counts - admitted_counts
    message_indices = to_device_of(admitted.indices.astype(np.int64), peers.base_models)
    gram_rule = weighing_rule(components.rule, inputs.layout)

    def prepare(index: int, receiver: int) -> Decision:
        edges = slice(admitted.indptr[index], admitted.indptr[index + 1])  # the entries of this receiver's row
        context = components.context(
            reference=peers.base_models[index],
            layout=inputs.layout,
            clients=torch.from_numpy(messages.senders[admitted.indices[edges]]),
            round=inputs.round,
            memory=peers.memories.rule.get(receiver, {}),
            share=float(shares[index]),
        )
        is_lazy = gram_rule is not None
        rows = gather_inbox(components, messages.models, message_indices[edges], context.reference, is_lazy)
        weights = torch.from_numpy(admitted.data[edges])
        return decide(components.rule, rows, weights, context, rejected=int(rejected_counts[index]))

    decisions = (prepare(index, receiver) for index, receiver in enumerate(peers.clients.tolist()))
    if gram_rule is None:
        return decisions
    return weigh_ahead(gram_rule, list(decisions))


def _update_peers(components: Components, state: Tensors, inbox: Inbox, round: int) -> Tensors:
    """Run `server_update` on the states {name: [k, ...]}. Custom code gets one peer at a time."""
    method = components.method
    is_custom = (
        has_custom_hook(method, "server_update") or "federation.server_optimizer" in components.custom_components
    )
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
    # A rule with `sends_change` also adds the neighbours' updates, so its aggregate is not meant to be their mean.
    if not components.experiment.byzantine.clients or components.rule.sends_change:
        return Diagnostics()
    messages = peers.mail.messages
    is_honest = ~components.byzantine_among(torch.from_numpy(messages.senders.copy()), inputs.round).numpy()
    honest_weights = with_data(admitted, admitted.data * is_honest[admitted.indices])
    shares = compute_admitted_shares(components, inputs, peers.mail, admitted)
    shares = np.where(np.isin(peers.clients, merged.alone), 0, shares)  # these have merged nothing
    distances = measure_honest_distances(
        peers.base_models, messages.models, merged.models, honest_weights, shares, inputs.layout
    )
    return Diagnostics(scalars=distances)
