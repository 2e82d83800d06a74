"""Rows that are drawn again are independent of those of other seeds."""

import torch

from fedgen.server.samples.trained import rejection_sample


def draw(labels, seed):
    return torch.randn(len(labels), 2, generator=torch.Generator().manual_seed(seed))


def test_seeds_share_no_row_and_accepted_rows_stay():
    labels = torch.zeros(200, dtype=torch.int64)
    first, second = (
        rejection_sample(draw, lambda x, y: (x[:, 0] > 0).numpy(), labels, seed, None).x for seed in (0, 1)
    )
    assert not {*map(tuple, first.tolist())} & {*map(tuple, second.tolist())}
    is_accepted = draw(labels, 0)[:, 0] > 0
    assert torch.equal(first[is_accepted], draw(labels, 0)[is_accepted])
