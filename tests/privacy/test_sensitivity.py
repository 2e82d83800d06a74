"""What each mechanism releases before its noise changes by at most the sensitivity, for extreme neighbours.

The sums of synthetic tables are in tests/plugins/tables/synthetic/test_tabular.py.
"""

from dataclasses import replace

import pytest
import torch

from fedgen.clients.client_failures import train_survivors
from fedgen.contracts import Samples
from fedgen.federation import Federation

CLIP = 0.3
X = torch.rand(5, 1, 8, 8, generator=torch.Generator().manual_seed(0))
Y = torch.arange(5)
WITH_OUTLIER = torch.cat([X, torch.full((1, 1, 8, 8), -1e3)]), torch.tensor([*Y, 3])


def block_with(federation, start, x, y, round):
    block = federation.block(torch.tensor([0]), start, {}, round)
    return replace(block, samples=Samples.of(x[None], y[None]), counts=torch.tensor([len(y)]))


def sent(federation, x, y, round=0):
    """Return the reply of a client with these samples. Its noise is repeatable, and so cancels in a difference."""
    broadcast = federation.method.broadcast(federation.method.initial_state(0), round)
    update = train_survivors(federation, broadcast, block_with(federation, broadcast.start, x, y, round))[0]
    return update.rows[0]


@pytest.mark.parametrize("method", ["sgd", "scaffold"])
def test_an_added_client_moves_the_sum_by_the_clip(method, tiny):
    privacy = {"epsilon": 2.0, "unit": "participant", "clip": CLIP, "noise": "repeatable"}
    federation = Federation(tiny(privacy=privacy, training={"method": method}))
    assert float(sent(federation, *WITH_OUTLIER).norm()) == pytest.approx(CLIP, rel=1e-5)


@pytest.mark.parametrize("release", ["central", "local"])
def test_replaced_data_move_an_update_by_at_most_twice_the_clip(release, tiny):
    privacy = {"release": {"name": release, "clip": CLIP, "multiplier": 0.01}, "noise": "repeatable"}
    federation = Federation(tiny(privacy=privacy))
    change = sent(federation, 1e3 * X[:1], Y[:1]) - sent(federation, -1e3 * X[:1], Y[:1])
    assert CLIP < change.norm() <= 2 * CLIP


def test_an_added_sample_moves_the_gradient_sum_of_dp_sgd_by_the_clip(tiny):
    federation = Federation(tiny(privacy={"epsilon": 2.0, "unit": "sample", "clip": CLIP, "noise": "repeatable"}))
    trainer = federation.learner.trainer
    trainer = replace(trainer, noisy=replace(trainer.noisy, rate=1.0, multiplier=0.0))
    start = federation.method.initial_state(0)["model"]
    without, added = (trainer.train(block_with(federation, start, *data, 0)).rows for data in ((X, Y), WITH_OUTLIER))
    change = (added - without).norm() * trainer.noisy.batch_size / trainer.optimizer.lr
    assert float(change) == pytest.approx(CLIP, rel=1e-3)


def test_an_added_sample_moves_ggeurs_sums_by_their_sensitivities(tiny):
    wrapper = {"name": "ggeur", "epsilon": 2.0, "clip": CLIP, "upload": "second_moment"}
    federation = Federation(tiny(training={"wrappers": [wrapper]}, privacy={"noise": "repeatable"}))
    change = sent(federation, *WITH_OUTLIER, round=-1) - sent(federation, X, Y, round=-1)
    norms = {name: float(part.norm()) for name, part in federation.method.encoding.layout.view(change).items()}
    assert (norms["count"], norms["sum"]) == pytest.approx((1, CLIP), rel=0.01)
    assert CLIP**2 / 2 < norms["second"] <= CLIP**2
