"""The defaults that follow from other settings, the data, the model or the method, in the order in which they apply.

A function gets the settings, and returns them with its keys filled in, unless the user has written these. Its further
parameters name what it needs of the facts that its stage knows:

    stage       applied by     to                facts
    settings    `Experiment`   unchecked tables
    start       `Federation`   the experiment
    data        `Federation`   the experiment    example_data
    trial       `Components`   the experiment    example_data, probe, on_host
    model       `Components`   the experiment    example_data, probe, model, traits, samples_per_client
    method      `Components`   the experiment    unresolved, method, traits, rule, participants, get_network

Functions are imported on first use, as settings are read without torch. Fixed defaults are in `settings/sections.py`.

Three further steps fill in settings: `Experiment` resolves the cohort once the tables are checked, `pin_revisions`
asks the Hugging Face Hub before the stage "start", and `for_sites` adapts an experiment to the sites that have joined.
"""

from collections.abc import Callable
from functools import cache
from pkgutil import resolve_name
from typing import Any, Literal

from fedgen.basics.annotations import signature_of

Stage = Literal["settings", "start", "data", "trial", "model", "method"]


# fmt: off
DEFAULTS: tuple[tuple[Stage, str, str], ...] = (
    ("settings", "model.name; federation.evaluate_every", "settings.choice:with_gan_model"),
    ("settings", "model.networks, latent; training.optimizer, steps",
     "settings.gan_defaults:with_fedsyn_networks"),
    ("settings", "training.method.shared", "settings.choice:with_shared_directions"),
    ("settings", "training.optimizer, auto_optimizer", "settings.choice:with_method_optimizer"),
    ("settings", "training.auto_schedule", "settings.choice:with_default_schedule"),
    ("settings", "data.dataset.kind", "settings.data_defaults:with_binary_classes"),
    ("settings", "data.partition", "settings.data_defaults:with_unused_partition"),
    ("settings", "data.clients, partition", "settings.data_defaults:with_client_defaults"),
    ("settings", "model.loss, metrics; data.partition", "settings.data_defaults:with_record_defaults"),
    ("settings", "model.metrics; data.partition", "settings.data_defaults:with_numeric_targets"),
    ("settings", "data.split_seed", "settings.data_defaults:with_split_of_weights"),
    ("settings", "aggregation.weights", "settings.choice:with_importance_weights"),
    ("settings", "training.auto_optimizer, auto_schedule", "settings.regression_defaults:with_regression_defaults"),
    ("settings", "those that the method implies", "settings.choice:with_implied"),
    ("settings", "federation.rounds; data.validation", "settings.choice:with_rounds"),
    ("settings", "model.loss, metrics; data.partition", "settings.choice:with_language_defaults"),
    ("settings", "model.latent, objective", "settings.gan_defaults:with_gan_defaults"),

    ("start", "training.device", "federation.defaults.resolve_auto:resolve_device"),
    ("start", "model.trained; gossip.seed_agreement", "federation.defaults.adapter_settings:with_lora_settings"),
    ("start", "aggregation.rule, wrappers, f; training.wrappers", "federation.defaults.auto_rule:expand_auto_rule"),
    ("start", "aggregation.wrappers, f", "federation.defaults.auto_rule:complete_learned_weights"),
    ("start", "training.method", "federation.defaults.exact_diffusion:with_diffusion_defaults"),
    ("start", "the method's suggestions; data.dataset.missing", "federation.defaults.resolve_auto:apply_suggestions"),

    ("data", "data.split_seed", "federation.defaults.resolve_auto:resolve_split_seed"),
    ("data", "data.split_reading", "federation.data.inherited_split:with_inherited_split"),

    ("trial", "model.trained.units", "federation.defaults.shift_units:with_shift_units"),
    ("trial", "model.output", "federation.defaults.gan_output:with_gan_output"),

    ("model", "data.standardise, standardise_targets", "federation.defaults.resolve_auto:with_standardising"),
    ("model", "training.optimizer, schedule", "federation.defaults.regression_rate:with_regression_rate"),
    ("model", "training.optimizer, schedule", "federation.defaults.resolve_auto:with_learning_rate"),
    ("model", "model.output_kind, aggregated_tensors, head", "federation.defaults.resolve_auto:with_findings"),
    ("model", "gossip.consensus_step", "federation.defaults.consensus_step:with_consensus_step"),
    ("model", "training.block, engine, epochs, keep_optimizer; aggregation.slice, weights; "
              "federation.cohort, evaluate_every; runtime.data_dir",
     "federation.defaults.resolve_auto:resolve_remaining"),

    ("method", "training.method, wrappers, optimizer", "federation.defaults.resolve_auto:resolve_method_parameters"),
    ("method", "aggregation.f", "federation.defaults.byzantine_bound:with_byzantine_bound"),
)
"""The stage, the keys, and the function below `fedgen`."""
# fmt: on


def apply_defaults[Settings](stage: Stage, settings: Settings, **facts: object) -> Settings:
    """Return the tables or the experiment with the defaults of a stage."""
    for function, needed in _functions_of(stage):
        settings = function(settings, **{name: facts[name] for name in needed})
    return settings


@cache
def _functions_of(stage: Stage) -> list[tuple[Callable[..., Any], list[str]]]:
    """Return each function of a stage, with the names of the facts that it requires."""
    functions = [resolve_name(f"fedgen.{name}") for its_stage, _, name in DEFAULTS if its_stage == stage]
    return [(function, _required_parameters(function)[1:]) for function in functions]


def _required_parameters(function: Callable[..., Any]) -> list[str]:
    return [
        name for name, parameter in signature_of(function).parameters.items() if parameter.default is parameter.empty
    ]
