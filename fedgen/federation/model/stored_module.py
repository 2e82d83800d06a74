"""Rebuilds the torch module of a run from its stored tensors."""

import torch
from torch import nn

from fedgen.contracts.dataset import Dataset
from fedgen.custom.weight_copies import converted_weights, load_4_bit_weights
from fedgen.errors import SettingError
from fedgen.federation.model.module_factory import build_module_factory
from fedgen.federation.model.unprobed_model import is_pretrained, model_without_measures
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.hub.centred_head import plain_names
from fedgen.models.hub.task_modules import without_wrapper
from fedgen.models.model import Model
from fedgen.models.quantised import unpack
from fedgen.models.shared_weights import MadeAhead
from fedgen.models.shifts import add_missing_biases
from fedgen.models.weightless_copies import copy_module
from fedgen.parameters import Tensors
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


def module_with(experiment: Experiment, example_data: Dataset, tensors: Tensors, where: str) -> nn.Module:
    """Build the module in evaluation mode from `tensors`, read from `where`. Missing ones keep their initial values."""
    # If the file has only the trained tensors, the model supplies the others.
    if experiment.model.save_trained_only:
        model = model_without_measures(experiment, example_data, Streams(experiment.experiment.seed))
        is_row = {name: tuple(tensor.shape) for name, tensor in tensors.items()} == model.layout.shapes
        if is_row and (model.has_frozen_weights or not model.scaling):  # else the scaling is folded in already
            tensors = model.state_dict(model.layout.flatten(tensors))
        elif tensors.keys() == {*plain_names(model.skeleton, model.layout.shapes)} != model.layout.shapes.keys():
            tensors = _with_merged_head(model, tensors)

    # The run's seed gives missing tensors the initial values that they had in the run.
    with isolated_rng():
        seed_rng(Streams(experiment.experiment.seed).seed_for("initial_model", 0))
        maker = build_module_factory(experiment, example_data, mapped=True)
        module = maker()
    add_missing_biases(module, tensors)
    if is_pretrained(experiment.model):
        module = _adopt_tensors(unpack(module), tensors).float()
    if isinstance(maker, MadeAhead):  # `Module.cpu` would leave the scales of quantised weights on their GPU
        module = copy_module(module, converted_weights(module, module.parameters(), torch.Tensor.cpu))

    try:
        tensors = load_4_bit_weights(without_wrapper(module), tensors)
        unexpected = module.load_state_dict(tensors, strict=False).unexpected_keys
    except RuntimeError as error:
        why = " ".join(str(error).split())
        raise SettingError(f"{where} does not fit the model {experiment.model.name!r} ({why})") from error
    if unexpected:
        raise SettingError(f"{where} has {unexpected[0]!r}, which the model {experiment.model.name!r} does not have")

    for part in module.modules():
        if isinstance(part, nn.DataParallel):
            part.device_ids = []  # it then works on any device
    return module.eval()


def _with_merged_head(model: Model, tensors: Tensors) -> Tensors:
    """Return the state dict for trained tensors whose centred head is merged already, so that its update is zero."""
    shapes = model.layout.shapes
    row = model.layout.flatten({name: tensors.get(name, torch.zeros(shape)) for name, shape in shapes.items()})
    new_layers = {name.removeprefix("model."): tensor for name, tensor in tensors.items() if name not in shapes}
    return model.state_dict(row) | new_layers


def _adopt_tensors(module: nn.Module, tensors: Tensors) -> nn.Module:
    """Let a module whose weights are still in their files use these tensors' memory, so that it is not held twice."""
    for name, weight in module.state_dict(keep_vars=True).items():
        value = tensors.get(name)
        if value is not None and value.shape == weight.shape and value.dtype == torch.float32:
            is_part_of_file = value.untyped_storage().nbytes() > value.nbytes
            weight.data = value.to(HOST, copy=is_part_of_file)
    return module
