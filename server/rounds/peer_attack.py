"""Applies an omniscient attack to the messages of a gossip round, once all peers have trained.

Of the N peers, n have trained in this round, and k of these are attackers. A message has d values.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.attacking import apply_attack, build_attack_context
from fedgen.clients.compressing import DECODED_ROWS, PUBLIC_COPY, CompressCrafted, crafted_message_sizes
from fedgen.clients.peers import Messages, observe
from fedgen.clients.sharded import drop_unused_pages, replace_rows, select_rows, write_rows
from fedgen.compression.channel import DecodedRows
from fedgen.federation.components import Components
from fedgen.parameters import Layout, Tensors
from fedgen.server.rounds.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.peers import TableBuilder, copy_table, models_as_messages
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.trained_peers import PeersAfterTraining


def attack_all_messages(
    session: Session, trained: PeersAfterTraining, layout: Layout, start: Tensor
) -> PeersAfterTraining:
    """Replace the attackers' messages. `layout` is that of a message, and `start` has the N models before training."""
    federation = session.federation
    storage = session.peer_storage
    peers = trained.peers.sort().values

    # 1. The attack sees the n messages, and returns all of them.
    models, claimed_weights, memory = _run_attack(session, layout, start, trained.sent, peers)

    # 2. The honest messages have passed through compression already. Those that the attack has changed do so now.
    compressed = None
    if federation.channel(layout) is not None:
        attacker_positions = federation.byzantine_among(peers, session.run_state.round).nonzero().flatten()
        attackers = peers[attacker_positions]
        compressed = _compress_crafted(
            session, layout, start, trained.sent.models, attackers, crafted=select_rows(models, attacker_positions)
        )
    if compressed is not None:
        models = replace_rows(models, _find_positions(peers, wanted=compressed.sizes.keys()), compressed.rows)

    # 3. They take their places among all N messages. Their observations, such as norms, are measured again.
    all_models = copy_table(storage, trained.sent.models)
    write_rows(all_models, peers, models)
    weights = trained.sent.weights.copy()
    weights[peers.numpy()] = claimed_weights.numpy()
    observations = TableBuilder(len(all_models))
    observations.write(peers, storage.summarise(_observe_rows, peers, models))
    sent = replace(
        trained.sent, models=drop_unused_pages(all_models), weights=weights, observations=observations.tensors
    )
    return replace(trained, sent=sent, attack_memory=memory, crafted=compressed)


def _run_attack(
    session: Session, layout: Layout, start: Tensor, messages: Messages, peers: Tensor
) -> tuple[Tensor, Tensor, Tensors]:
    """Return the messages [n, d] of peers[n] after the attack, the weights [n] that they claim, and its new memory."""
    federation = session.federation
    run_state = session.run_state
    storage = session.peer_storage
    # Attacks work on updates, which are differences from a reference. With zeros as that, they see whole models.
    zeros = start.new_zeros(layout.size)
    rule_context = federation.context(zeros, layout, peers, run_state.round, memory=run_state.rule_memory)
    attack_context = build_attack_context(
        federation,
        rule_context,
        torch.from_numpy(messages.weights)[peers],
        memory=run_state.attack_memory,
        start=models_as_messages(storage, start, peers, layout.size),
    )
    warn_if_disarmed(session, attack_context.byzantine)
    honest_rows = storage.to_rows(messages.models, peers)
    attacked_rows, claimed_weights, memory = apply_attack(federation, honest_rows, attack_context)
    rounded_rows = attacked_rows.map(AsSent(layout.dtype))
    return storage.to_table(rounded_rows, peers), claimed_weights, memory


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


def _observe_rows(components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return observe(components, models)
