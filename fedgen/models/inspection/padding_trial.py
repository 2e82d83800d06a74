"""Finds out whether a text model gives a sample the same outputs in every batch, so that it can be grouped."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.origin import is_custom
from fedgen.machine.compilation import is_compiled
from fedgen.machine.random_generator import evaluating, isolated_rng
from fedgen.models.base.length_groups import predicts_tokens, text_lengths
from fedgen.models.hub.pretrained import is_masked_language_model
from fedgen.models.hub.task_modules import LanguageModel

KNOWN_PACKAGES = frozenset({"bitsandbytes", "fedgen", "peft", "torch", "transformers"})
"""The packages whose layers treat each sample alone, except for BatchNorm and mixtures of experts."""

SHORT = 4
"""The tokens of the shorter text of the trial."""

ROUNDING = 1e-3
"""The relative difference between a text's features alone and in a batch that is put down to float32 rounding."""


def reads_texts(module: nn.Module) -> bool:
    """Return whether a module is a built-in text model, or the wrapper of one from Hugging Face."""
    return not is_custom(module) and (predicts_tokens(module) or isinstance(vars(module).get("padding"), int))


def ignores_padding(module: nn.Module, x: Tensor) -> bool:
    """Return whether a module `reads_texts` such as x[s, ...] so that they do not affect each other."""
    if not reads_texts(module) or not all(map(_treats_samples_alone, module.modules())):
        return False
    if is_compiled(module):  # every new shape might compile it again
        return False
    if isinstance(module, LanguageModel) and not module.is_encoder_decoder and is_masked_language_model(module.config):
        return False  # an encoder with the head of a language model has no mask, and reads all that follows
    return predicts_tokens(module) or _passes_trial(module, x)


def _treats_samples_alone(layer: nn.Module) -> bool:
    forward = vars(layer).get("forward", type(layer).forward)
    packages = {(getattr(code, "__module__", None) or "").partition(".")[0] for code in (type(layer), forward)}
    if not packages <= KNOWN_PACKAGES or isinstance(layer, nn.modules.batchnorm._BatchNorm):
        return False
    settings: dict[str, Any] = getattr(vars(layer).get("config"), "__dict__", {})
    is_mixture = any("router" in key or "aux_loss" in key for key in settings)
    # These choose their position encoding or their attention by the width of the batch.
    scaling = str(settings.get("rope_parameters"))
    reads_width = "dynamic" in scaling or "longrope" in scaling or settings.get("attention_type") == "block_sparse"
    return not (is_mixture or reads_width)


def _passes_trial(module: nn.Module, x: Tensor) -> bool:
    batch = _short_and_long(module, x)
    try:
        with torch.no_grad(), isolated_rng(), evaluating(module):
            return _masks_padding(module, batch) and _ignores_width(module, batch)
    except Exception:  # the model cannot take these texts, and keeps whole batches
        raise_if_bug()
        return False


def _masks_padding(module: nn.Module, batch: Tensor) -> bool:
    """Disturb the embedding of a padding token. If the model masks it, not a bit of the text's states changes."""
    plain, disturbed = (_states_of_short_text(module, batch, disturbs) for disturbs in (False, True))
    return len(disturbed) == len(plain) > 0 and all(map(torch.equal, plain, disturbed, strict=True))


def _ignores_width(module: nn.Module, batch: Tensor) -> bool:
    """Compare the short text alone and with padding. A model may mask the padding, and still pool over its places."""
    alone, padded = _features_of_short_text(module, batch[:1]), _features_of_short_text(module, batch)
    epsilon = max(torch.finfo(weight.dtype).eps for weight in module.parameters() if weight.is_floating_point())
    return bool((alone - padded).norm() <= max(ROUNDING, 8 * epsilon) * alone.norm())


def _short_and_long(module: nn.Module, x: Tensor) -> Tensor:
    """Return two texts, of which the first has one token of padding. Both keep the special tokens at their ends."""
    padding = vars(module)["padding"]
    lengths = text_lengths(x, padding)
    text, last = x[int(lengths.argmax())], int(lengths.max()) - 1
    further = [1] * (2 if vars(module).get("ends") else 1)  # the first padding token may end the text
    places = torch.tensor([[0, 1, last - 1, last, *further], [0, 1, *further, last - 1, last]]).clamp(0, last)
    batch = text[..., places.to(x.device)].movedim(-2, 0).contiguous()
    (batch[0, 0] if x.dim() == 3 else batch[0])[SHORT:] = padding
    return batch


def _states_of_short_text(module: nn.Module, batch: Tensor, disturbs: bool) -> list[Tensor]:
    """List what the linear layers make of the first text's tokens, and its outputs; nothing without an embedding."""
    states, embeddings = [], []

    def watch(layer: nn.Module, inputs: object, vectors: Tensor) -> Tensor:
        if vectors.dim() != 3 or len(vectors) != len(batch):
            return vectors
        if isinstance(layer, nn.Linear):
            states.append(vectors[0, :SHORT].clone())
            return vectors
        embeddings.append(layer)
        vectors = vectors.clone()
        vectors[0, -1] += disturbs * torch.linspace(-10, 10, vectors.shape[2], device=vectors.device)
        return vectors

    with ExitStack() as hooks:
        for layer in module.modules():
            if isinstance(layer, nn.Embedding | nn.Linear):
                hooks.enter_context(layer.register_forward_hook(watch))
        outputs = module(batch)[0]
    return [*states, outputs[:SHORT] if outputs.dim() == 2 else outputs] if embeddings else []


def _features_of_short_text(module: nn.Module, batch: Tensor) -> Tensor:
    """Return what the last linear layer reads of the first text. Its few outputs may be too near zero to compare."""
    features = []

    def watch(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if len(inputs[0]) == len(batch):
            features.append(inputs[0][0, :SHORT] if inputs[0].dim() == 3 else inputs[0][0])

    with ExitStack() as hooks:
        for layer in module.modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_pre_hook(watch))
        outputs: Tensor = module(batch)
    return (features[-1] if features else outputs[0]).float()
