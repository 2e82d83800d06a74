"""Probes the model of an experiment once per run; other processes receive the findings.

A *probe* runs the model on a few samples to learn what its code does not declare: what its outputs mean, which state
changes in training, and which frozen layers can be cached.

The *form* of the outputs says what they mean, such as logits. `adapt_measures` fits the loss and the metrics to it.
A large pretrained model may be *weightless*: its tensors have shapes, but no values.
"""

import gc
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.outputs import OutputForm
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.errors import SettingError
from fedgen.federation.trials.adapted_measures import adapt_measures, adapt_measures_later
from fedgen.federation.trials.model_checks import (
    check_measures,
    check_objectives,
    check_outputs,
    first_samples,
    try_forward,
)
from fedgen.federation.trials.output_trial import advise_on_numbers, find_form
from fedgen.files.progress import say
from fedgen.machine.memory import free_heap
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.frozen_cache import FrozenLayers
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.models.inspection.find_frozen import collecting_cacheable_layers, find_cacheable_layers, is_worth_caching
from fedgen.models.model import Model
from fedgen.models.weightless_copies import needs_values
from fedgen.models.weights_on_demand import SavedModel
from fedgen.settings.sections import ModelSection
from fedgen.training.engines.stacking_trial import probe_training, smallest_batch, takes_channels_last

MANY_PARAMETERS = 10_000_000
"""The parameter count above which the memory of probed modules is released at once."""

TRIAL_TOKENS = 8
"""The number of tokens per sample with which a pretrained language model is probed."""


@dataclass(frozen=True)
class _ForwardTrace:
    """The outputs of a forward pass, the layers that depend on no trained weight, and whether to cache these."""

    outputs: object
    cacheable_paths: tuple[str, ...] = ()
    should_cache: bool = False


def probe_model(
    model: Model, section: ModelSection, dataset: Dataset, without_dropout: bool
) -> tuple[Model, FrozenLayers]:
    """Probe the model on its device. Return it with the findings, and its frozen layers that can be cached.

    `without_dropout` switches off the dropout of these layers, so that they can also be cached in training.
    """
    x, y = first_samples(dataset, model)
    if isinstance(model, SavedModel):  # a pretrained model of transformers, which always gives logits
        logits_form = None if dataset.kind == "masks" else OutputForm(dataset.targets)
        model = adapt_measures(section, model, logits_form, dataset)
        probed, frozen = _probe_pretrained(model, section, x, y, without_dropout)
        probed = probed.replace(form=logits_form)
        has_changing_tensors = probed.policy.is_checked  # which the settings name
        return (probe_training(probed, x, y), frozen.without_cache()) if has_changing_tensors else (probed, frozen)
    if model.alternates:  # a GAN, which computes its own losses
        check_objectives(section, model, dataset)
        model = probe_training(model, x, y).replace(form=None)
        _release_trial_modules(model)
        return model, FrozenLayers()
    if is_debugging():  # debug mode does not run the model before the first round
        model = adapt_measures_later(section, model, dataset)
        return probe_training(model, x, y), FrozenLayers()

    outputs = try_forward(section, model, x[:2])
    form = find_form(section, model, dataset, outputs)
    model = adapt_measures(section, model, form, dataset)
    check_measures(section, model, outputs, y[:2], advise_on_numbers(dataset))
    model = probe_training(model, x, y).replace(form=form)
    _release_trial_modules(model)
    module_changes_itself = not model.changes_only_weights
    if module_changes_itself:  # even its frozen layers may then change
        return model, FrozenLayers()
    if isinstance(model.skeleton, LanguageModel) and model.answers is not None:  # nothing of it will be cached
        x = x[..., :TRIAL_TOKENS]
    frozen = find_cacheable_layers(model.module, x, without_dropout, model.has_gradients)
    if isinstance(model.skeleton, Pretrained):  # as for a model by name; filling the cache costs a pass per sample
        layers = [model.skeleton.get_submodule(call.path) for call in frozen.calls]
        if model.answers is not None or not is_worth_caching(model.skeleton, layers):
            return model, frozen.without_cache()
    return model, frozen


def _release_trial_modules(model: Model) -> None:
    if count_parameters(model) > MANY_PARAMETERS:
        gc.collect()
        free_heap()


def count_parameters(model: Model) -> int:
    return sum(map(Tensor.numel, model.skeleton.parameters()))


def _probe_pretrained(
    model: Model, section: ModelSection, x: Tensor, y: Tensor, without_dropout: bool
) -> tuple[Model, FrozenLayers]:
    """Probe in one pass and without a copy: modules of transformers are deterministic and stateless."""
    assert isinstance(model, SavedModel)
    say(f"checking {section.name} on a few samples")

    # 1. One forward pass gives the outputs, and shows which layers depend on no trained weight.
    few_x, few_y = x[:2], y[:2]
    if isinstance(model.skeleton, LanguageModel):
        few_x = few_x[..., :TRIAL_TOKENS]
        few_y = few_y[:, :TRIAL_TOKENS]
    try:
        trace = _trace_forward(model, few_x)
    except SettingError:
        raise
    except Exception as error:
        raise_if_bug()
        if model.weightless and needs_values(error):
            # Some models, such as mixtures of experts, cannot run on fake tensors. The first round checks them.
            return model, FrozenLayers()
        if model.weightless:  # try again with the real weights
            return _probe_pretrained(model.replace(weightless=False), section, x, y, without_dropout)
        # The real weights have failed. `try_forward` tries both modes, and explains a failure in both.
        trace = _ForwardTrace(outputs=try_forward(section, model, few_x))

    # 2. The loss and the metrics must accept these outputs.
    outputs = check_outputs(section, trace.outputs, few_x)
    with cuda_as_host():  # a custom loss may have its weights on a GPU
        if model.weightless:  # the measures need values
            outputs = torch.zeros(outputs.shape)
        check_measures(section, model, outputs.detach(), few_y)

    # 3. The findings.
    has_batch_norm = any(isinstance(part, nn.modules.batchnorm._NormBase) for part in model.skeleton.modules())
    model = model.replace(
        channels_last=takes_channels_last(model, x[:2], y[:2]),
        smallest_batch=smallest_batch(model, x, y) if has_batch_norm else 1,
    )
    if not trace.should_cache:
        # Layers that are listed as `uncached` still lose their dropout, so that the result does not depend on caching.
        return model, FrozenLayers(uncached=trace.cacheable_paths if without_dropout else ())
    return model, find_cacheable_layers(model.module, x, without_dropout, model.has_gradients)


def _trace_forward(model: SavedModel, x: Tensor) -> _ForwardTrace:
    with (
        model.trial_module() as module,
        isolated_rng(),
        collecting_cacheable_layers(module, model.has_gradients) as cacheable,
    ):
        outputs = module(x)
    if model.weightless:
        return _ForwardTrace(outputs)
    paths = tuple(path for path, layer in module.named_modules() if layer in cacheable)
    generates_answers = model.answers is not None
    should_cache = is_worth_caching(module, cacheable) and not generates_answers and not model.is_quantised
    return _ForwardTrace(outputs, paths, should_cache)
