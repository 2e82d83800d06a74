"""The defaults of a model that the user's code loads with transformers or peft. They are those of a model by name."""

from typing import Any

from torch import nn

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.custom import objects
from fedgen.custom.cuda_redirection import make_anywhere
from fedgen.custom.origin import is_pretrained_model, names_custom_code
from fedgen.custom.weight_copies import is_from_package
from fedgen.machine.random_generator import own_global_generators
from fedgen.models.trained_subsets import All, Subset
from fedgen.settings.sections import ModelSection


def load_custom_module(section: ModelSection) -> nn.Module | None:
    """Return the user's module, only to be read. A function or class is called for it. None for any other model."""
    if not names_custom_code(section.name):
        return None
    held = objects.lookup(section.name)
    if held is not None and isinstance(held.value, nn.Module):
        return held.value
    if hasattr(registry.find("model", section.name), "module"):  # it is built for the shapes of the data
        return None
    with own_global_generators():
        module = make_anywhere(lambda: registry.build("model", section.name, section.params))
    return module if isinstance(module, nn.Module) else None


def pretrained_models_in(module: nn.Module | None) -> list[Any]:
    """Return the models of transformers and peft within a module, the outermost first."""
    return [] if module is None else [part for part in module.modules() if is_pretrained_model(part)]


def finetuning_optimizer(section: ModelSection, module: nn.Module) -> Table | None:
    """Return the default optimiser of a module that holds a pretrained model; None for any other module."""
    models = [model for model in pretrained_models_in(module) if is_from_package("transformers", model)]
    if not models:
        return None
    subset: Any = registry.find("subset", section.trained.name)
    if subset is All and not any(_trains_whole_layers(model.base_model) for model in models):
        subset = Subset  # the user has frozen all but a head, biases or adapters
    return {"name": "adam", "lr": subset.finetuning_lr}


def _trains_whole_layers(part: nn.Module) -> bool:
    """Return whether a matrix is trained, other than in an adapter of peft or in the pooler, a part of the head."""
    if is_from_package("peft", part):
        return hasattr(part, "base_layer") and _trains_whole_layers(part.get_submodule("base_layer"))
    if any(weight.requires_grad and weight.dim() > 1 for weight in part.parameters(recurse=False)):
        return True
    return any(_trains_whole_layers(child) for name, child in part.named_children() if name != "pooler")
