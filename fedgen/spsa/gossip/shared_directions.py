"""Aggregation rules for SPSA without a server, where the messages of a round reach a peer one after another.

A peer does not wait for all of them. It applies the rule to those that it counts so far (see `flooding.py`), and moves
its weights by the result. When that set changes, the peer undoes the move of the old set, and makes that of the new
one. Both moves are whole units of the weights' grid, so peers with the same sets have the same bits.

There are N peers and m messages in flight. Each message has the derivatives along the s directions of its round.
"""

from collections.abc import Callable

import numpy as np
import torch

from fedgen.aggregation.admission import Decision, decide
from fedgen.errors import FedgenError, SettingError
from fedgen.federation.components import Components
from fedgen.parameters import Array
from fedgen.rows import LocalRows
from fedgen.settings.choice import name_with_wrappers
from fedgen.spsa.gossip.commutative_step import compute_units
from fedgen.spsa.gossip.flooding import Flood, Moves
from fedgen.spsa.recipe import Recipe
from fedgen.spsa.replica import SpsaMessages
from fedgen.spsa.shared_directions import build_derivatives_layout, encode_aggregate
from fedgen.spsa.weight_grid import Grid


def check_quorum(components: Components) -> None:
    """Refuse a bound f with which f silent peers would stop all training."""
    peers = components.run_info.clients
    section = components.experiment.aggregation
    needed = components.quorum(rows=0).needed
    if peers - section.f < needed:
        advice_on_f = "lower aggregation.f, " if section.f else ""
        raise SettingError(
            f"aggregation.rule {name_with_wrappers(section.rule, section.wrappers)} needs {needed} messages "
            f"of a round to tolerate aggregation.f = {section.f}, but only {max(0, peers - section.f)} of the "
            f"{peers} peers are sure to send one; {advice_on_f}choose another rule or raise data.clients"
        )


def decide_round(components: Components, recipe: Recipe, round: int, origins: Array, derivatives: Array) -> Decision:
    """Apply admission and the quorum to the derivatives[n, s] of origins[n], which are in ascending order.

    The rule runs when the result's `aggregation` is first read.
    """
    senders = torch.from_numpy(origins)
    context = components.context(
        reference=torch.zeros(recipe.samples), layout=build_derivatives_layout(recipe), clients=senders, round=round
    )
    rows = LocalRows(torch.tensor(derivatives, dtype=torch.float32), components.slice_width)
    return decide(components.rule, rows, components.run_info.weights[senders], context, components.limits())


def build_round_message(components: Components, recipe: Recipe, decision: Decision) -> SpsaMessages:
    """Return the quantised aggregate of a round, or no message if the rule has too few rows."""
    if not decision.quorum.met:
        return SpsaMessages(clients=np.zeros(0, np.int64), numbers=np.zeros((0, recipe.samples), np.int8))
    if decision.aggregation.memory:
        raise FedgenError(
            f"{type(components.rule).__name__}.aggregate returns a memory, but peers aggregate a round again whenever "
            'one of its messages arrives; choose a rule without memory, or set federation.mode = "star"'
        )
    share = float(decision.weights.sum() / components.run_info.weights.sum())
    return encode_aggregate(recipe, decision.aggregation.aggregate, share)


def find_moves_with_rule(components: Components, recipe: Recipe, grid: Grid, flood: Flood, applied: Array) -> Moves:
    """Return the moves that take each peer from the messages that it has applied to those that it now counts.

    Args:
        components: The components of the experiment, with its rule.
        recipe: The settings of SPSA.
        grid: The fixed-point grid of the weights.
        flood: The m messages in the network, and which peer has which.
        applied: bool[N, m], the messages from which each peer has computed its moves so far.
    """
    counted = flood.counted
    peer_count = len(counted)
    is_message_changed = (counted != applied).any(0)
    rounds = np.unique(flood.steps[is_message_changed])

    # Each round becomes two moves, which are not merged into their difference: a normal direction z is rounded to the
    # grid after scaling, and round(new z) - round(old z) differs from round((new - old) z).
    units = np.zeros((peer_count, 2 * len(rounds), recipe.samples), np.int64)
    signs = np.zeros((peer_count, 2 * len(rounds)), np.int64)
    for index, round in enumerate(rounds.tolist()):
        messages = np.flatnonzero(flood.steps == round)
        old_sets = applied[:, messages]
        new_sets = counted[:, messages]
        changed_peers = np.flatnonzero((old_sets != new_sets).any(1))
        compute_set_units = _cache_units_by_set(components, recipe, grid, flood, round, messages)
        undo = 2 * index
        redo = undo + 1
        signs[:, undo] = -1
        signs[:, redo] = 1
        for peer in changed_peers.tolist():
            units[peer, undo] = compute_set_units(old_sets[peer])
            units[peer, redo] = compute_set_units(new_sets[peer])
    return Moves(
        steps=rounds.repeat(2),
        origins=np.zeros(2 * len(rounds), np.int64),  # an aggregate counts as the message of client 0
        units=units,
        signs=signs,
    )


def _cache_units_by_set(
    components: Components, recipe: Recipe, grid: Grid, flood: Flood, round: int, messages: Array
) -> Callable[[Array], Array]:
    """Return a function from a set of the round's messages[k], as bool[k], to the grid units int64[s] of its move.

    Many peers have the same set, and the rule runs only once for each.
    """
    units_by_set: dict[bytes, Array] = {}

    def compute_set_units(is_in_set: Array) -> Array:
        key = is_in_set.tobytes()
        if key not in units_by_set:
            units_by_set[key] = _compute_move(components, recipe, grid, flood, round, messages[is_in_set])
        return units_by_set[key]

    return compute_set_units


def _compute_move(
    components: Components, recipe: Recipe, grid: Grid, flood: Flood, round: int, messages: Array
) -> Array:
    """Return the grid units int64[s] by which these messages of a round move a peer; zeros without a quorum."""
    if not len(messages):
        return np.zeros(recipe.samples, np.int64)
    decision = decide_round(components, recipe, round, flood.origins[messages], flood.contents[messages])
    aggregate = build_round_message(components, recipe, decision)
    units_by_message = compute_units(recipe, grid, round, aggregate.clients, aggregate.numbers)  # [0 or 1, s]
    units: Array = units_by_message.sum(0)
    return units
