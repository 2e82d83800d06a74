"""Applies `model.quantisation`, and refuses the quantised models and settings that cannot be trained.

A model is quantised either in its files, or by that setting while it is loaded. In both cases, its 4-bit layers are
*marked* with the attribute `bytes_per_weight`, by which `quantised_layers` finds them.
"""

from torch import nn

from fedgen import registry
from fedgen.data.adapter_files import read_adapter
from fedgen.data.archive import read_weights, without_prefix
from fedgen.data.hub_models import HubSnapshot, is_planning
from fedgen.errors import SettingError
from fedgen.models.hub.pretrained import saved_quantisation
from fedgen.models.quantised import BYTES_PER_WEIGHT, base_weight, bitsandbytes, quantisable_layers, quantised_layers
from fedgen.settings.sections import ModelSection


def model_folder(section: ModelSection) -> str | None:
    """Return the folder of a pretrained model; None for any other model."""
    if registry.is_pretrained(section.name):
        return str(HubSnapshot.of(section.name, section.params["revision"], weights=False).folder)
    return section.params["folder"] if section.name == "transformers" else None


def is_quantised(section: ModelSection) -> bool:
    """Return whether a pretrained model is in 4 bits, by the setting or in its files."""
    folder = model_folder(section)
    return folder is not None and bool(section.quantisation or saved_quantisation(folder))


def check_quantisation(section: ModelSection) -> None:
    """Raise SettingError, before any weight is read, for a quantisation that the model or the settings exclude."""
    folder = model_folder(section)
    if folder is None and section.quantisation:
        raise SettingError(
            f'model.quantisation = "{section.quantisation}" applies while a Hugging Face model is loaded, and '
            f"model.name {section.name!r} names none; name its folder, or leave quantisation out and load a custom "
            "model with transformers.BitsAndBytesConfig"
        )
    saved_format = saved_quantisation(folder) if folder else ""
    if saved_format not in ("", "nf4"):
        raise SettingError(
            f"model.name {section.name!r} is quantised as {saved_format}, and fedgen supports only the NF4 format of "
            'bitsandbytes; name the unquantised model, and set model.quantisation = "nf4" and model.trained = "lora"'
        )
    if saved_format and (section.params.get("prompt") or section.init == "xavier"):
        key = "prompt" if section.params.get("prompt") else "init"
        raise SettingError(
            f"model.{key} needs the unquantised weights, and model.name {section.name!r} is quantised; name the "
            'unquantised model, and set model.quantisation = "nf4"'
        )
    if (saved_format or section.quantisation) and not is_planning():
        bitsandbytes()  # raises if that package is missing


def check_start_weights(section: ModelSection, module: nn.Module) -> None:
    """Raise SettingError if `model.weights` would change a matrix that the model's files have in 4 bits."""
    if section.weights is None:
        return
    layers = quantised_layers(module)
    if not layers:
        return
    if read_adapter(section.weights) is not None:
        changes_matrices = section.trained.name != "lora"  # an adapter that is not trained further is merged into them
    else:
        module_tensors = module.state_dict(keep_vars=True)
        quantised = {id(base_weight(layer)) for layer in layers.values()}
        loaded = without_prefix(read_weights(section.weights), module_tensors)
        changes_matrices = any(id(module_tensors.get(name)) in quantised for name in loaded)
    if changes_matrices:
        raise SettingError(
            f"model.weights = {section.weights!r} would change matrices that model.name {section.name!r} has "
            'quantised; name an adapter and set model.trained = "lora", or name the unquantised model'
        )


def mark_quantised(section: ModelSection, module: nn.Module) -> None:
    """Mark the frozen linear layers for `model.quantisation`. Raises SettingError if a quantised one is trained."""
    # Layers that the model's files have in 4 bits are marked already, and only need to be frozen.
    quantised_in_files = quantised_layers(module)
    if quantised_in_files:
        trained = [path for path, layer in quantised_in_files.items() if base_weight(layer).requires_grad]
        if trained:
            raise SettingError(
                f"model.trained = {section.trained.name!r} would train {trained[0]!r}, which model.name "
                f'{section.name!r} has quantised to 4 bits; set model.trained = "lora", or name the unquantised model'
            )
        return

    if section.quantisation is None:
        return
    setting = f'model.quantisation = "{section.quantisation}"'
    experts = [name for name, weight in module.named_parameters() if ".experts." in name and weight.dim() == 3]
    if experts:
        raise SettingError(
            f"{setting}: bitsandbytes cannot quantise fused experts such as {experts[0]!r}, which are most of the "
            'model; leave quantisation out, and set model.frozen_dtype = "bfloat16"'
        )

    frozen = [layer for layer in quantisable_layers(module).values() if not base_weight(layer).requires_grad]
    if not frozen:
        raise SettingError(
            f"{setting}: no linear layer is frozen, and trained weights are always float32; set model.trained, such "
            'as "lora", or leave quantisation out'
        )
    for layer in frozen:
        layer.bytes_per_weight = BYTES_PER_WEIGHT[True]  # True: the scales are quantised too
