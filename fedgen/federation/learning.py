"""Builds the model of an experiment, its training engine and its optimisers.

A model is built in three steps: `maker_of` returns a factory of the module, `unprobed_model` adds the start weights,
the loss and the metrics, and `build_model` *probes* it, that is, tries it on a few samples. Workers get the
coordinator's `ProbeResult` and skip the trials. `engine_of` and `learner_of` then add what trains the model.

A name with a colon, such as "my_module:Net", is custom code. A `SavedModel` is a pretrained model of transformers.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from fedgen import registry
from fedgen.basics.debugging import is_debugging
from fedgen.basics.lazy_samples import is_random
from fedgen.contracts.dataset import Dataset
from fedgen.custom.compiled import refuse_compiled
from fedgen.custom.moving import criterion_on, made_anywhere
from fedgen.custom.tracebacks import format_exception
from fedgen.custom.weight_copies import check_supported, contains_hugging_face, converted_weights, load_4_bit_weights
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import load_adapters, load_weights
from fedgen.data.hub import HUGE, LARGE, is_planning
from fedgen.data.prompts import Prompts
from fedgen.engines.choose import (
    LOCKSTEP_SIZE,
    LOCKSTEP_SIZE_ON_GPU,
    TRIED,
    choose_engine,
    vmap_fails,
    without_gradients,
)
from fedgen.engines.native import descent_of
from fedgen.errors import SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy, balanced_weights, cross_entropy
from fedgen.evaluation.measure import declared_traits
from fedgen.federation.checks import check_target_types, has_own_data
from fedgen.federation.client_optimizer import client_optimizer
from fedgen.federation.custom_training import fit_of
from fedgen.federation.head import head_finder
from fedgen.federation.hugging_face_objects import check_dtypes, dataset_kind, frozen_dtype_of, prepared
from fedgen.federation.measures import KEYS, build_measure
from fedgen.federation.model_checks import check_tokens, first_samples
from fedgen.federation.probing import ProbeResult, count_parameters, probe_model
from fedgen.federation.quantisation import check_quantisation, check_start_weights, mark_quantised
from fedgen.federation.task_trial import as_task_model, probe_task, with_findings
from fedgen.files.folders import data_folder
from fedgen.machine.device import HOST, device_of
from fedgen.machine.generator import isolated_rng, seed_rng
from fedgen.models.changing import StatePolicy
from fedgen.models.custom_task import BatchScalar
from fedgen.models.frozen import DiskCacheLocation, FrozenLayers
from fedgen.models.last_layer import LastLayer
from fedgen.models.low_rank import Lora
from fedgen.models.model import AnswerScoring, Model
from fedgen.models.networks import Network, TokenNetwork
from fedgen.models.peft_adapters import load_factors, load_saved_modules, merge_adapter
from fedgen.models.pretrained import SavedNetwork
from fedgen.models.quantised import marked_layers
from fedgen.models.recompute import blocks_of
from fedgen.models.saved import SavedModel, as_single
from fedgen.models.shared_weights import MadeAhead, SharedWeights
from fedgen.models.stand_ins import copy_module
from fedgen.models.subsets import Subset, freeze_statistics, keep_evaluation_mode, reinitialised_parameters
from fedgen.models.task_modules import LanguageModel, Pretrained, without_wrapper
from fedgen.models.weight_files import fit_weights
from fedgen.parameters import Tensors
from fedgen.privacy.dp_sgd import unfused_attention
from fedgen.settings.choice import Choice, name_of, traits_of
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection
from fedgen.streams import Streams
from fedgen.training.augment import Augmenter
from fedgen.training.learner import Learner
from fedgen.training.optimizers import Adjustment
from fedgen.training.trainer import Trainer


def build_model(
    experiment: Experiment,
    dataset: Dataset,
    streams: Streams,
    probe: ProbeResult | None = None,
    device: torch.device = HOST,
) -> Model:
    """Build the experiment's model and its criteria on a device, and probe it there unless `probe` is supplied."""
    if probe is None:
        check_quantisation(experiment.model)
    if experiment.training.compute_loss:
        return _task_model(experiment, dataset, streams, probe, device)
    section = experiment.model
    model = _for_custom_code(experiment, unprobed_model(experiment, dataset, streams, probe, device))
    if isinstance(model, SavedModel) and probe is None and (is_planning() or experiment.training.device != "cpu"):
        # A large model is probed without its weights if this process will not train it on the CPU.
        size_limit = LARGE if is_planning() else HUGE
        model = model.replace(weightless=count_parameters(model) >= size_limit)
    if probe is None or probe.untried:
        _check_module(experiment, model)
    if probe is None:
        if model.shared_weights is not None:
            check_dtypes(experiment, model)
        check_tokens(section, model.skeleton, dataset)
        model, frozen = probe_model(model, section, dataset, without_dropout=not _has_frozen_dropout(section))
        frozen = _limit_caching(experiment, dataset, frozen)
    else:
        model, frozen = probe.apply_to(model, section, dataset)
    folder = data_folder(experiment.runtime.data_dir)
    frozen.disk_cache = DiskCacheLocation(folder, dataset.x[:2].clone(), experiment.training.precision)
    model = model.with_caches(frozen, experiment.training.checkpoint_activations)
    return model.replace(metrics={}) if model.alternates else model


def _limit_caching(experiment: Experiment, dataset: Dataset, frozen: FrozenLayers) -> FrozenLayers:
    """Stop caching the outputs of frozen layers where that would be wrong or useless."""
    training = experiment.training
    # A custom loop may mix inputs, differentiate them, or read frozen layers through hooks.
    if training.fit or training.personalise or training.evaluate:
        return frozen.without_cache()
    if samples_vary(experiment, dataset):  # no training input comes twice, so only evaluation caches
        frozen.draws = True
        if not registry.declared_class("method", training.method.name).gradients:
            return FrozenLayers()
    return frozen


def _task_model(
    experiment: Experiment, dataset: Dataset, streams: Streams, probe: ProbeResult | None, device: torch.device
) -> Model:
    """Return the model of `training.compute_loss`. It caches no frozen layers, as its inputs are unknown."""
    model = _for_custom_code(experiment, _without_measures(experiment, dataset, streams, probe))
    model = as_task_model(experiment, dataset, model.replace(device=device))
    if probe is None or probe.untried:
        _check_module(experiment, model)
    if probe is None:
        check_dtypes(experiment, model)
        model = probe_task(model, experiment.model, dataset, experiment.training.micro_batch_size)
    else:
        model, _ = probe.apply_to(model, experiment.model, dataset)
        model = with_findings(model, experiment.model, probe.task)
    return model.with_caches(FrozenLayers(), experiment.training.checkpoint_activations)


def _for_custom_code(experiment: Experiment, model: Model) -> Model:
    """Prepare a model for what a custom module, loss or metric may change."""
    section, privacy = experiment.model, experiment.privacy
    if ":" not in section.name and (section.aggregated_tensors or section.local_tensors):
        raise SettingError(
            f"model.aggregated_tensors and model.local_tensors name tensors of a custom module, and model.name is "
            f"{section.name!r}; leave them out"
        )
    traits = registry.declared_class("method", experiment.training.method.name).traits
    why_local = ""  # why the buffers that change in training stay with each client
    if privacy.epsilon is not None or privacy.release.name != "none":
        why_local = "as the run has differential privacy"
    elif traits.alternating or not traits.gradients:
        why_local = f"as training.method {experiment.training.method.name!r} does not send them"
    is_checked = ":" in section.name and section.aggregate_changes
    why_sent = _why_parameters_are_sent(experiment)
    policy = replace(model.policy, is_checked=is_checked, why_local=why_local, why_sent=why_sent)
    names = (section.name, section.loss_name, *section.metric_names)
    may_change_inputs = bool(experiment.training.compute_loss) or any(":" in name for name in names)
    return model.replace(policy=policy, copies_inputs=may_change_inputs)


def _why_parameters_are_sent(experiment: Experiment) -> str:
    """Return why `model.local_tensors` cannot keep trained parameters with the clients, or ""."""
    if experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none":
        return "differential privacy is not known to hold with local ones; remove [privacy]"
    if experiment.cross_silo:
        return 'only simulated clients can keep them; set training.method = "fedbn" or "fedrep"'
    if experiment.training.method.name not in ("sgd", "local"):
        return 'the method decides what is sent; set training.method = "sgd"'
    return ""


def samples_vary(experiment: Experiment, dataset: Dataset) -> bool:
    """Return whether a training sample differs from step to step, by augmentation or by its data set's transforms."""
    return bool(experiment.data.augment) or is_random(dataset.x)


def with_augmenter(experiment: Experiment, dataset: Dataset, learner: Learner) -> Learner:
    if not samples_vary(experiment, dataset):
        return learner
    augmenter = Augmenter.of(experiment.data.augment, dataset, learner.device)
    return replace(learner, trainer=replace(learner.trainer, augmenter=augmenter))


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
    loss = _build_loss(section, example_data, device)
    return _without_measures(experiment, example_data, streams, probe).replace(
        device=HOST if is_pretrained(section) else device,  # which is probed on the host, if need be without weights
        loss=loss,
        metrics={
            name: _build_checked_measure("metric", metric, example_data, device)
            for name, metric in section.named_metrics.items()
        },
        answers=_build_answer_scoring(section, example_data, loss),
    )


def _without_measures(
    experiment: Experiment, example_data: Dataset, streams: Streams, probe: ProbeResult | None = None
) -> Model:
    """Build the model with a placeholder for its loss, and without metrics."""
    section = experiment.model
    traits = traits_of(experiment.training.method)  # None where a saved model is read without its custom method
    has_gradients = traits is None or traits.gradients
    is_saved = is_pretrained(section)
    x = None if example_data.kind == "custom" else example_data.x[:2].clone()
    last_layer = LastLayer(
        x,
        set(probe.last_layer if probe else ()),
        weightless=is_saved,
        with_autograd=has_gradients,
        choose=head_finder(experiment, example_data),
    )
    seed = streams.seed_for("initial_model", 0)
    maker = maker_of(experiment, example_data, mapped=is_saved)
    make = _with_start_weights(maker, section, last_layer)
    shared_weights = SharedWeights(make, seed) if isinstance(maker, MadeAhead) else None
    model_class = SavedModel if is_saved else Model
    return model_class(
        make,
        loss=BatchScalar(lower_is_better=True),
        metrics={},
        xavier=section.init == "xavier",
        seed=seed,
        shared_weights=shared_weights,
        settled=is_saved,
        policy=StatePolicy(section.aggregated_tensors, section.local_tensors),
        find_last_layer=last_layer,
        has_gradients=has_gradients,
        frozen_dtype=frozen_dtype_of(experiment, shared_weights, has_gradients),
    )


def _build_answer_scoring(section: ModelSection, dataset: Dataset, loss: object) -> AnswerScoring | None:
    if not isinstance(dataset.intake, Prompts):
        return None
    generated = {"exact_match": dataset.intake.exact_match} if "exact_match" in section.metrics else {}
    return AnswerScoring(declared_traits(loss).weigh, generated)


def _check_module(experiment: Experiment, model: Model) -> None:
    """Check that the module can be built, and has the layers that the settings refer to."""
    section = experiment.model
    try:
        needs_weights = isinstance(model, SavedModel) and not (is_planning() or experiment.training.device != "cpu")
        module: object = model.load() if needs_weights else model.skeleton
    except Exception as error:
        if isinstance(error, SettingError) or ":" not in section.name:
            raise
        raise SettingError(f"model.name {section.name!r} cannot be made ({format_exception(error)})") from error
    if not isinstance(module, nn.Module):
        raise SettingError(f"model.name {section.name!r} must make a torch.nn.Module; it made {type(module).__name__}")
    tensors = (*module.named_parameters(), *module.named_buffers())
    lazy = [name for name, tensor in tensors if is_lazy(tensor)]
    if lazy:
        raise SettingError(
            f"model.name {section.name!r} has a lazy layer whose {lazy[0]!r} has no shape yet; call the module once, "
            "as in model(inputs), before you pass or return it"
        )
    if model.parameters.size == 0:
        raise SettingError(f"model.name {section.name!r} has no parameters to train")
    has_frozen_matrix = any(weight.dim() >= 2 and not weight.requires_grad for weight in module.parameters())
    if section.frozen_dtype != "float32" and not has_frozen_matrix:
        raise SettingError(
            f'model.frozen_dtype = "{section.frozen_dtype}": no weight matrix is frozen, and trained weights are '
            'always float32; set model.trained, such as "lora", or leave frozen_dtype out'
        )
    if experiment.training.checkpoint_activations and not any(blocks_of(module)):
        raise SettingError(
            f"training.checkpoint_activations: model.name {section.name!r} has no blocks to recompute; put blocks of "
            "several layers into a torch.nn.ModuleList or Sequential, or leave checkpoint_activations out"
        )


def _has_frozen_dropout(section: ModelSection) -> bool:
    if section.frozen_dropout is not None:
        return section.frozen_dropout
    return not registry.is_pretrained(section.name)


def maker_of(experiment: Experiment, dataset: Dataset, mapped: bool = False) -> Callable[[], nn.Module]:
    """Return a factory of the module without `model.weights`. With `mapped`, pretrained weights are memory-mapped."""
    section = experiment.model
    build = partial(registry.build, "model", section.name, section.params)
    with isolated_rng():
        seed_rng(Streams(experiment.experiment.seed).seed_for("initial_model", 0))
        rng_before = torch.get_rng_state()
        network = made_anywhere(partial(build, targets=dataset.targets))
        rng_after = torch.get_rng_state()
    if isinstance(network, nn.Module):
        check_supported(network)
        if not contains_hugging_face(network):
            return partial(made_anywhere, build)
        prepare = partial(prepared, section, dataset_kind(experiment, dataset))
        return MadeAhead(lambda: prepare(made_anywhere(build)), prepare(network), rng_before, rng_after)
    if not isinstance(network, Network):
        raise SettingError(
            f"model.name {section.name!r} is neither a torch.nn.Module nor a class whose module(input_shape, outputs) "
            "makes one"
        )
    if dataset.kind == "custom":
        raise SettingError(
            f"model.name {section.name!r} is built for the shapes of inputs and targets, which only "
            "training.compute_loss knows; name a torch.nn.Module of your own, 'module:Class'"
        )
    if dataset.kind == "tokens" and ":" not in section.name and not isinstance(network, TokenNetwork):
        raise SettingError(
            f"model.name {section.name!r} gives one row of outputs a sample, and the targets of the data are tokens; "
            "choose gpt, or name a custom torch.nn.Module, 'module:Class', that gives outputs[b, t, c]"
        )
    # Two values, so that the model does not keep the data alive.
    input_shape = dataset.input_shape
    outputs = dataset.targets.outputs
    make = network.map_weights if mapped and isinstance(network, SavedNetwork) else network.module
    return partial(made_anywhere, partial(make, input_shape, outputs))


def _with_start_weights(
    make: Callable[[], nn.Module], section: ModelSection, last_layer: LastLayer
) -> Callable[[], nn.Module]:
    """Wrap a module factory so that it loads `model.weights` and freezes the parameters that are not trained."""

    def head(module: nn.Module) -> set[str]:
        return last_layer(module) | reinitialised_parameters(module)

    subset: Subset = registry.build("subset", section.trained.name, section.trained.params, find_last_layer=head)

    adapter = read_adapter(section.weights)

    def start(module: nn.Module) -> None:
        refuse_compiled(module)
        check_start_weights(section, module)
        if adapter is not None:
            load_saved_modules(module, adapter)
            if not isinstance(subset, Lora):
                merge_adapter(module, adapter)
        elif section.weights is not None:
            load_weights(module, section.weights, partial(fit_weights, module, last_layer))
        subset.choose(module)
        mark_quantised(section, module)
        if section.frozen_statistics:
            keep_evaluation_mode(module, dropout=bool(section.frozen_dropout))
            freeze_statistics(module)
        if adapter is not None and isinstance(subset, Lora):
            load_factors(module, adapter)
        elif adapter is None and section.weights is not None:
            load_adapters(module, section.weights)

    def make_module() -> nn.Module:
        module = make()
        if isinstance(module, nn.Module):  # else the caller reports the wrong type
            start(module)
        return module

    return make_module


def _build_loss(section: ModelSection, dataset: Dataset, device: torch.device) -> Any:
    loss = _build_checked_measure("loss", section.loss, dataset, device)
    setting, smoothing = section.class_weights, section.label_smoothing
    if loss is not cross_entropy or (setting is None and not smoothing):
        return loss
    classes = dataset.targets.outputs
    is_custom = ":" in section.name  # such a module may have outputs for classes that no sample has
    if setting is None:
        return WeighedCrossEntropy((1.0,) * (1 if is_custom else classes), smoothing)
    class_weights = balanced_weights(dataset.y, classes) if setting == "balanced" else setting
    if len(class_weights) < classes or (len(class_weights) > classes and not is_custom):
        raise SettingError(
            f"model.class_weights: {len(class_weights)} numbers for {classes} classes; give one for each of "
            f"{', '.join(dataset.classes[:10])}{' ...' if classes > 10 else ''}, in this order"
        )
    return WeighedCrossEntropy(tuple(map(float, class_weights)), smoothing)


def _build_checked_measure(kind: str, setting: str | Choice, dataset: Dataset, device: torch.device) -> Any:
    part = build_measure(kind, setting, dataset.targets)
    check_target_types(KEYS[kind], kind, str(name_of(setting)), part, dataset.targets)
    return criterion_on(part, device)


def engine_of(experiment: Experiment, model: Model, dataset: Dataset) -> tuple[str, str]:
    """Return the engine, and why no faster one was chosen, from trials on its device (see `choose_engine`)."""
    training = experiment.training
    if training.fit or training.compute_loss or has_own_data(experiment) or is_debugging():
        return "sequential", ""
    is_tried_elsewhere = training.on_gpu and model.device == HOST  # whose autocast has other rules than a GPU's
    precision = "float32" if is_tried_elsewhere else training.precision
    if experiment.privacy.per_sample:
        return _per_sample_engine(model, dataset, precision), ""
    if training.micro_batch_size is not None or training.checkpoint_activations or dataset.has_answers:
        engine = "sequential" if training.engine == "auto" else training.engine
        return engine, ""
    if training.engine == "auto" and marked_layers(model.skeleton):
        return "sequential", ""
    if training.engine in ("auto", "sequential") and _is_too_large_to_try(experiment, model):
        return "sequential", ""
    why_torch = ""  # a setting that only the engines based on torch support
    if training.device != "cpu":
        why_torch = f"training.device = {training.device!r}"
    elif training.precision == "bf16":
        why_torch = f"training.precision = {training.precision!r}"
    elif experiment.model.frozen_dtype != "float32":
        why_torch = f"model.frozen_dtype = {experiment.model.frozen_dtype!r}"
    if not registry.declared_class("method", training.method.name).gradients:
        return without_gradients(training.engine, model, *first_samples(dataset, model), why_torch)
    # Longer batches than this are not tried, whether or not a module minds their length.
    trial_size = max(TRIED, min(training.batch_size + 1, 128))
    max_lockstep_size = LOCKSTEP_SIZE if training.device == "cpu" else LOCKSTEP_SIZE_ON_GPU
    x, y = first_samples(dataset, model, trial_size)
    engine, reason = choose_engine(
        training.engine, model, x, y, why_torch, max_lockstep_size, training.batch_size, precision
    )
    if isinstance(model.skeleton, Pretrained):  # the user cannot change it, so a reason would not help
        return engine, ""
    return engine, reason


def _is_too_large_to_try(experiment: Experiment, model: Model) -> bool:
    """Whether a pretrained model gets the sequential engine without a trial of the others, which would copy it."""
    if not isinstance(model, SavedModel) or count_parameters(model) < LARGE:
        return False
    may_suit_faster_engine = model.layout.size <= LOCKSTEP_SIZE or model.channels_last  # "vmap" or "planar"
    is_worth_trying = may_suit_faster_engine and not isinstance(model.skeleton, LanguageModel)
    return model.weightless or experiment.training.device != "cpu" or not is_worth_trying


def _per_sample_engine(model: Model, dataset: Dataset, precision: str) -> str:
    """Return the engine that computes the gradient of every sample. Raises SettingError if it fails on the model."""
    with unfused_attention():
        reason = vmap_fails(model, *first_samples(dataset, model), precision)
    if reason:
        raise SettingError(
            f"privacy.unit = 'sample' takes the gradient of each sample, which this model cannot give ({reason}); take "
            "another one, or normalise with GroupNorm and leave dropout and training.precision out"
        )
    return "vmap"


def learner_of(experiment: Experiment, model: Model, engine: str, on_host: bool = False) -> Learner:
    """Build the learner on the experiment's device, or on the host for a process that only coordinates."""
    training = experiment.training
    device = HOST if on_host else device_of(training.device)
    model = model.replace(device=device)
    has_gradients = registry.declared_class("method", training.method.name).gradients
    if device != HOST and not has_gradients and model.settled:
        model = as_single(model)
    server_choice = experiment.federation.server_optimizer
    rounds = experiment.federation.rounds
    local_optimizer = client_optimizer(experiment, model, engine)
    if engine == "native":
        descent_of(local_optimizer, Adjustment())  # raises for an optimiser that this engine lacks
    trainer = Trainer(
        model=model,
        engine=registry.build("engine", engine, {}),
        optimizer=local_optimizer,
        batch_size=training.batch_size,
        epochs=None if training.steps else training.epochs or 1,
        steps=training.steps,
        keep_optimizer=experiment.keeps_optimizer,
        schedule=registry.build("schedule", training.schedule.name, training.schedule.params, planned_rounds=rounds),
        proximal=training.proximal,
        clip_norm=training.clip_norm,
        precision=training.precision,
        micro_batch_size=training.micro_batch_size,
        fit=fit_of(experiment),
        drop_last=training.drop_last,
    )
    server_optimizer = registry.build(
        "server_optimizer", server_choice.name, server_choice.params, planned_rounds=rounds
    )
    return Learner(model, trainer, server_optimizer, device)


def module_with(experiment: Experiment, example_data: Dataset, tensors: Tensors, where: str) -> nn.Module:
    """Build the module in evaluation mode from `tensors`, read from `where`. Missing ones keep their initial values."""
    if experiment.model.save_trained_only:
        model = _without_measures(experiment, example_data, Streams(experiment.experiment.seed))
        if {name: tuple(tensor.shape) for name, tensor in tensors.items()} == model.layout.shapes:
            tensors = model.state_dict(model.layout.flatten(tensors))
    with isolated_rng():
        seed_rng(Streams(experiment.experiment.seed).seed_for("initial_model", 0))
        maker = maker_of(experiment, example_data)
        module = maker()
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
