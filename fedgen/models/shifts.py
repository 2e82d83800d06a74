"""Calibrated shifts: a trained vector is added to the outputs of each linear layer in a transformer's upper half.

A shift is measured in its layer's *unit*, and enters as a parametrisation of the bias. A layer without a bias gets a
frozen one of zeros. `shift_calibration.py` finds the units.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NoReturn

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized, register_parametrization

from fedgen.custom.origin import is_pretrained_model
from fedgen.custom.weight_copies import has_layer_from_package
from fedgen.errors import SettingError
from fedgen.models.hub.prompt import Prompted
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.inspection.last_layer import FindLastLayer, made_last
from fedgen.models.lora import WeightUpdate, is_transposed
from fedgen.models.trained_subsets import Subset, reinitialised_parameters, train_only, vocabulary_parameters
from fedgen.registry import register

Units = Annotated[tuple[Annotated[float, Field(ge=0, allow_inf_nan=False)], ...], Field(strict=False)]


class Shift(WeightUpdate):
    """bias + unit * shift."""

    def __init__(self, width: int, unit: float) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(width))
        self.unit = unit

    def forward(self, bias: Tensor) -> Tensor:
        return bias + self.unit * self.shift


@register("subset", "shifts")
@dataclass(frozen=True, kw_only=True)
class Shifts(Subset):
    """Calibrated shifts of the linear layers in the upper half of a language model, and a new head; made for SPSA.

    output = frozen output + unit * shift, where the shift starts at zero. The units are such that random shifts of size
    1 move the last hidden state by its own standard deviation. They are measured on random tokens, not on the data.
    """

    units: Annotated[
        Literal["auto"] | Units, Field(description="unit of each layer's shift; auto: calibrated before the run")
    ] = "auto"

    find_last_layer: FindLastLayer = made_last

    def choose(self, module: nn.Module) -> None:
        base = find_language_model(module)
        blocks = find_blocks(base)
        layers = _list_linear_layers(blocks[len(blocks) // 2 :])
        if not layers:
            refuse_shifts(f"{type(base).__name__} has no list of blocks with linear layers")
        units = (1.0,) * len(layers) if self.units == "auto" else self.units
        if len(units) != len(layers):
            raise SettingError(
                f"model.trained.units has {len(units)} values, and the model has {len(layers)} layers to shift; leave "
                "units out to calibrate them"
            )
        train_only(module, self._find_new_head(module, base))
        for layer, unit in zip(layers, units, strict=True):
            if layer.bias is None:
                _add_bias(layer, base.get_input_embeddings().weight)
            shift = Shift(len(layer.bias), unit).to(layer.bias.device if not layer.bias.is_meta else "cpu")
            register_parametrization(layer, "bias", shift, unsafe=True)  # its checks would refuse a bias of 16 bits

    def _find_new_head(self, module: nn.Module, base: nn.Module) -> Collection[str]:
        """An object does not tell which weights are new, so its last layer counts, unless that predicts tokens."""
        if isinstance(module, Prompted) or (isinstance(module, Pretrained) and not module.is_custom):
            return reinitialised_parameters(module)
        in_base = {*map(id, base.parameters())}
        on_top = {name for name, weight in module.named_parameters() if id(weight) not in in_base}
        return (on_top & self.find_last_layer(module)) - vocabulary_parameters(module)


def refuse_shifts(reason: str) -> NoReturn:
    raise SettingError(f'model.trained = "shifts" cannot be calibrated, as {reason}; choose "lora" or "head"')


def find_language_model(module: nn.Module) -> Any:
    """Return the masked or causal model of transformers within a module, without its head. Raises SettingError."""
    if has_layer_from_package("peft", module):
        raise SettingError(
            'model.trained = "shifts" cannot be combined with adapters of peft; merge them with merge_and_unload(), or '
            "leave model.trained out to train them"
        )
    model: Any = next(filter(is_pretrained_model, module.modules()), None)
    if model is None:
        refuse_shifts("the module holds no model of transformers")
    if model.config.is_encoder_decoder:
        refuse_shifts(f"{type(model).__name__} has an encoder and a decoder")
    if model.main_input_name != "input_ids":
        refuse_shifts(f"{type(model).__name__} reads {model.main_input_name}, and not tokens")
    return model.base_model


def find_blocks(module: nn.Module) -> nn.ModuleList:
    """Return the list of layers with the most weights. In a transformer, these are the blocks."""
    lists = (part for part in module.modules() if isinstance(part, nn.ModuleList))
    return max(lists, key=lambda blocks: sum(map(Tensor.numel, blocks.parameters())), default=nn.ModuleList())


def _list_linear_layers(module: nn.Module) -> list[Any]:
    layers = (layer for layer in module.modules() if not isinstance(layer, nn.Embedding))
    return [layer for layer in layers if isinstance(layer, nn.Linear) or is_transposed(layer)]


def shifted_layers(module: nn.Module) -> dict[str, Shift]:
    """Return the shifts of a module by the paths of their layers."""
    layers: dict[str, Any] = {path: layer for path, layer in module.named_modules() if is_parametrized(layer, "bias")}
    updates = {path: layer.parametrizations.bias[-1] for path, layer in layers.items()}
    return {path: update for path, update in updates.items() if isinstance(update, Shift)}


def _add_bias(layer: Any, like: Tensor) -> None:
    layer.bias = nn.Parameter(like.new_zeros(layer.out_features), requires_grad=False)
    layer.has_added_bias = True


def add_missing_biases(module: nn.Module, names: Collection[str]) -> None:
    """Give a transformer's blocks the biases that shifts have added in a state dict with these names."""
    model: Any = next(filter(is_pretrained_model, module.modules()), None)
    if model is None:
        return
    weight_names = {id(tensor): name for name, tensor in module.state_dict(keep_vars=True).items()}
    for layer in _list_linear_layers(find_blocks(model)):
        name = weight_names.get(id(layer._parameters.get("weight")), "")
        if layer.bias is None and f"{name.removesuffix('weight')}bias" in names:
            _add_bias(layer, model.get_input_embeddings().weight)


def added_biases(module: nn.Module) -> dict[str, Tensor]:
    """Return the biases that the architecture of a module lacks, by the paths of their layers."""
    layers: dict[str, Any] = dict(module.named_modules())
    return {path: layer.bias for path, layer in layers.items() if "has_added_bias" in vars(layer)}
