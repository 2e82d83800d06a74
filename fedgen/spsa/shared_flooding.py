"""Aggregation rules without a server: a round's step is a function of the set of its messages that a peer counts.

A peer counts a message once it has received it, unless a conflicting message of the same origin has cancelled it.
When its set changes, the peer subtracts the step of the old set and adds that of the new one. Both steps are whole
units of the weights' fixed-point grid, so peers with the same sets have the same bits.
"""

from __future__ import annotations

import numpy as np
import torch

from fedgen.aggregation.admission import Decision, decide
from fedgen.errors import FedgenError, SettingError
from fedgen.federation.components import Components
from fedgen.parameters import Array
from fedgen.rows import LocalRows
from fedgen.settings.choice import within
from fedgen.spsa.commutative import compute_units
from fedgen.spsa.flooding import Flood, Moves
from fedgen.spsa.grid import Grid
from fedgen.spsa.recipe import Recipe
from fedgen.spsa.replica import SpsaMessages
from fedgen.spsa.shared import build_derivatives_layout, encode_aggregate


def check_quorum(components: Components) -> None:
    """Refuse a bound f with which f silent peers would stop all training."""
    peers = components.run_info.clients
    section = components.experiment.aggregation
    needed = components.quorum(0).needed
    if peers - section.f < needed:
        raise SettingError(
            f"aggregation.rule {within(section.rule, section.wrappers)} needs {needed} messages of a round to tolerate "
            f"aggregation.f = {section.f}, but only {max(0, peers - section.f)} of the {peers} peers are sure to send "
            "one; lower aggregation.f, choose another rule or raise data.clients"
        )


def decide_round(components: Components, recipe: Recipe, round: int, origins: Array, derivatives: Array) -> Decision:
    """Admit the derivatives[n, k] of origins[n], which are in ascending order, and prepare their aggregation."""
    senders = torch.from_numpy(origins)
    context = components.context(torch.zeros(recipe.samples), build_derivatives_layout(recipe), senders, round)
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


def find_replacing_moves(components: Components, recipe: Recipe, grid: Grid, flood: Flood, applied: Array) -> Moves:
    """Return the moves that take each peer from the messages that it has applied to those that it now counts.

    Args:
        components: The components of the experiment, with its rule.
        recipe: The settings of SPSA.
        grid: The fixed-point grid of the weights.
        flood: The m messages in the network, and which peer has which.
        applied: bool[N, m], the messages from which each peer has computed its steps so far.
    """
    counted = flood.counted
    peer_count = len(counted)
    is_message_changed = (counted != applied).any(0)
    rounds = np.unique(flood.steps[is_message_changed])
    units = np.zeros((peer_count, len(rounds), 2, recipe.samples), np.int64)  # [peer, round, old or new, direction]
    for index, round in enumerate(rounds.tolist()):
        messages = np.flatnonzero(flood.steps == round)
        old_and_new_sets = np.stack([applied[:, messages], counted[:, messages]], axis=1)  # [peer, 2, message]
        has_changed = (old_and_new_sets[:, 0] != old_and_new_sets[:, 1]).any(1)
        # Many peers have the same set, and the rule runs only once for each.
        changed_sets = old_and_new_sets[has_changed].reshape(-1, len(messages))
        distinct_sets, set_indices = np.unique(changed_sets, axis=0, return_inverse=True)
        units_by_set = np.stack(
            [_compute_step(components, recipe, grid, flood, round, messages[is_in_set]) for is_in_set in distinct_sets]
        )
        units[has_changed, index] = units_by_set[set_indices.reshape(-1, 2)]
    # The old and the new step stay apart, because normal directions are rounded to the grid after scaling.
    signs = np.tile([-1, 1], (peer_count, len(rounds)))  # subtracts each old step, and adds each new one
    return Moves(
        steps=rounds.repeat(2),
        origins=np.zeros(2 * len(rounds), np.int64),  # an aggregate counts as the message of client 0
        units=units.reshape(*signs.shape, recipe.samples),
        times=signs,
    )


def _compute_step(
    components: Components, recipe: Recipe, grid: Grid, flood: Flood, round: int, messages: Array
) -> Array:
    """Return the grid units int64[s] of the step that these messages of a round lead to."""
    if not len(messages):
        return np.zeros(recipe.samples, np.int64)
    decision = decide_round(components, recipe, round, flood.origins[messages], flood.contents[messages])
    aggregate = build_round_message(components, recipe, decision)
    units: Array = compute_units(recipe, grid, round, aggregate.clients, aggregate.numbers).sum(0)
    return units
