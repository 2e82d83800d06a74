"""Tests whether a custom attack poisons each client's samples independently of the other clients of its block."""

from collections.abc import Callable

import torch
from torch import Tensor

from fedgen.basics.debugging import is_debugging
from fedgen.basics.used_settings import mark_used
from fedgen.contracts import Block
from fedgen.custom.origin import has_custom_hook
from fedgen.federation.components import Components


def poison_mixes_clients(components: Components, block: Block, part_of: Callable[[Block, Tensor], Block]) -> bool:
    """Return whether a Byzantine client gets other samples in this block than alone, in part_of(block, [row])."""
    attack = components.attack
    if not has_custom_hook(attack, "poison"):
        return False
    byzantine = components.byzantine_among(block.clients, block.round)
    if not byzantine.any():
        return False
    mark_used("byzantine.attack")  # it may change the block in any way
    if len(block.clients) == 1:
        return False
    if is_debugging():  # which makes no trial
        return True

    # Poison the whole block, and cut its inputs and its targets into one piece per client.
    mask = byzantine.to(block.start.device)
    poisoned_block = components.attack_units.poison(attack, block, mask)
    sample_indices = poisoned_block.samples.index[poisoned_block.mask]
    x_and_y_by_client = [
        part.split(poisoned_block.counts.tolist()) for part in poisoned_block.samples.take(sample_indices)
    ]

    # Poison each Byzantine client again in a block of its own, and compare.
    for row in byzantine.nonzero().flatten().tolist():
        poisoned_alone = components.attack_units.poison(attack, part_of(block, torch.tensor([row])), mask[row, None])
        samples = poisoned_alone.samples.take(poisoned_alone.samples.index[poisoned_alone.mask])
        if not all(
            torch.equal(when_alone, by_client[row])
            for when_alone, by_client in zip(samples, x_and_y_by_client, strict=True)
        ):
            return True
    return False
