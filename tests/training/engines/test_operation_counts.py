"""The counts of operations by which an engine is chosen."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.training.engines.operation_counts import PASSES, count_conv_operations


def test_convolutions_count_the_same_under_lora():
    module = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Flatten(), nn.Linear(16, 2))
    samples = TensorDataset(torch.rand(10, 3, 4, 4), torch.arange(10) % 2)
    data = {"train": samples, "clients": 2, "partition": "iid"}
    for trained in ("all", "lora"):
        experiment = Experiment(
            data=data, model={"name": module, "trained": trained}, training={"engine": "sequential"}
        )
        assert count_conv_operations(Federation(experiment).learner.model, samples.tensors[0]) == PASSES * 2 * 16 * 27
