"""Lets a custom attack work on a table's own numbers, although the run holds and trains on scaled samples.

A sample is in its *own units* if it has the numbers of the user's table, such as an age of 65. Only two hooks of an
attack get samples: `poison` and `triggered`. Their inputs are converted to own units, and their results are scaled.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial, update_wrapper

import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.contracts import Attack, Block
from fedgen.contracts.samples import Making

type Triggered = tuple[Tensor, Tensor] | None
"""The inputs with a trigger and the attacker's labels, or None if the attack has no trigger."""


def in_own_units(attack: Attack, scaling: Scaling) -> Attack:
    """Make the attack's `poison` and `triggered` take and return scaled samples, in place, and return the attack.

    As with the seeded hooks of `fedgen.custom.seeding`, a wrapper in the instance shadows the method of the class.
    """
    converter = UnitConverter(scaling)
    for name, call_converted in (("poison", converter.poison), ("triggered", converter.triggered)):
        hook = getattr(attack, name)
        is_overridden = getattr(type(attack), name) is not getattr(Attack, name)
        is_converted = isinstance(hook, partial)  # as when `Attack.adapted` returns the attack itself
        if is_overridden and not is_converted:
            wrapper = partial(call_converted, hook)
            # `has_custom_hook` recognises custom code by its module, which the wrapper therefore takes from the hook.
            vars(attack)[name] = update_wrapper(wrapper, hook, assigned=("__module__",), updated=())
    return attack


@dataclass(frozen=True)
class PoolInBothUnits:
    """The inputs [s, ...] from which blocks gather their samples, both scaled and in own units."""

    scaled: Tensor
    own: Tensor


class UnitConverter:
    """Calls the hooks of an attack with samples in own units, and scales the samples that they return."""

    def __init__(self, scaling: Scaling) -> None:
        self._scaling = scaling
        self._last_pool: PoolInBothUnits | None = None  # all blocks share one pool, so it is converted only once

    def poison(self, hook: Callable[[Block, Tensor], Block], block: Block, byzantine: Tensor) -> Block:
        """Return the block of scaled samples that an attack's `poison` makes of this one."""
        scaled_pool = block.samples.pool_x
        scaling = self._scaling.on(scaled_pool.device)
        if self._last_pool is None or self._last_pool.scaled is not scaled_pool:
            self._last_pool = PoolInBothUnits(scaled_pool, scaling.restored_exactly(scaled_pool))
        own_pool = self._last_pool.own

        own_block = replace(block, samples=replace(block.samples, pool_x=own_pool))
        poisoned = hook(own_block, byzantine)

        # The attack may have replaced the pool, or added a change that is applied whenever samples are read.
        samples = poisoned.samples
        if samples.pool_x is not own_pool:
            scaled_pool = scaling.scaled(samples.pool_x)
        change = samples.change
        if change is not None and change.x is not None:
            change = replace(change, x=partial(_change_in_own_units, change.x, scaling))
        return replace(poisoned, samples=replace(samples, pool_x=scaled_pool, change=change))

    def triggered(self, hook: Callable[[Tensor, Tensor], Triggered], x: Tensor, y: Tensor) -> Triggered:
        """Return the scaled inputs and the labels that an attack's `triggered` makes of scaled x[s, ...] and y[s]."""
        scaling = self._scaling.on(x.device)
        own_x = scaling.restored_exactly(x)
        result = hook(own_x.clone(), y)  # the hook may write into its argument
        if result is None:
            return None
        triggered_own_x = result[0]
        triggered_x = scaling.scaled(triggered_own_x)
        if triggered_x.shape == x.shape:  # values outside the trigger must not be rounded by the two conversions
            triggered_x = torch.where(triggered_own_x == own_x, x, triggered_x)
        return triggered_x, result[1]


def _change_in_own_units(change: Making, scaling: Scaling, x: Tensor, positions: Tensor) -> Tensor:
    """Apply a change that expects own units to the scaled samples x[s, ...], and return scaled samples."""
    return scaling.scaled(change(scaling.restored_exactly(x), positions))
