"""Attacks with `byzantine.per_neighbour`, in which Byzantine gossip peers craft another message for each receiver.

The attack sees an inbox as the rule will: its rows are differences from the receiver's model.
"""

from collections.abc import Iterable
from dataclasses import replace

import numpy as np
import torch

from fedgen.aggregation.admission import as_sent
from fedgen.aggregation.inbox_batches import batched_rule
from fedgen.attacks.search import SearchingAttack, run_searches
from fedgen.clients.attacking import build_attack_context, check_attack_result
from fedgen.clients.compressing import PUBLIC_COPY, for_one_receiver
from fedgen.clients.gossip.inboxes import compute_shares, gather_inbox
from fedgen.clients.gossip.merge_records import MergeInputs, Receivers
from fedgen.clients.gossip.training import observe
from fedgen.contracts import AttackContext
from fedgen.custom.origin import has_custom_hook
from fedgen.federation.components import Components
from fedgen.machine.device import to_device_of
from fedgen.network.topology.graph import normalise_rows
from fedgen.parameters import Array
from fedgen.rows import LocalRows


def attack_inboxes(components: Components, inputs: MergeInputs, peers: Receivers) -> Receivers:
    """Return the receivers with the Byzantine messages replaced, and with the attack's new memory of each inbox."""
    peers = replace(peers, mail=peers.mail.received_only())
    mail = peers.mail
    messages = mail.messages
    attack_contexts = _build_attack_contexts(components, inputs, peers)
    results = _run_attack(components, peers, attack_contexts)

    # An edge is an entry of `mail.received`. The lists begin with empty parts, as no inbox may be attacked.
    attacked_edges: list[Array] = [np.empty(0, np.int64)]
    crafted_models = [messages.models[:0]]
    crafted_weights = [messages.weights[:0]]
    memories = peers.memories.select(peers.clients.tolist()).attack
    for (index, attack_context), result in zip(attack_contexts.items(), results, strict=True):
        rows, new_weights, memory = check_attack_result(components, result, attack_context)
        receiver = int(peers.clients[index])
        edges = mail.inbox(index)
        message_indices = mail.received.indices[edges].astype(np.int64)
        is_byzantine = attack_context.byzantine.numpy()

        models = as_sent(rows.collect()[attack_context.byzantine] + peers.base_models[index], messages.models.dtype)
        channel = components.channel(inputs.layout)
        if channel:  # the memory also holds this receiver's copies of the attackers' public models
            copies = {name: value for name, value in memories.get(receiver, {}).items() if name.startswith(PUBLIC_COPY)}
            attackers = attack_context.context.clients[attack_context.byzantine]
            public = messages.models[torch.from_numpy(message_indices[is_byzantine])]
            models, new_copies = for_one_receiver(channel, attackers, public, models, copies, inputs.round)
            memory = memory | copies | new_copies

        # The attack's weights are mixing weight * reported weight, and a message holds only the latter.
        is_reweighted = (new_weights != attack_context.weights).numpy()
        claimed_weights = new_weights.numpy() / mail.received.data[edges]
        weights = np.where(is_reweighted, claimed_weights, messages.weights[message_indices])

        attacked_edges.append(edges.start + np.flatnonzero(is_byzantine))
        crafted_models.append(models)
        crafted_weights.append(weights[is_byzantine])
        memories[receiver] = memory

    all_models = torch.cat(crafted_models)
    observations = observe(components, all_models)
    mail = mail.with_replaced_messages(
        np.concatenate(attacked_edges), all_models, np.concatenate(crafted_weights), observations
    )
    memories = {receiver: memory for receiver, memory in memories.items() if memory}
    return replace(peers, mail=mail, memories=replace(peers.memories, attack=memories))


def _build_attack_contexts(components: Components, inputs: MergeInputs, peers: Receivers) -> dict[int, AttackContext]:
    """Return what the attackers know of each inbox that they reach, by the index of its receiver in the block."""
    mail = peers.mail
    messages = mail.messages
    is_byzantine = components.byzantine_among(torch.from_numpy(messages.senders.copy()), inputs.round).numpy()
    _, total_weights = normalise_rows(mail.received)
    shares = compute_shares(components, inputs, total_weights)

    attack_contexts = {}
    for index, receiver in enumerate(peers.clients.tolist()):
        edges = mail.inbox(index)
        message_indices = mail.received.indices[edges]
        if not is_byzantine[message_indices].any():
            continue

        # The attackers know the context in which the receiver's rule will run, including the rule's memory.
        batched_memory = {name: value[index] for name, value in peers.batched_memory.items()}
        context = components.context(
            reference=peers.base_models[index],
            layout=inputs.layout,
            clients=torch.from_numpy(messages.senders[message_indices]),
            round=inputs.round,
            memory=batched_memory or peers.memories.rule.get(receiver, {}),
            share=float(shares[index]),
        )

        # The weight of a message is its mixing weight times the weight that its sender reports.
        weights = torch.from_numpy(mail.received.data[edges] * messages.weights[message_indices])
        # The stored copies of public models belong to the compression, so the attack does not see them.
        stored = peers.memories.attack.get(receiver, {})
        memory = {name: value for name, value in stored.items() if not name.startswith(PUBLIC_COPY)}
        attack_contexts[index] = build_attack_context(
            components, context, weights, memory=memory, receiver=receiver, gradients=inputs.attacker_gradients
        )
    return attack_contexts


def _run_attack(components: Components, peers: Receivers, contexts: dict[int, AttackContext]) -> Iterable[object]:
    """Return the results of `corrupt` for these inboxes. Searches against a batched rule advance together."""
    attack = components.attack
    mail = peers.mail
    message_indices = to_device_of(mail.received.indices.astype(np.int64), peers.base_models)

    def gather(index: int, lazy: bool) -> LocalRows:
        inbox = message_indices[mail.inbox(index)]
        return gather_inbox(components, mail.messages.models, inbox, peers.base_models[index], lazy)

    if isinstance(attack, SearchingAttack) and not has_custom_hook(attack, "corrupt") and batched_rule(components.rule):
        searches = [attack.search(gather(index, lazy=True), context) for index, context in contexts.items()]
        return run_searches(searches, list(contexts.values()), attack.full_search)
    return (attack.corrupt(gather(index, lazy=False), context) for index, context in contexts.items())
