"""An exchange gets the reduction that its experiment needs, and every sum is that of the admitted updates."""

from dataclasses import replace

import pytest
import torch

from fedgen.clients import reduction as reductions
from fedgen.clients.cohort import ExchangeInputs, SentUpdates, admit_block
from fedgen.clients.reduction import Float32Sum, Float64Sum, KeepRows, SecureSum, reduction_of
from fedgen.contracts import Broadcast, Layout
from fedgen.federation import Federation
from fedgen.privacy.fixed_point import off_grid

SMALL, LARGE = Layout({"weight": (2,)}), Layout({"weight": (reductions.FLOAT32_COLUMNS,)})
ATTACKED = {"byzantine": {"attack": "sign_flip", "clients": [1]}}

CHOICES = {
    "mean": ({}, SMALL, "aggregate", Float64Sum(sums_during_training=True)),
    "large": ({}, LARGE, "aggregate", Float32Sum(sums_during_training=True)),
    "unweighted": (ATTACKED, LARGE, "sum", Float64Sum(weighted=False)),
    "attacked": (ATTACKED, SMALL, "aggregate", Float64Sum(sums_during_training=True, with_honest=True)),
    "compressed": ({"training": {"compression": "sign"}}, SMALL, "aggregate", Float64Sum()),
    "noisy": ({"privacy": {"release": "local"}}, LARGE, "aggregate", Float64Sum()),
    "secure": ({"privacy": {"sums": "secure"}}, LARGE, "aggregate", SecureSum()),
    "robust": ({"aggregation": {"rule": "median"}}, SMALL, "aggregate", KeepRows()),
}


@pytest.mark.parametrize("case", CHOICES)
def test_the_reduction_follows_from_the_experiment_and_the_broadcast(case, tiny):
    tables, layout, reduce, expected = CHOICES[case]
    broadcast = Broadcast(torch.zeros(layout.size), layout, reduce=reduce)
    assert reduction_of(Federation(tiny(**tables)), broadcast) == expected


@pytest.mark.parametrize("kind", [Float64Sum, Float32Sum, SecureSum])
def test_a_sum_leaves_out_rejected_updates_and_its_honest_part_the_attackers(kind, tiny):
    federation = Federation(tiny(**ATTACKED))
    rows = torch.tensor([[torch.nan, 0], [1, 2], [4, 8], [16, 32]])
    weights = torch.tensor([1, 2, 3, 4], dtype=torch.float64)
    sent = SentUpdates(clients=torch.arange(4), rows=rows, weights=weights)
    weighted = kind(with_honest=True)
    for reduction, expected in (
        (weighted, [[78, 156], [76, 152]]),
        (replace(weighted, weighted=False), [[21, 42], [20, 40]]),
    ):
        block = admit_block(federation, ExchangeInputs(0, Broadcast(torch.zeros(2), SMALL), reduction), sent)
        leaf = reduction.leaf(block.total, block.honest)
        assert block.report.rejected == {0: "update is not finite"}
        assert (off_grid(leaf) if kind is SecureSum else leaf).tolist() == expected
        assert leaf.nbytes == reduction.leaf_bytes(SMALL.size)
