"""The merge of the inboxes of a block of gossip peers, for synchronous and asynchronous gossip.

The task is pure: result = f(agreement, merge, delivery). Any worker can compute any block.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import WEIGHT_LIMIT, Decision, admission_of, apart_in_inboxes, as_sent, decide
from fedgen.aggregation.batches import batched_rule, weigh_ahead, weighing_rule
from fedgen.aggregation.filtering import exclusion_scores
from fedgen.aggregation.running_statistics import mixed_inboxes
from fedgen.attacks.search import SearchingAttack, run_searches
from fedgen.basics.used_settings import CENTRAL_NOISE, RULE, mark_used, used_settings
from fedgen.clients.cohort import attack_context_of, check_attack_result
from fedgen.clients.compressing import PUBLIC, for_one_receiver, public_or
from fedgen.clients.peers import LENGTH, SOUND, Mail, Messages, observe
from fedgen.clients.sharded import select_rows
from fedgen.contracts import Aggregation, AttackContext, Columns, Diagnostics, Inbox, Inboxes
from fedgen.custom.origin import has_custom_hook
from fedgen.federation.components import Components
from fedgen.machine.device import beside, on_host
from fedgen.machine.libraries import sparse
from fedgen.parameters import Array, Layout, Tensors, canonical
from fedgen.rows import LocalRows
from fedgen.topology.graph import Matrix, Mixing, by_row, mixing_of, normalise_rows, with_data

Refused = dict[int, tuple[str, int]]
"""Sender -> (reason of the rejection, number of receivers that rejected it)."""


@dataclass(frozen=True)
class Merge:
    """The inputs of a merge that all its blocks share.

    Attributes:
        own: [N, d], the models of all peers in the layout of messages. For a rule with `sends_change`, each is followed
            by its last local update.
        others: {name: [N, ...]}, the rest of the peers' state.
        own_seen: {name: [N, ...]}, the results of `observe` for `own`; None if each block computes them.
        public: [N, d], with compression the copies of the models that the neighbours hold.
        mixing: The mixing of this round, as a matrix may replace it; None for that of `gossip.mixing`.
    """

    round: int
    layout: Layout
    own: Tensor
    others: Tensors
    messages: Messages
    own_seen: Tensors | None = None
    public: Tensor | None = None
    mixing: Mixing | None = None

    def of(self, receivers: Tensor) -> Merge:
        """Restrict the tables of all peers to the rows of receivers[k]."""
        others = {name: select_rows(table, receivers) for name, table in self.others.items()}
        seen = None if self.own_seen is None else {name: value[receivers] for name, value in self.own_seen.items()}
        public = None if self.public is None else select_rows(self.public, receivers)
        return replace(self, own=select_rows(self.own, receivers), others=others, own_seen=seen, public=public)


@dataclass(frozen=True)
class Memories:
    """Receiver -> the memory that the rule, or an attack on that inbox, last returned."""

    rule: dict[int, Tensors] = field(default_factory=dict)
    attack: dict[int, Tensors] = field(default_factory=dict)

    def of(self, receivers: Sequence[int]) -> Memories:
        rule = {receiver: self.rule[receiver] for receiver in receivers if receiver in self.rule}
        return Memories(rule, {receiver: self.attack[receiver] for receiver in receivers if receiver in self.attack})

    def with_updates(self, newer: Sequence[Memories]) -> Memories:
        """Return these memories, each replaced by the last of `newer` for its receiver."""
        rule, attack = dict(self.rule), dict(self.attack)
        for each in newer:
            rule |= each.rule
            attack |= each.attack
        return Memories(rule, attack)


@dataclass(frozen=True)
class Delivery:
    """The inboxes of receivers[k], with the mixing weights `received` (CSR [k, m]) of the messages that arrived.

    `stacked` {name: [k, ...]} is the memory of a rule that merges all inboxes at once, `memories` those of single ones.
    """

    receivers: Tensor
    received: Matrix
    stacked: Tensors
    memories: Memories

    def of(self, places: Tensor) -> Delivery:
        receivers = self.receivers[places]
        stacked = {name: select_rows(value, places) for name, value in self.stacked.items()}
        return Delivery(receivers, self.received[places.numpy()], stacked, self.memories.of(receivers.tolist()))


@dataclass(frozen=True)
class MergeReport:
    """The result of the merge of k peers.

    Attributes:
        state: {name: [k, ...]}.
        alone: The receivers with fewer messages than the rule needs.
        stacked, memories: As in `Delivery`, for the next round.
        diagnostics: For all k inboxes, with NaN where an inbox has no value.
        lowered: Receiver -> the f that its rule tolerates, if rejections made it smaller than configured.
        used: The settings that have taken effect in the worker.
    """

    receivers: Tensor
    state: Tensors
    refused: Refused
    alone: list[int]
    stacked: Tensors
    memories: Memories
    diagnostics: Diagnostics
    lowered: dict[int, int]
    used: frozenset[str] = field(default_factory=used_settings, compare=False)


@dataclass(frozen=True)
class Receivers:
    """The k peers before the merge: models own[k, d], observations `seen`, messages, and inbox memories."""

    clients: Tensor
    own: Tensor
    seen: Tensors
    mail: Mail
    stacked: Tensors
    memories: Memories


@dataclass(frozen=True)
class Merged:
    """The models[k, d] after the merge. Other fields are as in `MergeReport`, with the rule's memories only."""

    models: Tensor
    alone: list[int]
    stacked: Tensors
    memories: dict[int, Tensors]
    diagnostics: Diagnostics
    lowered: dict[int, int] = field(default_factory=dict)


def merge_peers(components: Components, merge: Merge, delivery: Delivery) -> MergeReport:
    """Merge each receiver's inbox into its own model, then run the method's `server_update` on its state."""
    return merge_block(components, merge.of(delivery.receivers), delivery)


def merge_block(components: Components, merge: Merge, delivery: Delivery) -> MergeReport:
    """Merge like `merge_peers`, from tables that hold only the rows of the receivers."""
    clients = delivery.receivers
    own_models = private = canonical(merge.own)
    if merge.public is not None:  # CHOCO-SGD merges the public models, and moves the private one by part of the change
        honest = ~components.byzantine_among(clients, merge.round).to(private.device)
        own_models = canonical(public_or(merge.public.to(private) * honest[:, None], private))
    seen = observe(components, own_models) if merge.own_seen is None else merge.own_seen
    mail = Mail(merge.messages, delivery.received)
    peers = Receivers(clients, own_models, seen, mail, delivery.stacked, delivery.memories)
    if components.attacks_inboxes("train"):
        peers = attacked_inboxes(components, merge, peers)
    admitted, refused = _admit_messages(components, merge.layout, peers)
    merged = (_merge_all if components.merges_batched else _merge_each)(components, merge, peers, admitted)
    diagnostics = merged.diagnostics | _honest_distance(components, merge, peers, admitted, merged)
    size = components.method.layout.size
    equal = torch.ones(len(clients), dtype=torch.float64)
    mechanism_context = components.mechanism_context(clients, equal, merge.layout, merge.round)

    def combine() -> Aggregation:
        mark_used(*RULE, *CENTRAL_NOISE)
        change = merged.models.sub_(own_models)[:, :size]
        if merge.public is not None:
            change = change * components.experiment.gossip.consensus_step
        return Aggregation(components.privacy_mechanism.combined(change, mechanism_context))

    inbox = Inbox(clients, equal, None, combine)
    state = _update_peers(components, {**merge.others, "model": private[:, :size]}, inbox, merge.round)
    memories = Memories(merged.memories, peers.memories.attack)
    return MergeReport(clients, state, refused, merged.alone, merged.stacked, memories, diagnostics, merged.lowered)


def _update_peers(components: Components, state: Tensors, inbox: Inbox, round: int) -> Tensors:
    """Run `server_update` on the states {name: [k, ...]}. Custom code gets one peer at a time."""
    method = components.method
    if not (has_custom_hook(method, "server_update") or "federation.server_optimizer" in components.custom):
        return method.server_update(state, inbox, round)

    def update(own: slice) -> Tensors:
        alone = Inbox(
            inbox.clients[own], inbox.weights[own], None, lambda: Aggregation(canonical(inbox.aggregate[own]))
        )
        return method.server_update({name: canonical(value[own]) for name, value in state.items()}, alone, round)

    states = [update(slice(peer, peer + 1)) for peer in range(len(inbox.clients))]
    return {name: torch.cat([each[name] for each in states]) for name in states[0]}


@dataclass(frozen=True)
class InboxColumns:
    """Gathers some columns of an inbox: the differences of the messages[n] among models[m, d] from own_model[d]."""

    models: Tensor
    messages: Tensor
    own_model: Tensor

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        return self.models[:, columns].index_select(0, self.messages).sub_(self.own_model[columns])


def _inbox_rows(components: Components, models: Tensor, messages: Tensor, own_model: Tensor, lazy: bool) -> LocalRows:
    """Return the rows of an inbox. Lazy ones take no memory, so those of a whole block can exist at once."""
    gather = InboxColumns(models, messages, own_model)
    no_rows = models.new_empty(0, models.shape[1])
    if lazy:
        return LocalRows(no_rows, components.slice_width, (gather,))
    return LocalRows(gather(no_rows, slice(None)), components.slice_width)


def attacked_inboxes(components: Components, merge: Merge, peers: Receivers) -> Receivers:
    """Apply an attack to each receiver's inbox, and update the attack's memory of it.

    As for the rule, the rows are differences from the receiver's model.
    """
    peers = replace(peers, mail=peers.mail.received_only())
    mail, messages = peers.mail, peers.mail.messages
    attack_contexts = _attack_contexts(components, merge, peers)
    places: list[Array] = [np.empty(0, np.int64)]
    sent = [messages.models[:0]]
    weights = [messages.weights[:0]]
    memories = peers.memories.of(peers.clients.tolist()).attack
    results = _corrupt_inboxes(components, peers, attack_contexts)
    for (place, attack_context), result in zip(attack_contexts.items(), results, strict=True):
        rows, after, memory = check_attack_result(components, result, attack_context)
        receiver, inside = int(peers.clients[place]), mail.inbox(place)
        received = mail.received.indices[inside].astype(np.int64)
        attacked = attack_context.byzantine.numpy()
        places.append(inside.start + np.flatnonzero(attacked))
        sent.append(as_sent(rows.collect()[attack_context.byzantine] + peers.own[place], messages.models.dtype))
        if channel := components.channel(merge.layout):
            copies = {name: value for name, value in memories.get(receiver, {}).items() if name.startswith(PUBLIC)}
            senders = attack_context.context.clients[attack_context.byzantine]
            public = messages.models[torch.from_numpy(received[attacked])]
            sent[-1], newer = for_one_receiver(channel, senders, public, sent[-1], copies, merge.round)
            memory = memory | copies | newer
        changed = (after != attack_context.weights).numpy()
        claimed = after.numpy() / mail.received.data[inside]
        weights.append(np.where(changed, claimed, messages.weights[received])[attacked])
        memories[receiver] = memory
    replies = torch.cat(sent)
    mail = mail.with_replies(np.concatenate(places), replies, np.concatenate(weights), observe(components, replies))
    kept = {receiver: memory for receiver, memory in memories.items() if memory}
    return replace(peers, mail=mail, memories=replace(peers.memories, attack=kept))


def _attack_contexts(components: Components, merge: Merge, peers: Receivers) -> dict[int, AttackContext]:
    """Return what the attackers know of each inbox that they reach, by the position of its receiver."""
    mail, messages = peers.mail, peers.mail.messages
    byzantine = components.byzantine_among(torch.from_numpy(messages.senders), merge.round).numpy()
    shares = _share(components, merge, normalise_rows(mail.received)[1])
    attack_contexts = {}
    for place, receiver in enumerate(peers.clients.tolist()):
        inside = mail.inbox(place)
        received = mail.received.indices[inside]
        if not byzantine[received].any():
            continue
        rule_memory = {name: value[place] for name, value in peers.stacked.items()}
        context = components.context(
            peers.own[place],
            merge.layout,
            torch.from_numpy(messages.senders[received]),
            merge.round,
            memory=rule_memory or peers.memories.rule.get(receiver, {}),
            share=float(shares[place]),
        )
        weights = torch.from_numpy(mail.received.data[inside] * messages.weights[received])
        stored = peers.memories.attack.get(receiver, {})
        memory = {name: value for name, value in stored.items() if not name.startswith(PUBLIC)}
        attack_contexts[place] = attack_context_of(components, context, weights, memory=memory, receiver=receiver)
    return attack_contexts


def _corrupt_inboxes(
    components: Components, peers: Receivers, attack_contexts: dict[int, AttackContext]
) -> Iterable[object]:
    """Return the results of `corrupt` for these inboxes. Searches against a batched rule advance together."""
    attack, mail = components.attack, peers.mail
    received = beside(mail.received.indices.astype(np.int64), peers.own)

    def rows(place: int, lazy: bool) -> LocalRows:
        return _inbox_rows(components, mail.messages.models, received[mail.inbox(place)], peers.own[place], lazy)

    if isinstance(attack, SearchingAttack) and not has_custom_hook(attack, "corrupt") and batched_rule(components.rule):
        searches = [attack.search(rows(place, lazy=True), known) for place, known in attack_contexts.items()]
        return run_searches(searches, list(attack_contexts.values()), attack.full_search)
    return (attack.corrupt(rows(place, lazy=False), known) for place, known in attack_contexts.items())


def _merge_all(components: Components, merge: Merge, peers: Receivers, admitted: Matrix) -> Merged:
    """Merge all inboxes at once, for a rule with a batched form."""
    weights, received = normalise_rows(admitted)
    inboxes = Inboxes(
        own=peers.own,
        sent=peers.mail.messages.models,
        weights=weights,
        share=_share(components, merge, received),
        layout=merge.layout,
        seen=peers.mail.messages.seen,
        own_seen=peers.seen,
        memory=peers.stacked,
    )
    with components.seeded("rule", merge.round, peers):
        mixed = mixed_inboxes(components.rule, inboxes)
    return Merged(mixed.models, [], mixed.memory, {}, mixed.diagnostics)


def _decide_inboxes(components: Components, merge: Merge, peers: Receivers, admitted: Matrix) -> Iterable[Decision]:
    """Prepare the aggregation of each inbox. A rule that can weigh them all at once does so here."""
    messages = peers.mail.messages
    shares = _shares(components, merge, peers.mail, admitted)
    lacking = np.diff(peers.mail.received.indptr) - np.diff(admitted.indptr)
    received = beside(admitted.indices.astype(np.int64), peers.own)
    batched = weighing_rule(components.rule, merge.layout)

    def decide_inbox(place: int, receiver: int) -> Decision:
        inside = slice(admitted.indptr[place], admitted.indptr[place + 1])
        context = components.context(
            peers.own[place],
            merge.layout,
            torch.from_numpy(messages.senders[admitted.indices[inside]]),
            merge.round,
            memory=peers.memories.rule.get(receiver, {}),
            share=float(shares[place]),
        )
        rows = _inbox_rows(components, messages.models, received[inside], context.reference, lazy=batched is not None)
        weights = torch.from_numpy(admitted.data[inside])
        return decide(components.rule, rows, weights, context, rejected=int(lacking[place]))

    decisions = starmap(decide_inbox, enumerate(peers.clients.tolist()))
    return decisions if batched is None else weigh_ahead(batched, list(decisions))


def _merge_each(components: Components, merge: Merge, peers: Receivers, admitted: Matrix) -> Merged:
    """Merge one inbox after another, with any rule; rows are differences from the receiver's model."""
    merged = peers.own.clone()
    alone: list[int] = []
    lowered: dict[int, int] = {}
    memories: dict[int, Tensors] = {}
    reported: list[Diagnostics] = []
    scores: list[dict[str, float]] = [{} for _ in range(len(merged))]
    is_attacked = bool(components.experiment.byzantine.clients)
    decisions = _decide_inboxes(components, merge, peers, admitted)
    for place, (receiver, decision) in enumerate(zip(peers.clients.tolist(), decisions, strict=True)):
        context = decision.context
        if not decision.quorum.met:
            alone.append(receiver)
            reported.append(Diagnostics())
            continue
        if decision.quorum.lowered:
            lowered[receiver] = decision.quorum.f
        result = decision.aggregation
        merged[place].add_(result.aggregate, alpha=context.share)
        if result.memory:
            memories[receiver] = result.memory
        byzantine = components.byzantine_among(context.clients, merge.round)
        scores[place] = trust_in(byzantine, result.trust)
        if is_attacked or not components.rule.linear:
            scores[place] |= exclusion_scores(result, byzantine, is_attacked)
        reported.append(result.diagnostics)
    return Merged(merged, alone, {}, memories, _stack_diagnostics(reported) | _stack_scores(scores), lowered)


def _honest_distance(
    components: Components, merge: Merge, peers: Receivers, admitted: Matrix, merged: Merged
) -> Diagnostics:
    """Measure each receiver's aggregate against the mean of its honest messages, if there are Byzantine peers."""
    if not components.experiment.byzantine.clients or components.rule.sends_change:
        return Diagnostics()
    messages = peers.mail.messages
    honest = ~components.byzantine_among(torch.from_numpy(messages.senders), merge.round).numpy()
    share = np.where(np.isin(peers.clients, merged.alone), 0, _shares(components, merge, peers.mail, admitted))
    weights = with_data(admitted, admitted.data * honest[admitted.indices])
    return Diagnostics(
        scalars=apart_in_inboxes(peers.own, messages.models, merged.models, weights, share, merge.layout)
    )


def trust_in(byzantine: Tensor, coefficients: Tensor | None) -> dict[str, float]:
    """Mean coefficients of honest and of Byzantine senders, in units of the equal share 1 / n; byzantine bool[n]."""
    if coefficients is None:
        return {}
    shares, attacking = coefficients.numpy(force=True), byzantine.numpy()
    groups = {"honest": shares[~attacking], "byzantine": shares[attacking]}
    return {name: float(part.sum()) / len(part) * len(shares) for name, part in groups.items() if len(part)}


def _stack_diagnostics(inboxes: Sequence[Diagnostics]) -> Diagnostics:
    """Stack the diagnostics of k inboxes. Values per row are dropped, because inboxes differ in size."""
    return Diagnostics(
        scalars=_with_blanks([inbox.scalars for inbox in inboxes]),
        by_weight=_with_blanks([inbox.by_weight for inbox in inboxes]),
    )


def _stack_scores(inboxes: Sequence[dict[str, float]]) -> Diagnostics:
    """Stack the scores of k inboxes to float64[k], with NaN for inboxes that lack the name."""
    names = dict.fromkeys(name for scores in inboxes for name in scores)
    return Diagnostics(
        {name: torch.from_numpy(np.array([each.get(name, np.nan) for each in inboxes])) for name in names}
    )


def _with_blanks(inboxes: Sequence[Tensors]) -> Tensors:
    """Stack values to {name: float64[k, ...]}, with NaN for inboxes that lack the name."""
    stacked = {}
    for name in dict.fromkeys(name for values in inboxes for name in values):
        shape = next(values[name].shape for values in inboxes if name in values)
        blank = torch.full(shape, torch.nan, dtype=torch.float64)
        stacked[name] = torch.stack([on_host(values.get(name, blank)).double() for values in inboxes])
    return stacked


def _shares(components: Components, merge: Merge, mail: Mail, admitted: Matrix) -> Array:
    """Return the neighbours' total mixing weight float64[k]. Under a robust rule, reported weights cannot change it."""
    if components.run_info.robust and not components.merges_batched:
        admitted = with_data(admitted, admitted.data / mail.messages.weights[admitted.indices])
    return _share(components, merge, normalise_rows(admitted)[1])


def _share(components: Components, merge: Merge, received: Array) -> Array:
    section = components.experiment.gossip
    return (merge.mixing or mixing_of(section.mixing, section.self_weight)).share(received)


def _admit_messages(components: Components, layout: Layout, peers: Receivers) -> tuple[Matrix, Refused]:
    """Return the weights of the messages that pass admission, and the senders of rejected ones with the reason.

    As |sent - own| <= |sent| + |own|, almost no message needs its difference from the receiver's model.
    """
    limits = components.limits()
    messages = peers.mail.messages
    received = peers.mail.received
    message = peers.mail.received.indices
    receiver = by_row(received, np.arange(len(peers.own)))
    weighty = (messages.weights[message] > 0) & (messages.weights[message] <= WEIGHT_LIMIT)
    longest = peers.seen[LENGTH].numpy()[receiver] + messages.seen[LENGTH].numpy()[message]
    passed = (longest <= limits.norm) & weighty
    if SOUND in messages.seen:
        passed &= messages.seen[SOUND].numpy()[message]
    refused: Refused = {}
    for edge in np.flatnonzero(~passed).tolist():
        own = peers.own[int(receiver[edge])]
        difference = LocalRows((messages.models[int(message[edge])] - own)[None])
        weight = torch.from_numpy(messages.weights[message[edge : edge + 1]])
        admission = admission_of(difference, weight, own, layout, limits)
        passed[edge] = bool(admission.mask[0])
        if not passed[edge]:
            sender = int(messages.senders[message[edge]])
            why, times = refused.get(sender, (admission.reasons[0], 0))
            refused[sender] = why, times + 1
    if passed.all() and (messages.weights == 1).all():
        return received, refused
    weights = received.data * messages.weights[message]
    return sparse.csr_array((weights[passed], (receiver[passed], message[passed])), shape=received.shape), refused
