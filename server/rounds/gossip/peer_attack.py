"""Applies an omniscient attack to the messages of a gossip round, once all peers have trained.

Of the N peers, n have trained in this round, and k of these are attackers. A message has d values.

By default, an attack in gossip acts on the sent model. Attacks such as `sign_flip`, `scaling` and `gaussian` then scale
or replace the model instead of the update, and those such as `ipm`, `drift` and `veiled` push against the mean model.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.attacking import apply_attack, build_attack_context
from fedgen.clients.compressing import DECODED_ROWS, PUBLIC_COPY, CompressCrafted, crafted_message_sizes
from fedgen.clients.gossip.training import Messages, observe
from fedgen.clients.sharded_tables import drop_unused_pages, replace_rows, select_rows, write_rows
from fedgen.federation.components import Components
from fedgen.network.compression.channel import DecodedRows
from fedgen.parameters import Layout, Tensors
from fedgen.server.rounds.exchange.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.gossip.peers import TableBuilder, copy_table, models_as_messages
from fedgen.server.rounds.gossip.trained_peers import PeersAfterTraining
from fedgen.server.rounds.session import Session


def attack_all_messages(
    session: Session, trained: PeersAfterTraining, layout: Layout, start_models: Tensor, gradients: Mapping[int, Tensor]
) -> PeersAfterTraining:
    """Replace the attackers' messages. `layout` is that of a message, and the N peers trained from `start_models`.

    `gradients` are those of the attackers, if the attack uses any.
    """
    storage = session.peer_storage
    peers = trained.peers.sort().values
    original = trained.sent

    # 1. The attack sees the n messages, and returns all of them.
    new_messages, claimed_weights, memory = _run_attack(session, layout, start_models, trained, peers, gradients)

    # 2. The honest messages have passed through compression already. Those that the attack has changed do so now.
    compressed = _compress_crafted(session, layout, start_models, original, peers, new_messages)
    if compressed is not None:
        changed_positions = _find_positions(peers, wanted=compressed.sizes.keys())
        new_messages = replace_rows(new_messages, changed_positions, compressed.rows)

    # 3. They take their places among all N messages. Their observations, such as norms, are measured again.
    all_messages = copy_table(storage, original.models)
    write_rows(all_messages, peers, new_messages)
    weights = original.weights.copy()
    weights[peers.numpy()] = claimed_weights.numpy()
    observations = TableBuilder(len(all_messages))
    observations.write(peers, storage.summarise(_observe_rows, peers, new_messages))
    sent = replace(original, models=drop_unused_pages(all_messages), weights=weights, observations=observations.tensors)
    return replace(trained, sent=sent, attack_memory=memory, crafted=compressed)


def _run_attack(
    session: Session,
    layout: Layout,
    start_models: Tensor,
    trained: PeersAfterTraining,
    peers: Tensor,
    gradients: Mapping[int, Tensor],
) -> tuple[Tensor, Tensor, Tensors]:
    """Return the messages [n, d] of peers[n] after the attack, the weights [n] that they claim, and its new memory."""
    federation = session.federation
    run_state = session.run_state
    storage = session.peer_storage
    # Attacks work on updates, which are differences from a reference. With zeros as that, they see whole models.
    zeros = start_models.new_zeros(layout.size)
    rule_context = federation.context(zeros, layout, peers, run_state.round, memory=run_state.rule_memory)
    attack_context = build_attack_context(
        federation,
        rule_context,
        torch.from_numpy(trained.sent.weights)[peers],
        memory=run_state.attack_memory,
        start=models_as_messages(storage, start_models, peers, layout.size),
        gradients=gradients,
    )
    warn_if_disarmed(session, attack_context.byzantine)
    honest_rows = storage.to_rows(trained.sent.models, peers)
    uncompressed = partial(storage.to_rows, trained.own_models, peers)
    attacked_rows, claimed_weights, memory = apply_attack(federation, honest_rows, attack_context, uncompressed)
    rounded_rows = attacked_rows.map(AsSent(layout.dtype))
    return storage.to_table(rounded_rows, peers), claimed_weights, memory


def _compress_crafted(
    session: Session, layout: Layout, start_models: Tensor, original: Messages, peers: Tensor, new_messages: Tensor
) -> DecodedRows | None:
    """Return what receivers decode of those new_messages[n, d] of peers[n] that the attack has changed.

    With compression, neighbours hold a *public* copy of a peer's model, and a message is the compressed difference from
    that copy (CHOCO-SGD). An attacker has to use the same encoding, so its model arrives only approximately.

    The result is None if the run has no compression, or if no message has changed.
    """
    if session.federation.channel(layout) is None:
        return None
    storage = session.peer_storage
    attacker_positions = session.federation.byzantine_among(peers, session.run_state.round).nonzero().flatten()
    attackers = peers[attacker_positions]

    # The attackers' models [k, d] at each stage.
    after_attack = select_rows(new_messages, attacker_positions)
    before_attack = select_rows(original.models, attackers)
    before_training = models_as_messages(storage, start_models, attackers, layout.size)
    client_state = session.run_state.clients.handles(attackers, {PUBLIC_COPY})
    public_models = client_state.get(PUBLIC_COPY, before_training)  # there are no copies before the first message

    compress = CompressCrafted(layout, local=frozenset(), round=session.run_state.round)
    results = storage.transform(compress, attackers, before_attack, after_attack, public_models, before_training)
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
