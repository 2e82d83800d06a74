"""Converts between the adapters of a module and the format of Hugging Face peft."""

from collections.abc import Collection, Iterator
from math import isclose
from operator import attrgetter
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from fedgen.basics.json_types import Json
from fedgen.data.adapter_files import PREFIX, Adapter
from fedgen.errors import SettingError
from fedgen.models.hub.centred_head import centred_head_names, plain_names
from fedgen.models.hub.pretrained import class_order, have_names, head_of
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.models.lora import CLASSIFIERS, LowRankUpdate, is_named, is_ordinary, is_transposed
from fedgen.models.shifts import added_biases, shifted_layers
from fedgen.parameters import Tensors

ADAPTER_SUBSETS = ("lora", "shifts")
"""The values of `model.trained` that give an adapter."""


def _refuse(adapter: Adapter, why: str) -> NoReturn:
    raise SettingError(f"model.weights = {adapter.name!r} {why}")


def _base_model(module: nn.Module, adapter: Adapter) -> nn.Module:
    if not isinstance(module, Pretrained):
        _refuse(adapter, "is an adapter; name its base model in model.name, without model.prompt")
    base: nn.Module = module.model
    return base


def load_saved_modules(module: nn.Module, adapter: Adapter) -> None:
    """Load the whole layers that come with an adapter, such as a classifier head. They are trained, as in peft."""
    base = _base_model(module, adapter)
    assert isinstance(module, Pretrained)
    parameters = dict(base.named_parameters(remove_duplicate=False))
    tensors: dict[str, Tensor] = {**parameters, **dict(base.named_buffers())}
    for name, value in _with_head_for(base, adapter).items():
        if name not in tensors or tensors[name].shape != value.shape:
            found = f"the model's is {list(tensors[name].shape)}" if name in tensors else "the model has none"
            _refuse(adapter, f"has a tensor {name!r} of {list(value.shape)}, and {found}; check model.name")
        if name not in adapter.trained and not tensors[name].is_meta and torch.equal(tensors[name].float(), value):
            continue
        if sum(each is tensors[name] for each in parameters.values()) > 1:
            _refuse(adapter, f"unties {name!r}; merge it with peft, and name the saved model in model.name")
        tensors[name].data = value.clone()
        module.new |= {f"model.{name}"} if name in parameters else set()


def head_order(base: Any, adapter: Adapter) -> list[int] | None:
    """Return the output of an adapter's head for each class of a model, or None if the head is for other classes."""
    classes = [name for _, name in sorted(base.config.id2label.items())]
    order = class_order(dict(enumerate(adapter.classes)), classes)
    is_numbered = len(classes) == len(adapter.classes) and not (have_names(classes) and have_names(adapter.classes))
    return [*range(len(classes))] if tuple(classes) == adapter.classes or (is_numbered and not order) else order


def _with_head_for(base: Any, adapter: Adapter) -> Tensors:
    """Return the saved tensors with the head's rows in the order of the model's classes, or without the head."""
    if not adapter.classes or base.can_generate():
        return adapter.saved
    order, (path, _) = head_order(base, adapter), head_of(base, base.config.num_labels)
    head = {f"{path}.weight", f"{path}.bias"}
    usable = {name: value for name, value in adapter.saved.items() if order or name not in head}
    return {name: value[order] if name in head else value for name, value in usable.items()}


def _weight_of(layer: Any) -> Tensor | None:
    """Return the frozen weight of a layer, without computing its adapter."""
    has_adapter = _low_rank_of(layer) is not None
    weight: Tensor | None = layer.parametrizations.weight.original if has_adapter else layer._parameters.get("weight")
    return weight


def _low_rank_of(layer: nn.Module) -> LowRankUpdate | None:
    parametrizations: Any = layer._modules.get("parametrizations", {})
    applied = parametrizations["weight"] if "weight" in parametrizations else ()
    return next((each for each in applied if isinstance(each, LowRankUpdate)), None)


def _factors(module: nn.Module, adapter: Adapter) -> Iterator[tuple[str, nn.Module, Tensor, Tensor]]:
    """Yield (name, layer, a, b) once for each adapted weight, where b @ a has the weight's shape."""
    layers = dict(_base_model(module, adapter).named_modules())
    owners: dict[int, list[str]] = {}
    for name, layer in layers.items():
        owners.setdefault(id(_weight_of(layer)), []).append(name)
    found = {}
    for name, (first, second) in adapter.factors.items():
        if name not in layers or (weight := _weight_of(layers[name])) is None:
            _refuse(adapter, f"adapts {name!r}, which the model lacks; name the adapter's base model in model.name")
        a, b = (second.T, first.T) if is_transposed(layers[name]) else (first.flatten(1), second.flatten(1))
        if (len(b), a.shape[1]) != weight.flatten(1).shape:
            shapes = f"{[len(b), a.shape[1]]}, and the model's is {list(weight.shape)}"
            _refuse(adapter, f"adapts a weight {name!r} of {shapes}; name the adapter's base model in model.name")
        found[name] = a, b
    for name, (a, b) in found.items():
        tied = owners[id(_weight_of(layers[name]))]
        if not all(other in found and all(map(torch.equal, found[other], (a, b), strict=False)) for other in tied):
            _refuse(adapter, f"unties {' and '.join(tied)}; merge it with peft, and name the saved model in model.name")
        if name == tied[0]:
            yield name, layers[name], a, b


def merge_adapter(module: nn.Module, adapter: Adapter) -> None:
    """Add an adapter to the weights of a module. Raises SettingError if it does not fit."""
    scale = adapter.settings.alpha / adapter.settings.rank
    for _, layer, a, b in _factors(module, adapter):
        weight = layer.get_parameter("weight")
        weight.data = weight.data.float() + scale * (b @ a).view_as(weight).to(weight.device)


def load_factors(module: nn.Module, adapter: Adapter) -> None:
    """Copy an adapter into the LoRA layers of a module. Raises SettingError if they have other settings."""
    rank, alpha = adapter.settings.rank, adapter.settings.alpha
    for name, layer, a, b in _factors(module, adapter):
        lora = _low_rank_of(layer)
        if lora is None:
            _refuse(adapter, f"adapts {name!r}, and model.trained does not; leave target_modules and patterns out")
        if lora.a.shape != a.shape or not isclose(lora.scale, alpha / rank):
            _refuse(adapter, f"has rank {rank} and alpha {alpha:g}; set the same in model.trained, or leave both out")
        lora.a.data, lora.b.data = a.contiguous().clone(), b.contiguous().clone()


def adapter_of(module: Pretrained, trained: Collection[str], alpha: float) -> tuple[dict[str, Json], Tensors]:
    """Return peft's configuration and tensors for a module with LoRA layers or shifts, and these `trained` tensors."""
    layers = dict(module.model.named_modules())
    if shifts := shifted_layers(module.model):
        offsets = {name: each.unit * each.shift for name, each in shifts.items()}
        head = [name for name in trained if not name.endswith(".shift")]
        return _with_saved_modules(module, *_bias_adapter(module.model, offsets), shifts, head)

    # Embeddings and transposed layers store their weight as [inputs, outputs], so their factors swap and transpose.
    adapted = {name: lora for name, layer in layers.items() if (lora := _low_rank_of(layer)) is not None}
    tensors: Tensors = {}
    for name, lora in adapted.items():
        layer = layers[name]
        if isinstance(layer, nn.Embedding):
            tensors |= {f"{name}.lora_embedding_A": lora.b.T, f"{name}.lora_embedding_B": lora.a.T}
        elif is_transposed(layer):
            tensors |= {f"{name}.lora_A.weight": lora.b.T, f"{name}.lora_B.weight": lora.a.T}
        elif is_ordinary(layer) and getattr(layer, "groups", 1) == 1:
            # For a convolution, peft's A has the layer's kernel size, and its B has a kernel of size 1.
            inner = layer.parametrizations.weight.original.shape[1:]
            tensors[f"{name}.lora_A.weight"] = lora.a.view(-1, *inner)
            tensors[f"{name}.lora_B.weight"] = lora.b.view(*lora.b.shape, *[1] * (len(inner) - 1))
        else:
            _unrepresentable(f"an adapter on {name!r}")

    # peft scales by alpha / rank. If the given alpha does not yield the adapters' scale, it is derived from that.
    if len(ranks := {len(lora.a) for lora in adapted.values()}) != 1:
        _unrepresentable("adapters whose rank differs between layers")
    rank = ranks.pop()
    scale = next(iter(adapted.values())).scale
    config = _lora_config(module.model, adapted, rank, alpha if isclose(alpha / rank, scale) else scale * rank)
    return _with_saved_modules(module, config, tensors, adapted, trained)


def adapter_of_added_biases(model: nn.Module) -> tuple[dict[str, Json], Tensors] | None:
    """Return peft's configuration and tensors for the biases that a model's architecture lacks; None without any."""
    biases = added_biases(model)
    if not biases:
        return None
    config, tensors = _bias_adapter(model, biases)
    return config, _as_stored(tensors)


def _bias_adapter(model: nn.Module, offsets: Tensors) -> tuple[dict[str, Json], Tensors]:
    """Express the offsets {layer: vector} of outputs as LoRA of rank 1, with zero matrices and the offset as bias."""
    tensors: Tensors = {}
    for name, offset in offsets.items():
        layer: Any = model.get_submodule(name)
        input_size = layer.nx if is_transposed(layer) else layer.in_features
        tensors[f"{name}.lora_A.weight"] = torch.zeros(1, input_size)
        tensors[f"{name}.lora_B.weight"] = torch.zeros(len(offset), 1)
        tensors[f"{name}.lora_B.bias"] = offset
    return _lora_config(model, offsets, rank=1, alpha=1.0) | {"lora_bias": True}, tensors


def _lora_config(model: nn.Module, adapted: Collection[str], rank: int, alpha: float) -> dict[str, Json]:
    layers = dict(model.named_modules())
    short = sorted({name.rpartition(".")[2] for name in adapted})
    # peft extends short names to the routed experts, so a model with experts gets full names.
    is_enough = {name for name in layers if is_named(name, [*short, "experts"])} == {*adapted}
    return {
        "peft_type": "LORA",
        "r": rank,
        "lora_alpha": alpha,
        "lora_dropout": 0.0,
        "bias": "none",
        "target_modules": [*(short if is_enough else adapted)],
        "fan_in_fan_out": any(type(layers[name]).__name__.endswith("Conv1D") for name in adapted),
        "inference_mode": True,
    }


def _with_saved_modules(
    module: Pretrained, config: dict[str, Json], tensors: Tensors, adapted: Collection[str], trained: Collection[str]
) -> tuple[dict[str, Json], Tensors]:
    """Complete an adapter by its task, and by the whole layers that are trained beside it."""
    layers = dict(module.model.named_modules())
    saved = _saved_modules(layers, adapted, [name.removeprefix("model.") for name in plain_names(module, trained)])
    for name in saved:
        tensors = tensors | {f"{name}.{key}": value for key, value in layers[name].state_dict().items()}
    tensors = {name: value for name, value in tensors.items() if ".parametrizations." not in name}
    tensors |= {name: attrgetter(name)(module.model) for name in centred_head_names(module.model)}
    return config | {"task_type": _task_of(module), "modules_to_save": [*saved] or None}, _as_stored(tensors)


def _as_stored(tensors: Tensors) -> Tensors:
    return {PREFIX + name: tensor.detach().float().contiguous().clone() for name, tensor in tensors.items()}


def _saved_modules(layers: dict[str, nn.Module], adapted: Collection[str], trained: Collection[str]) -> list[str]:
    """Return the layers that peft must store whole. It always does so with those that it knows as classifiers."""
    classifiers = [name for name in layers if is_named(name, CLASSIFIERS)]
    saved = set(classifiers)
    for name in trained:
        owner, inside, _ = name.partition(".parametrizations.")
        if inside and (owner not in adapted or not name.startswith(f"{owner}.parametrizations.weight.")):
            _unrepresentable(f"an adapter on a parameter of {owner!r}")
        if not inside and not name.startswith(tuple(f"{head}." for head in classifiers)):
            saved.add(name.rpartition(".")[0])
    weights = [id(_weight_of(layer)) for layer in layers.values()]
    for name in saved:
        weight = _weight_of(layers[name])
        is_tied = weight is not None and weights.count(id(weight)) > 1
        if is_tied or not name or any(f"{other}.".startswith(f"{name}.") for other in adapted):
            _unrepresentable(f"the trained weights of {name or 'the model'!r}")
    return sorted(saved)


def _unrepresentable(what: str) -> NoReturn:
    raise SettingError(f"peft's format cannot hold {what}; export the merged model, without --adapter")


def _task_of(module: Pretrained) -> str | None:
    if isinstance(module, LanguageModel):
        return "SEQ_2_SEQ_LM" if module.is_encoder_decoder else "CAUSAL_LM"
    tasks = {"SequenceClassification": "SEQ_CLS", "TokenClassification": "TOKEN_CLS"}
    return tasks.get(type(module.model).__name__.rpartition("For")[2])
