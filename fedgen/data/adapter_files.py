"""Reads LoRA adapters in the format of Hugging Face peft."""

import json
import re
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from fedgen.data.archive import ADAPTER_WEIGHTS, read_weights, weights_file
from fedgen.data.hub_models import settings_in
from fedgen.errors import SettingError
from fedgen.parameters import Tensors

ADAPTER_CONFIG = "adapter_config.json"

PREFIX = "base_model.model."
"""The prefix that peft adds to the base model's parameter names."""

FACTOR = re.compile(r"(.+)\.lora_(?:([AB])\.weight|embedding_([AB]))")

VARIANTS = (
    *("use_dora", "use_qalora", "lora_bias", "rank_pattern", "alpha_pattern", "layer_replication"),
    *("target_parameters", "trainable_token_indices", "alora_invocation_tokens", "arrow_config"),
    *("use_bdlora", "kasa_config", "monteclora_config"),
)
"""Keys of the configuration that make an adapter something other than W + alpha / r * B A."""

PLAIN_INITIALISATIONS = ("true", "false", "gaussian", "eva", "orthogonal", "mica", "nora")
"""The initialisations that are known to leave the frozen weights unchanged, unlike PiSSA, OLoRA or LoftQ."""

COPY = re.compile(r"\.(modules_to_save|original_module)\.")
"""Marks the extra copies of a saved module that peft writes along with the embedding layers."""


@dataclass(frozen=True)
class AdapterSettings:
    """The values of `model.trained` that an adapter implies."""

    rank: int
    alpha: float
    target_modules: str | tuple[str, ...]


@dataclass(frozen=True)
class Adapter:
    """A LoRA adapter, with layers named as in the base model.

    `name` is the value of `model.weights`, and `factors` is {layer: (A, B)}. `saved` holds the other tensors, of which
    `trained` belong to `modules_to_save`. Only fedgen's exports record the head's `classes`.
    """

    name: str
    settings: AdapterSettings
    factors: dict[str, tuple[Tensor, Tensor]]
    saved: Tensors
    trained: frozenset[str]
    classes: tuple[str, ...]


def read_adapter(name: str | None) -> Adapter | None:
    """Read the plain LoRA adapter that `model.weights` names, or return None if it names other weights or none."""
    if name is None or (path := weights_file(name)).name != ADAPTER_WEIGHTS:
        return None

    # The LoRA factors move from `tensors` to `halves`, whose keys are (layer, "A") and (layer, "B").
    tensors = {key.removeprefix(PREFIX): tensor.float() for key, tensor in read_weights(name).items()}
    matches = [match for key in tensors if (match := FACTOR.fullmatch(key))]
    halves = {(match[1], match[2] or match[3]): tensors.pop(match[0]) for match in matches}

    try:
        config = json.loads(path.with_name(ADAPTER_CONFIG).read_text("utf-8"))
        _check_plain_lora(config, name)
        classes = tuple(settings_in(str(path.parent), "card.json").get("classes", ()))
        factors = {layer: (halves[layer, "A"], halves[layer, "B"]) for layer, _ in halves}
        rank = int(config["r"])
        # Rank-stabilised LoRA scales by alpha / sqrt(rank), which is (alpha * sqrt(rank)) / rank.
        alpha = float(config["lora_alpha"]) * (rank**0.5 if config.get("use_rslora") else 1)
    except SettingError:
        raise
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise SettingError(
            f"model.weights = {name!r} is not a complete adapter ({type(error).__name__}: {error}); it needs "
            f"{ADAPTER_CONFIG} and {ADAPTER_WEIGHTS} as peft saves them"
        ) from error
    if not factors:
        raise SettingError(f"model.weights = {name!r} has no LoRA matrices; name an adapter that peft has saved")

    # If the configuration narrows its targets by other keys, only the factors show which layers are adapted.
    targets = config.get("target_modules")
    if not targets or config.get("layers_to_transform") is not None or config.get("exclude_modules"):
        targets = [*factors]
    elif not isinstance(targets, str):  # peft ignores names that the model lacks
        targets = [target for target in targets if any(f".{layer}".endswith(f".{target}") for layer in factors)]
    settings = AdapterSettings(rank, alpha, targets if isinstance(targets, str) else tuple(sorted(targets)))

    # The remaining tensors get the names that they have in the base model.
    saved = {key.replace(".base_layer.", "."): tensor for key, tensor in tensors.items() if not COPY.search(key)}
    modules = config.get("modules_to_save") or ()
    trained = frozenset(key for key in saved if any(f".{module}." in f".{key}" for module in modules))
    return Adapter(name, settings, factors, saved, trained, classes)


def _check_plain_lora(config: dict[str, Any], name: str) -> None:
    unsupported = [key for key in VARIANTS if config.get(key)]
    unsupported += [key for key, plain in (("peft_type", "LORA"), ("bias", "none")) if config.get(key, plain) != plain]
    if str(config.get("init_lora_weights") or False).lower() not in PLAIN_INITIALISATIONS:
        unsupported.append("init_lora_weights")
    if unsupported:
        for_shifts = (
            "; for an export of shifts, name the model.safetensors of its run" if config.get("lora_bias") else ""
        )
        raise SettingError(
            f"model.weights = {name!r} has {unsupported[0]} = {config[unsupported[0]]!r:.60}, and only plain LoRA is "
            "supported; merge it with peft's merge_and_unload(), save that model, and name its folder in model.name"
            f"{for_shifts}"
        )
