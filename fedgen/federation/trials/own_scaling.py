"""Finds out whether `training.compute_loss` scales its inputs itself, so that the model must not do it again."""

from __future__ import annotations

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.federation.custom_training import load_function
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.models.base.model_scaling import linear_layers
from fedgen.models.custom_task import CustomTask
from fedgen.settings.experiment import Experiment

SAMPLES = 64

CHANGED = 3.0
"""The factor in a column's deviation from which it counts as scaled. Noise and mixup stay below it."""


def scales_inputs_itself(experiment: Experiment, dataset: Dataset, scaling: Scaling) -> bool:
    """Call the function on made-up samples with this scaling, and look at what the first linear layer gets."""
    training = experiment.training
    compute_loss = load_function("training.compute_loss", training.compute_loss, "model", "batch")
    collate = load_function("data.collate", experiment.data.collate, "samples")
    seen: list[Tensor] = []
    with own_global_generators(), cuda_as_host(training.on_gpu), suppress_unless_bug():  # later trials explain errors
        seed_global_generators(0)
        x = scaling.restored(torch.rand(SAMPLES, *dataset.input_shape)).float()
        network = registry.build("model", experiment.model.name, experiment.model.params)
        module = network.module(dataset.input_shape, dataset.targets.outputs)
        first = module.get_submodule(linear_layers(module)[0])
        first.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].detach().clone()))
        assert compute_loss is not None
        task = CustomTask(compute_loss, collate, None, SAMPLES, training.batch_weight)
        task(module, x, dataset.y.new_zeros(SAMPLES, *dataset.y.shape[1:]))
    if not seen or len(seen[0]) < SAMPLES:
        return False
    ratios = seen[0].std(0) / x.std(0)
    return bool(((ratios > CHANGED) | ((ratios > 0) & (ratios < 1 / CHANGED))).any())
