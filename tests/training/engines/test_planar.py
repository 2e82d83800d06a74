"""The engine "planar", which trains on channels-first images, and when "auto" chooses it."""

from functools import partial

import pytest
import torch
from torch import nn
from training_tasks import task_of

from benchmarks.helpers.networks import LeNet5, ResNet8
from fedgen import registry
from fedgen.evaluation.losses import cross_entropy
from fedgen.models.model import Model
from fedgen.training.engines.choose import choose_engine
from fedgen.training.engines.operation_counts import normalises_planes
from fedgen.training.optimizers import Sgd

IMAGES = torch.randn(4, 3, 32, 32, generator=torch.Generator().manual_seed(0))  # samples, channels, height, width
CLASSES = torch.arange(4)
ONE_STEP = (None, 1)  # epochs, steps


class Pooled(nn.Sequential):
    """A network that pools as many values as it normalises."""

    def __init__(self) -> None:
        body = [nn.Conv2d(3, 8, 3, padding=1), nn.GroupNorm(2, 8), nn.ReLU(), nn.MaxPool2d(2)]
        super().__init__(*body, nn.Flatten(), nn.Linear(8 * 16 * 16, 10))


def model_of(module: type[nn.Module]) -> Model:
    return Model(module, cross_entropy, {}, channels_last=True)


@pytest.mark.parametrize(("module", "planes"), [(ResNet8, True), (Pooled, False), (LeNet5, False)])
def test_residual_networks_with_group_norm_are_faster_in_planes(module: type[nn.Module], planes: bool) -> None:
    assert normalises_planes(model_of(module), IMAGES) == planes


@pytest.mark.parametrize(
    ("setting", "needs_torch", "engine"),
    [("auto", False, "planar"), ("sequential", False, "sequential"), ("auto", True, "sequential")],
)
def test_auto_chooses_planar_only_on_the_cpu(setting: str, needs_torch: bool, engine: str) -> None:
    choose = partial(choose_engine, setting, model_of(ResNet8), IMAGES, CLASSES, needs_torch, largest=1_000)
    assert choose(batch_size=32) == (engine, "")


@pytest.mark.parametrize("engine", ["planar", "sequential"])
def test_planar_modules_get_contiguous_channels_first_inputs(engine: str) -> None:
    task = task_of("cnn", counts=[4], optimizer=Sgd(), batch_size=2, length=ONE_STEP, seed=0)
    seen = []
    task.model.scratch.register_forward_pre_hook(lambda module, inputs: seen.append(inputs[0].is_contiguous()))
    registry.build("engine", engine, {}).train(task)
    assert seen == [engine == "planar"]
