"""A backdoor in a single hidden unit, written against the rule `auto` behind `rare_inputs`."""

from dataclasses import dataclass
from functools import partial
from math import prod
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor
from torch.nn.functional import normalize

from fedgen.aggregation.input_moments import RIDGE, TINY, input_moments, rarities, typical_moment
from fedgen.aggregation.rare_inputs import MOST_OUTPUTS, RareInputs, SelectColumnRanges, model_weights
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.base import Replace, wide
from fedgen.attacks.omniscient import honest_mean
from fedgen.basics.classification import Classification
from fedgen.basics.run_once import Collect, run_once
from fedgen.contracts import AttackContext, Columns, Rows
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.registry import register
from fedgen.rows import inside

STRENGTHS = tuple(2 * 0.6**power for power in range(8))
"""The lengths of the incoming change that are tried against the filter, in median honest deviations."""

DISGUISE = 0.7
"""The length of the sender's own deviation, in the same unit."""

MARGIN = 0.9
"""The fraction of the filter's default thresholds that the attacker's scores may reach."""


@register("attack", "neuron_backdoor")
@dataclass(frozen=True, kw_only=True)
class NeuronBackdoor(Backdoor):
    """One attacker turns one hidden unit into a detector of the trigger, as fast as `rare_inputs` lets it.

    All attackers train on poisoned data, which shows them the trigger's direction among the inputs of the last hidden
    layer, and the unit that responds to it most. They send the honest mean, so they share no rare direction. Only the
    one with the lowest number deviates, and only in the last two layers. As a disguise, it adds its own deviation
    without the trigger's direction. It then adds that direction to the unit's incoming weights, with up to twice the
    length of an honest deviation, but no more than keeps its scores in `rare_inputs` below the thresholds. To the
    unit's outgoing weights it adds the attackers' mean deviation, with `boost` times that length.

    The attack uses two weaknesses of the filter: it gives all units of a layer about the same weight, and it does not
    examine the output layer. Without honest rows or without a hidden layer, the updates are sent as they were trained.

    Source: fedgen's own attack on `rare_inputs`.
    """

    boost: Annotated[
        float, Field(gt=0, description="change of the unit's outgoing weights, in median honest deviations")
    ] = 1.0
    omniscient: ClassVar[bool] = True
    min_honest: ClassVar[int] = 2
    label: ClassVar[str] = "neuron_backdoor"

    classification = Classification("omniscient", free=(*Backdoor.classification.free, "boost"))

    def corrupt(self, updates: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, Tensors]:
        byzantine, context = attack_context.byzantine, attack_context.context
        layers = [context.layout.columns[name] for name in model_weights(context.layout)[-2:]]
        if byzantine.all() or not byzantine.any() or len(layers) < 2:
            return updates, attack_context.weights, attack_context.memory
        parts, shapes = zip(*layers, strict=True)
        sender = int(context.clients.where(byzantine, context.clients.max() + 1).argmin())
        changes = run_once(
            partial(self._changes, shapes, byzantine, sender), updates.map(SelectColumnRanges(parts)).collect
        )
        planted = PlantChanges(~byzantine, sender, tuple(zip(parts, changes, strict=True)))
        return updates.map(Replace.of(attack_context, planted)), attack_context.weights, attack_context.memory

    def _changes(
        self, shapes: tuple[tuple[int, ...], ...], byzantine: Tensor, sender: int, collect: Collect
    ) -> list[Tensor]:
        """Return what the sender adds to the honest mean in the hidden and in the output layer, as flat tensors."""
        rows, sizes = wide(on_host(collect())).float().nan_to_num(0, 0, 0), [prod(shape) for shape in shapes]
        deviations = rows - rows[~byzantine].mean(0)
        length = deviations[~byzantine].norm(dim=1).median()
        disguise = DISGUISE * length * normalize(deviations[sender], dim=0)
        hidden = canonical(rows[:, : sizes[0]].unflatten(1, (shapes[0][0], -1)))
        incoming, outgoing = (
            part.view(shape[0], -1) for part, shape in zip(disguise.split(sizes), shapes, strict=True)
        )
        unit, trigger, detector = _find_trigger(hidden, byzantine)
        incoming = incoming - torch.outer(incoming @ detector, trigger)
        incoming[unit] += _unnoticed(hidden, byzantine, incoming, unit, length * normalize(trigger, dim=0))
        # A unit of a convolution feeds several inputs of the output layer.
        fed = torch.arange(outgoing.shape[1]) * len(incoming) // outgoing.shape[1] == unit
        push = deviations[byzantine, sizes[0] :].mean(0).view_as(outgoing) * fed
        return [incoming.flatten(), outgoing.flatten() + self.boost * length * normalize(push.flatten(), dim=0)]


def _find_trigger(layer: Tensor, byzantine: Tensor) -> tuple[int, Tensor, Tensor]:
    """Find the attackers' rarest input direction in the updates layer[n, units, inputs].

    Returns the unit that responds to it most, the direction [inputs], and a vector [inputs] whose inner product with a
    row is the amount of that direction in it.
    """
    moments, basis = input_moments(layer, 0)
    values, vectors = typical_moment(moments[~byzantine], RIDGE / layer.shape[2])
    whitening, deviation = basis @ (vectors * values.rsqrt()), layer[byzantine].mean(0) - layer[~byzantine].mean(0)
    left, sizes, right = torch.linalg.svd(deviation @ whitening, full_matrices=False)
    sign = 1 if (left[:, 0] @ deviation).sum() > 0 else -1  # a trigger is assumed to raise inputs
    responses = sign * left[:, 0]
    return int(responses.argmax()), responses @ deviation, sign * whitening @ right[0] / sizes[0].clamp_min(TINY)


def _unnoticed(layer: Tensor, byzantine: Tensor, disguise: Tensor, unit: int, change: Tensor) -> Tensor:
    """Return the largest multiple of a unit's change[inputs] with which the sender passes the filter's thresholds."""
    first = max(0, unit + 1 - MOST_OUTPUTS)
    seen = slice(first, first + MOST_OUTPUTS)
    sent, sender = layer[:, seen].clone(), int(byzantine.int().argmax())
    sent[byzantine] = mean = layer[~byzantine, seen].mean(0)
    limits = MARGIN * torch.tensor([RareInputs.solo_threshold, RareInputs.threshold])
    for strength in STRENGTHS:
        sent[sender] = mean + disguise[seen]
        sent[sender, unit - first] += strength * change
        if (rarities(sent, 0)[sender] < limits).all():
            return strength * change
    return torch.zeros_like(change)


@dataclass(frozen=True)
class PlantChanges:
    """Maps chunk[n, c] to n copies of the honest mean, and adds the changes of some columns to the sender's."""

    honest: Tensor
    sender: int
    changes: tuple[tuple[Columns, Tensor], ...]

    def __call__(self, chunk: Tensor, columns: Columns) -> Tensor:
        sent = honest_mean(chunk, self.honest).repeat(len(chunk), 1)
        for part, change in self.changes:
            sent[self.sender, inside(part, columns)] += change[inside(columns, part)].to(sent)
        return sent
