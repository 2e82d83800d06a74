"""Applies an omniscient attack to the messages of a gossip round, once all peers have trained."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.aggregation.admission import AsSent
from fedgen.clients.attacking import apply_attack, build_attack_context
from fedgen.clients.compressing import PUBLIC, ROWS, SIZES, Resend, resent_sizes
from fedgen.clients.sharded import replace_rows, select_rows
from fedgen.compression.channel import DecodedRows
from fedgen.parameters import Array, Layout, Tensors
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.peers import widen_rows


@dataclass(frozen=True)
class AttackedMessages:
    """The messages after the attack.

    Attributes:
        models: [n, d], the messages of the n peers that have trained, honest or not.
        weights: [N], the weights that all peers report.
        memory: The attack's memory for the next round.
        compressed: With compression, the attackers' messages as their receivers decode them.
    """

    models: Tensor
    weights: Array
    memory: Tensors
    compressed: DecodedRows | None


def attack_all_messages(
    session: Session, layout: Layout, start: Tensor, sent: Tensor, weights: Array, peers: Tensor
) -> AttackedMessages:
    """Attack the messages sent[N, d] of peers[n], which began the round with the models start[N, ...]."""
    federation = session.federation
    run_state = session.run_state
    tables = session.tables
    # The attack sees whole models, that is, differences from zero.
    zeros = start.new_zeros(layout.size)
    context = federation.context(zeros, layout, peers, run_state.round, memory=run_state.rule_memory)
    attack_context = build_attack_context(
        federation,
        context,
        torch.from_numpy(weights)[peers],
        memory=run_state.attack_memory,
        start=widen_rows(tables, start, peers, layout.size),
    )
    rows, claimed_weights, memory = apply_attack(federation, tables.rows(sent, peers), attack_context)
    models = tables.table(rows.map(AsSent(layout.dtype)), peers)
    weights = weights.copy()
    weights[peers.numpy()] = claimed_weights.numpy()
    compressed = None
    if federation.channel(layout) is not None:
        models, compressed = _compress_crafted(session, layout, start, sent, models, peers)
    return AttackedMessages(models=models, weights=weights, memory=memory, compressed=compressed)


def _compress_crafted(
    session: Session, layout: Layout, start: Tensor, sent: Tensor, models: Tensor, peers: Tensor
) -> tuple[Tensor, DecodedRows | None]:
    """Limit each crafted model among the models[n, d] of peers[n] to what one compressed message can convey."""
    round = session.run_state.round
    positions = session.federation.byzantine_among(peers, round).nonzero().flatten()
    attackers = peers[positions]
    honest_messages = select_rows(sent, attackers)
    crafted_messages = select_rows(models, positions)
    start_models = widen_rows(session.tables, start, attackers, layout.size)
    public_models = session.run_state.clients.handles(attackers, {PUBLIC}).get(PUBLIC, start_models)
    resent = session.tables.compute(
        Resend(layout, frozenset(), round), attackers, honest_messages, crafted_messages, public_models, start_models
    )
    sizes = resent_sizes(attackers, resent)
    if not sizes:
        return models, None
    changed = (resent[SIZES] >= 0).nonzero().flatten()  # the attack has left the others as they were
    new_public = {PUBLIC: select_rows(resent[PUBLIC], changed)}
    decoded = DecodedRows(select_rows(resent[ROWS], changed), sizes, {}, new_public)
    return replace_rows(models, positions[changed], decoded.rows), decoded
