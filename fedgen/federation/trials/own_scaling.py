"""Trials of `training.compute_loss`, which find out how the model has to scale its inputs and its gradients."""

import torch
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.scaling import Scaling
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.federation.custom_training import load_task_functions
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.models.base.model_scaling import linear_layers
from fedgen.models.custom_task import CustomTask
from fedgen.settings.experiment import Experiment

SAMPLES = 64

CHANGED = 3.0
"""The factor in a column's deviation from which it counts as scaled. Noise and mixup stay below it."""


def scales_inputs_itself(experiment: Experiment, dataset: Dataset, scaling: Scaling, is_private: bool) -> bool:
    """Return whether the first linear layer gets other inputs than the function, so that they must not be scaled."""
    seen: list[Tensor] = []
    with own_global_generators(), suppress_unless_bug():  # later trials explain errors
        seed_global_generators(0)
        if is_private:  # the answer must depend on no sample
            x = scaling.restored(torch.rand(SAMPLES, *dataset.input_shape)).float()
            y = dataset.y.new_zeros(SAMPLES, *dataset.y.shape[1:])
        else:
            rows = torch.arange(SAMPLES) * len(dataset.y) // SAMPLES
            x, y = dataset.x[rows].float(), dataset.y[rows]
        network = registry.build("model", experiment.model.name, experiment.model.params)
        module = network.module(dataset.input_shape, dataset.targets.outputs)
        first = module.get_submodule(linear_layers(module)[0])
        first.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].detach().clone()))
        _compute_loss(experiment, module, x, y)
    if not seen or len(seen[0]) < SAMPLES:
        return False
    ratios = (seen[0].std(0) / x.std(0))[(x != x[0]).any(0)]
    return bool(((ratios > CHANGED) | ((ratios > 0) & (ratios < 1 / CHANGED))).any())


def loss_of_outputs(experiment: Experiment, dataset: Dataset, is_private: bool, outputs: Tensor, y: Tensor) -> Tensor:
    """Return the function's loss for the targets y[b, ...], under a model that gives these outputs."""
    x = torch.ones(len(y), *dataset.input_shape) if is_private else dataset.x[torch.zeros(len(y), dtype=torch.long)]
    module = nn.Identity()
    module.register_forward_hook(lambda *_: outputs)
    return _compute_loss(experiment, module, x, y)


def _compute_loss(experiment: Experiment, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    training = experiment.training
    compute_loss, collate = load_task_functions(training, experiment.data.collate)
    with cuda_as_host(training.on_gpu):
        loss: Tensor = CustomTask(compute_loss, collate, None, len(y), training.batch_weight)(module, x, y)["loss"]
    return loss
