"""Builds the `Model` of an experiment: a factory of its module, with the loss, the metrics and what trials have found.

`build_model` takes four steps:

1. `model_without_measures` wraps the factory from `module_factory.py`.
2. `unprobed_model` adds the *measures*, which are the loss and the metrics.
3. `_with_state_policy` says which tensors may stay with a client, and which must be sent.
4. The model is *probed*, that is, tried on a few samples. The coordinator does that in `_check_and_probe`. Workers get
   its `ProbeResult`, and only call `_apply_probe`. One finding is the `FrozenLayers` whose outputs can be cached.

With `training.compute_loss`, the user's function replaces the measures, and `_build_task_model` takes these steps.

A model of transformers comes in two ways. If the experiment names it, fedgen loads it as a `SavedModel`, and it
`is_pretrained`. If the user's code loads it, it is a plain `Model` whose copies have `shared_weights`.
"""

from __future__ import annotations

from dataclasses import replace

import torch

from fedgen import registry
from fedgen.contracts.dataset import Dataset
from fedgen.custom.origin import names_custom_code
from fedgen.data.hub import HUGE_MODEL_PARAMETERS, LARGE_MODEL_PARAMETERS, is_planning
from fedgen.data.prompts import Prompts
from fedgen.errors import SettingError
from fedgen.evaluation.measure import declared_traits
from fedgen.federation.head import head_finder
from fedgen.federation.hugging_face_objects import check_dtypes, frozen_dtype_of
from fedgen.federation.learner import samples_vary
from fedgen.federation.model_checks import check_module, check_tokens
from fedgen.federation.model_loss import build_checked_measure, build_loss
from fedgen.federation.module_factory import build_module_factory, with_start_weights
from fedgen.federation.probing import ProbeResult, count_parameters, probe_model
from fedgen.federation.quantisation import check_quantisation
from fedgen.federation.task_metrics import with_findings
from fedgen.federation.task_trial import as_task_model, probe_task
from fedgen.files.folders import data_folder
from fedgen.machine.device import HOST
from fedgen.models.changing import StatePolicy
from fedgen.models.custom_task import BatchScalar
from fedgen.models.frozen import DiskCacheLocation, FrozenLayers
from fedgen.models.last_layer import LastLayer
from fedgen.models.model import AnswerScoring, Model
from fedgen.models.saved import SavedModel
from fedgen.models.shared_weights import MadeAhead, SharedWeights
from fedgen.settings.choice import traits_of
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection
from fedgen.streams import Streams


def build_model(
    experiment: Experiment,
    dataset: Dataset,
    streams: Streams,
    probe: ProbeResult | None = None,
    device: torch.device = HOST,
) -> Model:
    """Build the experiment's model and its measures on a device, and probe it there unless `probe` is supplied."""
    if probe is None:
        check_quantisation(experiment.model)
    if experiment.training.compute_loss:
        return _build_task_model(experiment, dataset, streams, probe, device)
    model = _with_state_policy(experiment, unprobed_model(experiment, dataset, streams, probe, device))
    if probe is None:
        model, frozen_layers = _check_and_probe(experiment, model, dataset)
    else:
        model, frozen_layers = _apply_probe(experiment, model, dataset, probe)
    folder = data_folder(experiment.runtime.data_dir)
    frozen_layers.disk_cache = DiskCacheLocation(folder, dataset.x[:2].clone(), experiment.training.precision)
    model = model.with_caches(frozen_layers, experiment.training.checkpoint_activations)
    return model.replace(metrics={}) if model.alternates else model  # a GAN has no predictions to measure


def _check_and_probe(experiment: Experiment, model: Model, dataset: Dataset) -> tuple[Model, FrozenLayers]:
    section = experiment.model
    if isinstance(model, SavedModel):
        model = _without_needless_weights(experiment, model)
    check_module(experiment, model)
    if model.shared_weights is not None:  # the user has loaded a model of transformers, perhaps in 16 bits
        check_dtypes(experiment, model)
    check_tokens(section, model.skeleton, dataset)
    probed, frozen_layers = probe_model(model, section, dataset, without_dropout=not _has_frozen_dropout(section))
    return probed, _limit_caching(experiment, dataset, frozen_layers)


def _without_needless_weights(experiment: Experiment, model: Model) -> Model:
    """Let a large pretrained model be probed on fake tensors, unless this process will train it on the CPU."""
    if is_planning():  # this process only checks the experiment
        return model.replace(weightless=count_parameters(model) >= LARGE_MODEL_PARAMETERS)
    if experiment.training.device != "cpu":
        return model.replace(weightless=count_parameters(model) >= HUGE_MODEL_PARAMETERS)
    return model


def _apply_probe(
    experiment: Experiment, model: Model, dataset: Dataset, probe: ProbeResult
) -> tuple[Model, FrozenLayers]:
    if probe.gpu_note:  # the probe lacked a GPU, and may have ended early
        check_module(experiment, model)
    return probe.apply_to(model, experiment.model, dataset)


def _limit_caching(experiment: Experiment, dataset: Dataset, frozen: FrozenLayers) -> FrozenLayers:
    """Stop caching the outputs of frozen layers where that would be wrong or useless."""
    training = experiment.training
    # A custom loop may mix inputs, differentiate them, or read frozen layers through hooks.
    if training.fit or training.personalise or training.evaluate:
        return frozen.without_cache()
    if not samples_vary(experiment, dataset):
        return frozen
    # With augmentation, no training input comes twice, so only evaluation should use the cache.
    if not registry.declared_class("method", training.method.name).gradients:
        return FrozenLayers()  # such a method also trains in evaluation mode, so nothing is cached
    frozen.draws = True  # layers that draw random numbers bypass the cache in training mode
    return frozen


def _build_task_model(
    experiment: Experiment, dataset: Dataset, streams: Streams, probe: ProbeResult | None, device: torch.device
) -> Model:
    """Return the model of `training.compute_loss`. It caches no frozen layers, as its inputs are unknown."""
    model = _with_state_policy(experiment, model_without_measures(experiment, dataset, streams, probe))
    model = as_task_model(experiment, dataset, model.replace(device=device))
    if probe is None:
        check_module(experiment, model)
        check_dtypes(experiment, model)
        model = probe_task(model, experiment.model, dataset, experiment.training.micro_batch_size)
    else:
        model, _ = _apply_probe(experiment, model, dataset, probe)
        model = with_findings(model, experiment.model, probe.task)
    return model.with_caches(FrozenLayers(), experiment.training.checkpoint_activations)


def _with_state_policy(experiment: Experiment, model: Model) -> Model:
    """Decide which changing tensors of a custom module are sent, and whether custom code gets copies of its inputs."""
    section = experiment.model
    if not names_custom_code(section.name) and (section.aggregated_tensors or section.local_tensors):
        raise SettingError(
            f"model.aggregated_tensors and model.local_tensors name tensors of a custom module, and model.name is "
            f"{section.name!r}; leave them out"
        )
    policy = replace(
        model.policy,
        is_checked=names_custom_code(section.name) and section.aggregate_changes,  # unexpected changes are then errors
        why_local=_why_buffers_are_local(experiment),
        why_sent=_why_parameters_are_sent(experiment),
    )
    names = (section.name, section.loss_name, *section.metric_names)
    may_change_inputs = bool(experiment.training.compute_loss) or any(names_custom_code(name) for name in names)
    return model.replace(policy=policy, copies_inputs=may_change_inputs)


def _why_buffers_are_local(experiment: Experiment) -> str:
    """Return why the buffers that change in training must stay with each client, or ""."""
    if experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none":
        return "as the run has differential privacy"
    method_name = experiment.training.method.name
    traits = registry.declared_class("method", method_name).traits
    if traits.alternating or not traits.gradients:
        return f"as training.method {method_name!r} does not send them"
    return ""


def _why_parameters_are_sent(experiment: Experiment) -> str:
    """Return why `model.local_tensors` cannot keep trained parameters with the clients, or ""."""
    if experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none":
        return "differential privacy is not known to hold with local ones; remove [privacy]"
    if experiment.cross_silo:
        return 'only simulated clients can keep them; set training.method = "fedbn" or "fedrep"'
    if experiment.training.method.name not in ("sgd", "local"):
        return 'the method decides what is sent; set training.method = "sgd"'
    return ""


def is_pretrained(section: ModelSection) -> bool:
    """Whether the model is one of transformers, from the hub or a folder."""
    return registry.is_pretrained(section.name) or section.name == "transformers"


def unprobed_model(
    experiment: Experiment,
    example_data: Dataset,
    streams: Streams,
    probe: ProbeResult | None = None,
    device: torch.device = HOST,
) -> Model:
    """Build the model without instantiating a module. `example_data` has samples of the training samples' form."""
    section = experiment.model
    loss = build_loss(section, example_data, device)
    return model_without_measures(experiment, example_data, streams, probe).replace(
        device=HOST if is_pretrained(section) else device,  # a pretrained model is probed on the host
        loss=loss,
        metrics={
            name: build_checked_measure("metric", metric, example_data, device)
            for name, metric in section.named_metrics.items()
        },
        answers=_build_answer_scoring(section, example_data, loss),
    )


def model_without_measures(
    experiment: Experiment, example_data: Dataset, streams: Streams, probe: ProbeResult | None = None
) -> Model:
    """Build the model with a placeholder for its loss, and without metrics."""
    section = experiment.model
    traits = traits_of(experiment.training.method)  # None where a saved model is read without its custom method
    has_gradients = traits is None or traits.gradients
    is_pretrained_model = is_pretrained(section)
    x = None if example_data.kind == "custom" else example_data.x[:2].clone()
    last_layer = LastLayer(  # finds the names of the head's parameters on first use, unless the probe has them
        x,
        names=set(probe.last_layer if probe else ()),
        weightless=is_pretrained_model,
        with_autograd=has_gradients,
        choose=head_finder(experiment, example_data),
    )
    seed = streams.seed_for("initial_model", 0)
    plain_factory = build_module_factory(experiment, example_data, mapped=is_pretrained_model)
    factory = with_start_weights(plain_factory, section, last_layer)
    # The copies of a user's model of transformers, whose factory is a `MadeAhead`, share their frozen weights.
    shared_weights = SharedWeights(factory, seed) if isinstance(plain_factory, MadeAhead) else None
    model_class = SavedModel if is_pretrained_model else Model
    return model_class(
        factory,
        loss=BatchScalar(lower_is_better=True),
        metrics={},
        xavier=section.init == "xavier",
        seed=seed,
        shared_weights=shared_weights,
        settled=is_pretrained_model,  # training is known to change only its parameters and running statistics
        policy=StatePolicy(section.aggregated_tensors, section.local_tensors),
        find_last_layer=last_layer,
        has_gradients=has_gradients,
        frozen_dtype=frozen_dtype_of(experiment, shared_weights, has_gradients),
    )


def _build_answer_scoring(section: ModelSection, dataset: Dataset, loss: object) -> AnswerScoring | None:
    """Return how a language model's answers are scored, if the samples are prompts with answers."""
    reader = dataset.intake
    if not isinstance(reader, Prompts):
        return None
    metrics_of_generated_text = {"exact_match": reader.exact_match} if "exact_match" in section.metrics else {}
    weigh_samples = declared_traits(loss).weigh
    return AnswerScoring(weigh_samples, metrics_of_generated_text)


def _has_frozen_dropout(section: ModelSection) -> bool:
    if section.frozen_dropout is not None:
        return section.frozen_dropout
    return not registry.is_pretrained(section.name)
