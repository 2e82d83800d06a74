"""Gives an attack class of the user's the table's own numbers, where training uses samples that were scaled once."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from fedgen.basics.scaling import Scaling
from fedgen.contracts import Attack, Block
from fedgen.contracts.samples import Making

Triggered = tuple[Tensor, Tensor] | None


def in_own_units(attack: Attack, scaling: Scaling) -> Attack:
    """Convert the samples of the attack's `poison` and `triggered` both ways, in place, and return the attack."""
    if type(attack).poison is not Attack.poison and not isinstance(attack.poison, _Poison):
        vars(attack)["poison"] = _Poison(attack.poison, scaling)
    if type(attack).triggered is not Attack.triggered and not isinstance(attack.triggered, partial):
        vars(attack)["triggered"] = partial(_triggered, attack.triggered, scaling)
    return attack


@dataclass
class _Poison:
    """`pools` has the scaled and the restored samples of the last call, which are those of every block."""

    poison: Callable[[Block, Tensor], Block]
    scaling: Scaling
    pools: tuple[Tensor, Tensor] | None = None

    def __post_init__(self) -> None:
        self.__module__ = self.poison.__module__  # by which `is_custom` recognises custom code

    def __call__(self, block: Block, byzantine: Tensor) -> Block:
        pool = block.samples.pool_x
        scaling = self.scaling.on(pool.device)
        if self.pools is None or self.pools[0] is not pool:
            self.pools = pool, scaling.restored_exactly(pool)
        poisoned = self.poison(replace(block, samples=replace(block.samples, pool_x=self.pools[1])), byzantine)
        samples, change = poisoned.samples, poisoned.samples.change
        if change is not None and change.x is not None:
            change = replace(change, x=partial(_changed, change.x, scaling))
        pool = pool if samples.pool_x is self.pools[1] else scaling.scaled(samples.pool_x)
        return replace(poisoned, samples=replace(samples, pool_x=pool, change=change))


def _changed(change: Making, scaling: Scaling, x: Tensor, positions: Tensor) -> Tensor:
    return scaling.scaled(change(scaling.restored_exactly(x), positions))


def _triggered(triggered: Callable[[Tensor, Tensor], Triggered], scaling: Scaling, x: Tensor, y: Tensor) -> Triggered:
    scaling = scaling.on(x.device)
    raw = scaling.restored_exactly(x)
    if (result := triggered(raw.clone(), y)) is None:
        return None
    new_x = scaling.scaled(result[0])
    return torch.where(result[0] == raw, x, new_x) if new_x.shape == x.shape else new_x, result[1]
