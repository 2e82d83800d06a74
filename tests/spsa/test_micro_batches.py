"""SPSA measures the loss of a batch in forward passes of `training.micro_batch_size` samples."""

from dataclasses import replace

import pytest
import torch

from fedgen.federation import Federation
from fedgen.spsa.perturbed_losses import ModuleProbe


def loss_in_passes(federation, x, y):
    probe = ModuleProbe(federation.learner.trainer)
    return probe._compute_batch_loss(probe._split(x, y))


def test_a_micro_batch_whose_samples_all_have_weight_zero_adds_nothing(tiny):
    federation = Federation(tiny(training={"method": "spsa", "steps": None, "micro_batch_size": 2}))
    model, x, y = federation.learner.model, federation.dataset.x[:4], torch.tensor([0, 0, 1, 2])
    vars(model)["objectives"] = (replace(model.objectives[0], weigh=lambda y: y),)
    with torch.no_grad():
        whole = float(model.batch_loss(model.scratch, x, y))
        assert loss_in_passes(federation, x, y) == pytest.approx(whole)


@pytest.mark.parametrize("weigh", [None, lambda y: y + 1], ids=["mean", "weighted"])
def test_micro_batches_give_the_loss_of_the_whole_batch(weigh, tiny):
    federation = Federation(tiny(training={"method": "spsa", "steps": None, "micro_batch_size": 5}))
    model, x, y = federation.learner.model, federation.dataset.x[:16], federation.dataset.y[:16]
    vars(model)["objectives"] = (replace(model.objectives[0], weigh=weigh),)
    sizes = []
    with torch.no_grad():
        whole = float(model.batch_loss(model.scratch, x, y))
        model.scratch.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
        assert loss_in_passes(federation, x, y) == pytest.approx(whole)
    assert (federation.engine, sizes) == ("sequential", [5, 5, 5, 1])
