"""Builds the function that creates an experiment's torch module, with its start weights and its frozen parameters.

`model.name` stands either for a module, or for a `Network`, which makes a module for the shapes of the data. Both are
called through `make_anywhere`, so that code that names a GPU also works in a process without one.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch import nn

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.custom.cuda_redirection import make_anywhere
from fedgen.custom.origin import is_pretrained_model, names_custom_code
from fedgen.custom.torchscript import refuse_compiled
from fedgen.custom.weight_copies import check_supported, contains_hugging_face
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import load_adapters, load_weights, read_weights
from fedgen.errors import SettingError
from fedgen.federation.model.hugging_face_objects import ModelUse, prepare_module
from fedgen.federation.model.quantisation import check_start_weights, mark_quantised
from fedgen.federation.model.start_scaling import Rescaling
from fedgen.machine.compilation import notice_compiler
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.base.model_scaling import with_carried_targets
from fedgen.models.base.target_units import with_target_units
from fedgen.models.builtin.logistic_mlp_cnn import Network, TokenNetwork
from fedgen.models.hub.centred_head import centre_head
from fedgen.models.hub.model import HubModel
from fedgen.models.hub.peft_adapters import load_factors, load_saved_modules, merge_adapter
from fedgen.models.hub.pretrained import SavedNetwork, Transformers, reorder_head
from fedgen.models.hub.prompt_trial import make_for_device
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.inspection.last_layer import LastLayer
from fedgen.models.lora import Lora
from fedgen.models.shared_weights import MadeAhead
from fedgen.models.shifts import add_missing_biases
from fedgen.models.trained_subsets import Subset, freeze_statistics, keep_evaluation_mode, reinitialised_parameters
from fedgen.models.weight_files import fit_weights
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection
from fedgen.streams import Streams

ON_BUILT: ContextVar[Callable[[nn.Module], None] | None] = ContextVar("on_built", default=None)
"""Receives the module that `build_with_seed` has returned for a factory, before anything changes it."""


def build_with_seed(experiment: Experiment, **injected: object) -> tuple[Any, torch.Tensor, torch.Tensor]:
    """Call `model.name` with the run's seed. Also return the states of torch's generator before and after that."""
    section = experiment.model
    with isolated_rng():
        seed_rng(Streams(experiment.experiment.seed).seed_for("initial_model", 0))
        rng_before = torch.get_rng_state()
        built = make_anywhere(partial(registry.build, "model", section.name, section.params, **injected))
        return built, rng_before, torch.get_rng_state()


def build_module_factory(
    experiment: Experiment, dataset: Dataset, mapped: bool = False, gain: torch.Tensor | None = None
) -> Callable[[], nn.Module]:
    """Return a factory of the module without `model.weights`. With `mapped`, pretrained weights are memory-mapped.

    It has the layers of the saved model, unless the `gain` of the targets' gradient asks for the training form.
    """
    make = _factory_of_named_module(experiment, dataset, mapped)
    if dataset.target_scaling is None:
        return make
    if dataset.model_scaling.targets is None:
        return partial(with_target_units, make, dataset.target_scaling, gain)
    return make if gain is None else partial(with_carried_targets, make, dataset.target_scaling, gain)


def _factory_of_named_module(experiment: Experiment, dataset: Dataset, mapped: bool) -> Callable[[], nn.Module]:
    section = experiment.model
    build = partial(registry.build, "model", section.name, section.params)
    # Only building it shows whether the name stands for a module or for a `Network`.
    built, rng_before, rng_after = build_with_seed(experiment, targets=dataset.targets)
    if not isinstance(built, nn.Module):
        training = experiment.training
        make_network = _network_factory(section, built, dataset, mapped)
        make = partial(make_for_device, make_network, training.device, training.precision)
        return partial(_with_ordered_head, make, dataset.classes) if training.compute_loss else make
    check_supported(built)
    if (notify := ON_BUILT.get()) is not None:
        notify(built)
    if not contains_hugging_face(built):
        return partial(make_anywhere, build)
    # Such a model is slow to load. The first call that starts from the same random state gets the one built here.
    prepare = partial(prepare_module, ModelUse.of(experiment, dataset))

    def load_again() -> nn.Module:
        return prepare(make_anywhere(build))

    return MadeAhead(make=load_again, module=prepare(built), before=rng_before, after=rng_after)


def _with_ordered_head(make: Callable[[], nn.Module], classes: Sequence[str]) -> nn.Module:
    module = make()
    if isinstance(module, Pretrained):
        reorder_head(module, classes)
    return module


def _network_factory(section: ModelSection, network: object, dataset: Dataset, mapped: bool) -> Callable[[], nn.Module]:
    """Return the factory of a `Network` for the shapes of the data, or raise SettingError."""
    if not isinstance(network, Network):
        raise SettingError(
            f"model.name {section.name!r} is neither a torch.nn.Module nor a class whose module(input_shape, outputs) "
            "makes one"
        )
    if dataset.kind == "custom" and not isinstance(network, HubModel | Transformers):
        raise SettingError(
            f"model.name {section.name!r} is built for the shapes of inputs and targets, which only "
            "training.compute_loss knows; name a torch.nn.Module of your own, 'module:Class'"
        )
    if dataset.kind == "tokens" and not names_custom_code(section.name) and not isinstance(network, TokenNetwork):
        raise SettingError(
            f"model.name {section.name!r} gives one row of outputs a sample, and the targets of the data are tokens; "
            "choose gpt, or name a custom torch.nn.Module, 'module:Class', that gives outputs[b, t, c]"
        )
    # The factory must not refer to the data set, which it would keep in memory.
    input_shape = dataset.input_shape
    outputs = dataset.targets.outputs
    make = network.map_weights if mapped and isinstance(network, SavedNetwork) else network.module
    make_for_data = partial(make, input_shape, outputs)
    return partial(make_anywhere, make_for_data)


def with_start_weights(
    make: Callable[[], nn.Module], section: ModelSection, last_layer: LastLayer, rescale: Rescaling, has_gradients: bool
) -> Callable[[], nn.Module]:
    """Wrap a module factory so that it loads `model.weights` and freezes the parameters that are not trained."""

    def find_head(module: nn.Module) -> set[str]:
        return last_layer(module) | reinitialised_parameters(module)

    subset: Subset = registry.build("subset", section.trained.name, section.trained.params, find_last_layer=find_head)
    trains_lora = isinstance(subset, Lora)
    peft_adapter = read_adapter(section.weights)
    weights_file = section.weights if peft_adapter is None else None

    def initialise(module: nn.Module) -> None:
        notice_compiler()
        refuse_compiled(module)
        check_start_weights(section, module)

        # 1. Load the weights of the module's own layers.
        if peft_adapter is not None:
            load_saved_modules(module, peft_adapter)  # whole layers that come with it, such as a head
            if not trains_lora:
                merge_adapter(module, peft_adapter)
        if weights_file is not None:
            tensors = read_weights(weights_file)
            add_missing_biases(module, tensors)
            load_weights(module, weights_file, partial(fit_weights, module, last_layer))
            rescale(module, tensors)

        # 2. Freeze what `model.trained` leaves out. For LoRA, this attaches new adapters.
        if type(subset) is Lora and is_pretrained_model(module):  # an object that `compute_loss` gets unwrapped
            subset.attach(module, is_hugging_face=not section.legacy_object)
        else:
            subset.choose(module)
        mark_quantised(section, module)  # before the new layers freeze, so that they keep their precision
        if section.centred_head and section.init == "module" and not has_gradients:
            centre_head(module)
        if section.frozen_statistics:
            keep_evaluation_mode(module, dropout=bool(section.frozen_dropout))
            freeze_statistics(module)

        # 3. Load the weights of these adapters.
        if peft_adapter is not None and trains_lora:
            load_factors(module, peft_adapter)
        if weights_file is not None:
            load_adapters(module, weights_file)

    def make_module() -> nn.Module:
        module = make()
        if isinstance(module, nn.Module):  # else the caller reports the wrong type
            initialise(module)
        return module

    return make_module
