"""Applies an omniscient attack to the messages of a gossip round, once all peers have trained.

Of the N peers, n have trained in this round, and k of these are attackers. A message has d values.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.attacking import apply_attack, build_attack_context
from fedgen.clients.compressing import DECODED_ROWS, PUBLIC_COPY, CompressCrafted, crafted_message_sizes
from fedgen.clients.sharded import replace_rows, select_rows
from fedgen.compression.channel import DecodedRows
from fedgen.parameters import Array, Layout, Tensors
from fedgen.server.rounds.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.peers import models_as_messages
from fedgen.server.rounds.session import Session


@dataclass(frozen=True)
class AttackedMessages:
    """The messages after the attack.

    Attributes:
        models: [n, d], the messages of the peers that have trained, honest or not.
        weights: [N], the weights that all peers report.
        memory: The attack's memory for the next round.
        compressed: With compression, the attackers' messages as their receivers decode them.
    """

    models: Tensor
    weights: Array
    memory: Tensors
    compressed: DecodedRows | None


def attack_all_messages(
    session: Session, layout: Layout, start: Tensor, messages: Tensor, weights: Array, trained_peers: Tensor
) -> AttackedMessages:
    """Let the attack see the messages of trained_peers[n], and replace those of the attackers.

    Args:
        session: The running federation.
        layout: The layout of a message.
        start: [N, ...], the models before training.
        messages: [N, d], the messages before the attack.
        weights: [N], the weights that the peers would honestly report.
        trained_peers: [n], the peers that send a message.
    """
    federation = session.federation
    run_state = session.run_state
    storage = session.peer_storage
    # Attacks work on updates, which are differences from a reference. With zeros as that, they see whole models.
    zeros = start.new_zeros(layout.size)
    rule_context = federation.context(zeros, layout, trained_peers, run_state.round, memory=run_state.rule_memory)
    attack_context = build_attack_context(
        federation,
        rule_context,
        torch.from_numpy(weights)[trained_peers],
        memory=run_state.attack_memory,
        start=models_as_messages(storage, start, trained_peers, layout.size),
    )
    warn_if_disarmed(session, attack_context.byzantine)
    honest_rows = storage.to_rows(messages, trained_peers)
    attacked_rows, claimed_weights, memory = apply_attack(federation, honest_rows, attack_context)
    rounded_rows = attacked_rows.map(AsSent(layout.dtype))
    models = storage.to_table(rounded_rows, trained_peers)
    reported_weights = weights.copy()
    reported_weights[trained_peers.numpy()] = claimed_weights.numpy()
    attacked = AttackedMessages(models=models, weights=reported_weights, memory=memory, compressed=None)
    uses_compression = federation.channel(layout) is not None
    if not uses_compression:
        return attacked

    # The honest messages have passed through compression already. Those that the attack has changed do so now.
    attacker_positions = federation.byzantine_among(trained_peers, run_state.round).nonzero().flatten()
    crafted = select_rows(models, attacker_positions)
    compressed = _compress_crafted(session, layout, start, messages, trained_peers[attacker_positions], crafted)
    if compressed is None:
        return attacked
    changed_positions = _find_positions(trained_peers, wanted=compressed.sizes.keys())
    return replace(attacked, models=replace_rows(models, changed_positions, compressed.rows), compressed=compressed)


def _compress_crafted(
    session: Session, layout: Layout, start: Tensor, messages: Tensor, attackers: Tensor, crafted: Tensor
) -> DecodedRows | None:
    """Return what receivers decode of the models crafted[k, d] of attackers[k]; None if the attack has changed none.

    With compression, neighbours hold a *public* copy of a peer's model, and a message is the compressed difference from
    that copy (CHOCO-SGD). An attacker has to use the same encoding, so its model arrives only approximately. The result
    omits attackers whose message is still the one in messages[N, d].
    """
    storage = session.peer_storage
    messages_before_attack = select_rows(messages, attackers)
    start_models = models_as_messages(storage, start, attackers, layout.size)
    client_state = session.run_state.clients.handles(attackers, {PUBLIC_COPY})
    public_models = client_state.get(PUBLIC_COPY, start_models)  # there are no copies before the first message

    compress = CompressCrafted(layout, local=frozenset(), round=session.run_state.round)
    results = storage.transform(compress, attackers, messages_before_attack, crafted, public_models, start_models)
    bytes_by_sender = crafted_message_sizes(attackers, results)
    if not bytes_by_sender:
        return None
    sender_positions = _find_positions(attackers, wanted=bytes_by_sender.keys())
    return DecodedRows(
        rows=select_rows(results[DECODED_ROWS], sender_positions),
        sizes=bytes_by_sender,
        malformed={},
        state={PUBLIC_COPY: select_rows(results[PUBLIC_COPY], sender_positions)},
    )


def _find_positions(peers: Tensor, wanted: Iterable[int]) -> Tensor:
    return torch.isin(peers, torch.tensor(list(wanted))).nonzero().flatten()
