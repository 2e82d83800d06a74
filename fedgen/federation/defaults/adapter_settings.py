"""The settings that a LoRA adapter implies, and checks that it is named in `model.weights` and not as the model."""

from dataclasses import asdict

from fedgen import registry
from fedgen.data.adapter_files import ADAPTER_CONFIG, read_adapter
from fedgen.data.hub_models import settings_in
from fedgen.errors import SettingError
from fedgen.federation.model.quantisation import model_folder
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.sections import ModelSection


def check_is_no_adapter(name: str, folder: str) -> None:
    """Refuse a folder that has only an adapter, where a whole model is expected."""
    adapter = settings_in(folder, ADAPTER_CONFIG)
    if adapter and not settings_in(folder, "config.json"):
        raise SettingError(
            f"model.name {name!r} is an adapter; set model.name = {adapter.get('base_model_name_or_path')!r}, "
            f'model.weights = {folder!r} and model.trained = "lora"'
        )


def check_has_no_adapter(model: ModelSection) -> None:
    """Refuse a new run whose model has an adapter, which transformers attaches whenever peft is installed."""
    folder = model_folder(model)
    adapter = settings_in(folder, ADAPTER_CONFIG) if folder else None
    if not adapter:
        return
    remedy = "move the files adapter_* into a folder of their own, and name that in model.weights to start from it"
    if adapter.get("lora_bias"):  # as in an export of shifts
        remedy = "name the base model, and the model.safetensors of the adapter's run in model.weights"
    raise SettingError(f"the model in {folder!r} has an adapter beside its weights; {remedy}")


def with_lora_settings(experiment: Experiment) -> Experiment:
    """Return the experiment with the settings that LoRA implies.

    An adapter in `model.weights` supplies the rank, alpha and target modules that are left at their defaults. Gossip
    peers start from the same adapter, because averaging different random matrices A would cancel them.
    """
    trained = experiment.model.trained
    if trained.name != "lora" or trained.params["legacy"]:
        return experiment
    adapter = read_adapter(experiment.model.weights)
    if adapter is not None:
        defaults = registry.parameters(registry.find("subset", "lora"))().model_dump()
        implied = {
            key: value for key, value in asdict(adapter.settings).items() if trained.params[key] == defaults[key]
        }
        if trained.params["patterns"] != defaults["patterns"]:
            implied.pop("target_modules", None)
        experiment = with_values(experiment, model={"trained": {**trained.model_dump(), **implied}})
    averages_models = registry.declared_class("method", experiment.training.method.name).traits.gradients
    if averages_models and experiment.federation.mode == "gossip":
        experiment = with_values(experiment, gossip={"seed_agreement": True})
    return experiment
