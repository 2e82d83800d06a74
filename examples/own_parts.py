"""A custom method, rule and attack in one file.

fedgen run examples/own_parts.toml
"""

from dataclasses import dataclass, replace

import torch

from fedgen.attacks.base import BaseAttack, Distort
from fedgen.methods.sgd import LocalSgd


@dataclass(frozen=True, kw_only=True)
class Careful(LocalSgd):
    """FedAvg in which clients with less diverse labels scale their updates down."""

    least: float = 0.5

    def client_update(self, broadcast, block):
        update = super().client_update(broadcast, block)  # rows[n, d]: one for each client of the block
        kinds = torch.tensor([len(y[seen].unique()) for y, seen in zip(block.y, block.mask, strict=True)])
        share = self.least + (1 - self.least) * kinds / self.run_info.targets.classes
        return replace(update, rows=update.rows * share[:, None].to(update.rows.device))


def middle(updates, f):
    """Return the coordinate-wise median of updates[n, d]."""
    return updates.sort(0).values[(len(updates) - 1) // 2]  # torch.median has no deterministic GPU kernel


class Backwards(BaseAttack):
    """Byzantine clients send a step uphill."""

    def corrupt(self, rows, attack_context):
        return rows.map(Distort.of(attack_context, uphill)), attack_context.weights, attack_context.memory


def uphill(updates, columns):
    """Replace updates[n, w], a slice of coordinates of the Byzantine clients' updates."""
    return -updates.sign()
