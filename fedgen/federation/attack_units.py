"""Lets a custom attack work on a table's own numbers, although the run holds and trains on scaled samples.

A sample is in its *own units* if it has the numbers of the user's table, such as an age of 65. fedgen calls every hook
of an attack that gets samples through the run's `UnitConverter`. The attack itself is not changed, so its hooks can
call one another in own units.
"""

from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.contracts import Attack, Block
from fedgen.contracts.samples import Making


@dataclass(frozen=True)
class PoolInBothUnits:
    """The inputs [s, ...] from which blocks gather their samples, both scaled and in own units."""

    scaled: Tensor
    own: Tensor


class UnitConverter:
    """Calls the hooks of an attack with samples in own units, and scales the samples that they return.

    Without a scaling it calls them directly, as the samples are not scaled, or the attack knows their scaling.
    """

    def __init__(self, scaling: Scaling | None) -> None:
        self._scaling = scaling
        self._last_pool: PoolInBothUnits | None = None  # all blocks share one pool, so it is converted only once

    def poison(self, attack: Attack, block: Block, byzantine: Tensor) -> Block:
        """Return the block of scaled samples that an attack's `poison` makes of this one."""
        if self._scaling is None or type(attack).poison is Attack.poison:
            return attack.poison(block, byzantine)
        scaled_pool = block.samples.pool_x
        scaling = self._scaling.on(scaled_pool.device)
        if self._last_pool is None or self._last_pool.scaled is not scaled_pool:
            self._last_pool = PoolInBothUnits(scaled_pool, scaling.restored_exactly(scaled_pool))
        own_pool = self._last_pool.own

        own_block = replace(block, samples=replace(block.samples, pool_x=own_pool))
        poisoned = attack.poison(own_block, byzantine)

        # The attack may have replaced the pool, or added a change that is applied whenever samples are read.
        samples = poisoned.samples
        if samples.pool_x is not own_pool:
            scaled_pool = scaling.scaled(samples.pool_x)
        change = samples.change
        if change is not None and change.x is not None:
            change = replace(change, x=partial(_change_in_own_units, change.x, scaling))
        return replace(poisoned, samples=replace(samples, pool_x=scaled_pool, change=change))

    def triggered(self, attack: Attack, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return the scaled inputs and the labels that an attack's `triggered` makes of scaled x[s, ...] and y[s]."""
        if self._scaling is None or type(attack).triggered is Attack.triggered:
            return attack.triggered(x, y)
        scaling = self._scaling.on(x.device)
        own_x = scaling.restored_exactly(x)
        result = attack.triggered(own_x.clone(), y)  # which may write into its argument
        if result is None:
            return None
        triggered_own_x = result[0]
        triggered_x = scaling.scaled(triggered_own_x)
        if triggered_x.shape == x.shape:  # values outside the trigger must not be rounded by the two conversions
            triggered_x = torch.where(triggered_own_x == own_x, x, triggered_x)
        return triggered_x, result[1]

    def changes_inputs(self, attack: Attack, x: Tensor, y: Tensor) -> bool:
        """Return whether an attack changes some of the scaled inputs x[s, ...] on the host, and not only labels."""
        if self._scaling is None:
            return attack.changes_inputs(x, y)
        return attack.changes_inputs(self._scaling.on(x.device).restored_exactly(x), y)


def _change_in_own_units(change: Making, scaling: Scaling, x: Tensor, positions: Tensor) -> Tensor:
    """Apply a change that expects own units to the scaled samples x[s, ...], and return scaled samples."""
    return scaling.scaled(change(scaling.restored_exactly(x), positions))
