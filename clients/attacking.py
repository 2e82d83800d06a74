"""Calls the experiment's attack on updates, and checks what it returns."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fedgen.aggregation.admission import (
    WEIGHT_LIMIT,
    Decision,
    HonestMean,
    as_sent,
)
from fedgen.attacks.base import ToUpdates
from fedgen.basics.used_settings import mark_used
from fedgen.clients.compressing import OverwriteRows
from fedgen.contracts import Attack, AttackContext, Block, Context, Rows, Update
from fedgen.custom.return_checks import check_return_type
from fedgen.errors import FedgenError
from fedgen.federation.components import Components
from fedgen.parameters import Layout, Tensors
from fedgen.rows import LocalRows, Select
from fedgen.wire import Malformed, decode, encode


def build_attack_context(
    components: Components,
    context: Context,
    weights: Tensor,
    *,
    memory: Tensors | None = None,
    receiver: int | None = None,
    start: Tensor | None = None,
    gradients: Mapping[int, Tensor] | None = None,
) -> AttackContext:
    """Build what the attack knows about the updates that the rule's `context` describes. `gradients` are by client."""
    byzantine = components.byzantine_among(context.clients, context.round)
    own_gradients = [gradients[attacker] for attacker in context.clients[byzantine].tolist()] if gradients else []
    return AttackContext(
        byzantine=byzantine,
        weights=weights,
        context=context,
        rule=components.rule,
        memory=memory or {},
        receiver=receiver,
        start=start,
        gradients=torch.stack(own_gradients) if own_gradients else None,
        norm_limit=components.limits(changes=context.round >= 0 and start is None).norm,
        slice_width=components.slice_width,
    )


def apply_attack(
    components: Components, rows: Rows, attack_context: AttackContext, uncompressed: Callable[[], Rows] | None = None
) -> tuple[Rows, Tensor, Tensors]:
    """Return the rows, the weights and the attack's memory after the attack.

    If the rows are models and `byzantine.acts_on` is "update", the attack gets their changes as a server's would, with
    the attackers' mean model as the global one. Compressed models lag behind, so the changes are `uncompressed` ones.
    """
    start = attack_context.start
    if start is None or components.experiment.byzantine.acts_on == "model":
        return check_attack_result(components, components.attack.corrupt(rows, attack_context), attack_context)
    attackers = attack_context.byzantine.nonzero().flatten()
    own_start = start[attackers]
    context = replace(attack_context.context, reference=own_start.mean(0))
    updates = (uncompressed() if uncompressed else rows).map(ToUpdates(start))
    crafted, weights, memory = apply_attack(components, updates, replace(attack_context, context=context, start=None))
    if crafted is not updates:
        own_updates = crafted.map(Select(attack_context.byzantine)).collect()
        rows = rows.map(OverwriteRows(attackers, own_start + own_updates.to(own_start.device)))
    return rows, weights, memory


def check_attack_result(
    components: Components, result: object, attack_context: AttackContext
) -> tuple[Rows, Tensor, Tensors]:
    """Check what the attack's `corrupt` has returned, and return it with the weights that the receiver will use."""
    attack = components.attack
    values: tuple[Any, ...] = check_return_type(result, tuple, attack, "corrupt")
    if len(values) != 3:
        raise FedgenError(
            f"{type(attack).__name__}.corrupt must return (rows, weights, memory), not {len(values)} values"
        )
    updates, weights, memory = values
    changes_updates = type(attack).corrupt is not Attack.corrupt  # some attacks only poison samples
    if changes_updates:
        mark_used("byzantine.attack")  # otherwise the run notes that this setting had no effect
    has_forged_weights = weights is not attack_context.weights
    if has_forged_weights and not components.experiment.weighs_samples:
        weights = _ignore_valid_weights(forged=weights, true=attack_context.weights)
    return updates, weights, memory


def _ignore_valid_weights(forged: Tensor, true: Tensor) -> Tensor:
    """Restore the true weights[n], as the receiver ignores reported ones. Invalid ones stay, and are rejected."""
    is_valid = (forged > 0) & (forged <= WEIGHT_LIMIT)
    return torch.where(is_valid, true, forged)


def attack_block_rows(
    components: Components,
    phase: str,
    layout: Layout,
    block: Block,
    update: Update,
    reference: Tensor,
    start: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the rows[n, d] and weights[n] that the clients of a block send, after an attack on single updates.

    Other attacks act later: an omniscient one on the whole round, and one for each neighbour at the merge.

    Args:
        components: The components of the experiment.
        phase: The phase of the broadcast, which is "train" except in setup exchanges.
        layout: The layout of a row.
        block: The clients.
        update: What they have computed.
        reference: [d], the model to which the rows refer.
        start: [n, d], the models before training, if the rows are models.
    """
    attack = components.attack
    weights = update.weights
    if components.experiment.aggregation.weights == "equal":
        weights = torch.ones_like(weights)
    elif components.experiment.aggregation.weights == "importance" and phase == "train":
        weights = weights / components.selection_probabilities[block.clients]
    has_attackers = components.byzantine_among(block.clients, block.round).any()
    if not has_attackers or attack.omniscient or components.attacks_inboxes(phase):
        return update.rows, weights
    context = components.context(reference, layout, block.clients, block.round)
    attack_context = build_attack_context(components, context, weights, start=start)
    rows, weights, memory = apply_attack(components, LocalRows(update.rows, components.slice_width), attack_context)
    # An attack on single inboxes may have a memory for each. It gets here only in setup exchanges, which drop that.
    may_have_memory = components.attacks_inboxes("train")
    if memory and not may_have_memory:
        raise FedgenError(
            f"{type(attack).__name__}.corrupt returns a memory, which only an omniscient attack keeps between rounds, "
            "because others run once per block; set omniscient = True in the class, or return attack_context.memory"
        )
    return as_sent(rows.collect(), layout.dtype), weights


def apply_byte_forgery(
    components: Components, reply_layout: Layout, round: int, clients: Tensor, rows: Tensor, weights: Tensor
) -> tuple[Tensor, Tensor, dict[int, str]]:
    """Simulate an attack that tampers with the bytes of messages: encode the rows, let it forge them, and decode them.

    Returns:
        The rows, the weights, and {position: why the message could not be decoded}. Without such an attack, nothing is
        encoded, and the rows and weights are unchanged.
    """
    forge = components.attack.forger()
    is_byzantine = components.byzantine_among(clients, round)
    if forge is None or not is_byzantine.any():
        return rows, weights, {}
    rows = rows.clone()
    weights = weights.clone()
    reasons = {}
    for position, client in enumerate(clients.tolist()):
        message = encode(rows[position], float(weights[position]), reply_layout, round, client)
        if is_byzantine[position]:
            message = forge(message)
        try:
            rows[position], weights[position] = decode(message, reply_layout, round, client)
        except Malformed as error:
            reasons[position] = str(error)
    return rows, weights, reasons


def find_honest_mean(components: Components, decision: Decision) -> HonestMean | None:
    """Return the mean of the honest rows that the rule sees, if the experiment has Byzantine clients."""
    if not components.experiment.byzantine.clients:
        return None
    context = decision.context
    is_byzantine = components.byzantine_among(context.clients, context.round)
    return HonestMean.of(decision.updates, decision.weights, is_byzantine, context.layout)
