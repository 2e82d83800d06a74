"""Aggregation rules without a server: a round's step is a function of the set of its messages that a peer counts.

When that set changes, because a message arrives late or a conflicting one cancels it, the peer subtracts the step of
the old set and adds that of the new one. Both are whole grid units, so peers with the same sets have the same bits.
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
from fedgen.spsa.commutative import units_of
from fedgen.spsa.flooding import Flood, Moves
from fedgen.spsa.recipe import Grid, Recipe
from fedgen.spsa.replica import Received
from fedgen.spsa.shared import aggregate_message, derivatives_layout


def check_quorum(components: Components) -> None:
    """Refuse a bound f with which f silent peers would stop all training."""
    peers, section = components.run_info.clients, components.experiment.aggregation
    if peers - section.f < (needed := components.quorum(0).needed):
        raise SettingError(
            f"aggregation.rule {within(section.rule, section.wrappers)} needs {needed} messages of a round to tolerate "
            f"aggregation.f = {section.f}, but only {max(0, peers - section.f)} of the {peers} peers are sure to send "
            "one; lower aggregation.f, choose another rule or raise data.clients"
        )


def decide_round(components: Components, recipe: Recipe, round: int, origins: Array, derivatives: Array) -> Decision:
    """Admit the derivatives[n, k] of origins[n], which are in ascending order, and prepare their aggregation."""
    senders = torch.from_numpy(origins)
    context = components.context(torch.zeros(recipe.samples), derivatives_layout(recipe), senders, round)
    rows = LocalRows(torch.tensor(derivatives, dtype=torch.float32), components.slice_width)
    return decide(components.rule, rows, components.run_info.weights[senders], context, components.limits())


def message_of(components: Components, recipe: Recipe, decision: Decision) -> Received:
    """Return the quantised aggregate of a round, or no message if the rule has too few rows."""
    if not decision.quorum.met:
        return Received(np.zeros(0, np.int64), np.zeros((0, recipe.samples), np.int8))
    if decision.aggregation.memory:
        raise FedgenError(
            f"{type(components.rule).__name__}.aggregate returns a memory, but peers aggregate a round again whenever "
            'one of its messages arrives; choose a rule without memory, or set federation.mode = "star"'
        )
    share = float(decision.weights.sum() / components.run_info.weights.sum())
    return aggregate_message(recipe, decision.aggregation.aggregate, share)


def changed_steps(components: Components, recipe: Recipe, grid: Grid, flood: Flood, applied: Array) -> Moves:
    """Return the moves that replace each peer's steps for the messages applied bool[N, m] by those that it counts."""
    counted = flood.counted
    rounds = np.unique(flood.steps[(counted != applied).any(0)])
    units = np.zeros((len(counted), len(rounds), 2, recipe.samples), np.int64)
    for place, round in enumerate(rounds.tolist()):
        messages = np.flatnonzero(flood.steps == round)
        sets = np.stack([applied[:, messages], counted[:, messages]], axis=1)
        changed = (sets[:, 0] != sets[:, 1]).any(1)
        distinct, inverse = np.unique(sets[changed].reshape(-1, len(messages)), axis=0, return_inverse=True)
        steps = np.zeros((len(distinct), recipe.samples), np.int64)
        for step, members in zip(steps, distinct, strict=True):
            if len(chosen := messages[members]):
                decision = decide_round(components, recipe, round, flood.origins[chosen], flood.contents[chosen])
                message = message_of(components, recipe, decision)
                step += units_of(recipe, grid, round, message.clients, message.numbers).sum(0)
        units[changed, place] = steps[inverse.reshape(-1, 2)]
    # The old and the new step stay apart, because normal directions are rounded to the grid after scaling.
    times = np.tile([-1, 1], (len(counted), len(rounds)))
    origins = np.zeros(2 * len(rounds), np.int64)
    return Moves(rounds.repeat(2), origins, units.reshape(*times.shape, recipe.samples), times)
