"""The attack `drift` adds a slow offset against the honest trend."""

import torch

from fedgen.aggregation.mean import Mean
from fedgen.attacks.drift import Drift
from fedgen.contracts import AttackContext, Context
from fedgen.rows import LocalRows


def test_the_offset_opposes_the_average_of_past_honest_updates():
    updates = torch.randn(3, 5, 100, generator=torch.Generator().manual_seed(0))
    byzantine, memory = torch.arange(5) == 0, {}
    for round, rows in enumerate(updates):
        attack_context = AttackContext(
            byzantine, torch.ones(5).double(), Context.of_rows(rows, 1, round=round), Mean(), memory
        )
        sent, _, memory = Drift(strength=2.0).corrupt(LocalRows(rows, 64), attack_context)
    trend, honest = updates[:, 1:].mean((0, 1)), updates[-1, 1:]
    spread = (honest - honest.mean(0)).square().sum(1).mean().sqrt()
    torch.testing.assert_close(sent.collect()[0], updates[-1, 0] - 2 * spread * trend / trend.norm())
