"""Finds out whether a text model gives a sample the same outputs in every batch, so that it can be grouped.

Grouping texts by length changes how much padding follows each, and which texts share a batch. The kinds of a model's
layers show that neither matters to a language model. Any other model must also pass a trial on two texts.
"""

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
"""The number of tokens in the shorter text of the trial: the first two and the last two of a real text."""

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


def short_and_long_text(module: nn.Module, x: Tensor) -> Tensor:
    """Return a batch of two texts: one of `SHORT` tokens with padding after it, and one that fills the width.

    Both are cut from the longest text of x[s, t], and keep its special tokens at both ends. In x[s, 2, t], the
    tokens are the first row of a sample, and their types or the decoder's tokens the second.

    >>> module = nn.Module()
    >>> module.padding = 0
    >>> short_and_long_text(module, torch.tensor([[101, 5, 6, 7, 8, 102, 0]])).tolist()
    [[101, 5, 8, 102, 0], [101, 5, 5, 8, 102]]
    """
    padding = vars(module)["padding"]
    lengths = text_lengths(x, padding)
    longest, last = x[int(lengths.argmax())], int(lengths.max()) - 1

    def tokens_at(*positions: int) -> Tensor:
        return longest[..., [min(max(position, 0), last) for position in positions]]  # a very short text repeats some

    opening, closing = tokens_at(0, 1), tokens_at(last - 1, last)
    # Some models read the first padding token as the end of the text. They need a second one, which they mask.
    filler = tokens_at(1, 1) if vars(module).get("ends") else tokens_at(1)
    short = torch.cat([opening, closing, filler], dim=-1)
    long = torch.cat([opening, filler, closing], dim=-1)
    short_tokens = short[0] if x.dim() == 3 else short
    short_tokens[SHORT:] = padding
    return torch.stack([short, long])


def disturbance(like: Tensor) -> Tensor:
    """Return a large change [w] for states [..., w]. It differs by feature, so that normalisation cannot undo it."""
    return torch.linspace(-10, 10, like.shape[-1], device=like.device)


def _treats_samples_alone(layer: nn.Module) -> bool:
    """Return whether a layer is known to compute a sample's output without the other samples or the batch's width."""
    forward = vars(layer).get("forward", type(layer).forward)  # the user may have replaced it on this instance
    packages = {(getattr(code, "__module__", None) or "").partition(".")[0] for code in (type(layer), forward)}
    if not packages <= KNOWN_PACKAGES or isinstance(layer, nn.modules.batchnorm._BatchNorm):
        return False
    settings: dict[str, Any] = getattr(vars(layer).get("config"), "__dict__", {})
    # The experts of a mixture, and the loss that balances them, are shared by the tokens of a batch.
    is_mixture = any("router" in key or "aux_loss" in key for key in settings)
    # These choose their position encoding or their attention by the width of the batch.
    scaling = str(settings.get("rope_parameters"))
    reads_width = "dynamic" in scaling or "longrope" in scaling or settings.get("attention_type") == "block_sparse"
    return not (is_mixture or reads_width)


def _passes_trial(module: nn.Module, x: Tensor) -> bool:
    batch = short_and_long_text(module, x)
    try:
        with torch.no_grad(), isolated_rng(), evaluating(module):
            return _masks_padding(module, batch) and _ignores_width(module, batch)
    except Exception:  # the model cannot take these texts, and keeps whole batches
        raise_if_bug()
        return False


def _masks_padding(module: nn.Module, batch: Tensor) -> bool:
    """Disturb the embedding of a padding token. If the model masks it, not a bit of the text's states changes."""
    plain = _states_of_short_text(module, batch, disturbs=False)
    disturbed = _states_of_short_text(module, batch, disturbs=True)
    return len(disturbed) == len(plain) > 0 and all(map(torch.equal, plain, disturbed, strict=True))


def _ignores_width(module: nn.Module, batch: Tensor) -> bool:
    """Compare the short text alone and with padding. A model may mask the padding, and still pool over its places."""
    alone, padded = _features_of_short_text(module, batch[:1]), _features_of_short_text(module, batch)
    epsilon = max(torch.finfo(weight.dtype).eps for weight in module.parameters() if weight.is_floating_point())
    return bool((alone - padded).norm() <= max(ROUNDING, 8 * epsilon) * alone.norm())


def _states_of_short_text(module: nn.Module, batch: Tensor, disturbs: bool) -> list[Tensor]:
    """List what each linear layer, and then the module, makes of the short text's tokens without its padding.

    With `disturbs`, the embedding of its last padding token is changed. The list is empty if no embedding was seen.
    """
    states: list[Tensor] = []
    has_embedded = False

    def is_per_token(vectors: Tensor) -> bool:
        return vectors.dim() == 3 and len(vectors) == len(batch)  # [texts, tokens, features]

    def record(layer: nn.Module, inputs: object, vectors: Tensor) -> None:
        if is_per_token(vectors):
            states.append(vectors[0, :SHORT].clone())

    def disturb_padding(layer: nn.Module, inputs: object, vectors: Tensor) -> Tensor:
        nonlocal has_embedded
        if not is_per_token(vectors):
            return vectors
        has_embedded = True
        vectors = vectors.clone()
        if disturbs:
            vectors[0, -1] += disturbance(vectors)
        return vectors

    with ExitStack() as hooks:
        for layer in module.modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_hook(record))
            elif isinstance(layer, nn.Embedding):
                hooks.enter_context(layer.register_forward_hook(disturb_padding))
        outputs = module(batch)
    return [*states, _of_short_text(outputs)] if has_embedded else []


def _features_of_short_text(module: nn.Module, batch: Tensor) -> Tensor:
    """Return what the last linear layer reads of the short text. Its few outputs may be too near zero to compare."""
    features = []

    def record(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        vectors = inputs[0]
        if len(vectors) == len(batch):
            features.append(_of_short_text(vectors))

    with ExitStack() as hooks:
        for layer in module.modules():
            if isinstance(layer, nn.Linear):
                hooks.enter_context(layer.register_forward_pre_hook(record))
        outputs: Tensor = module(batch)
    return (features[-1] if features else outputs[0]).float()


def _of_short_text(values: Tensor) -> Tensor:
    """Select the short text, which is the first, from values[texts, ...]; of [texts, tokens, w], without padding."""
    return values[0, :SHORT] if values.dim() == 3 else values[0]
