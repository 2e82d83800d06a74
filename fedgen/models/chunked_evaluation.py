"""Evaluates a few samples at a time, and keeps only the values per sample."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from fedgen.machine.device import HOST, OutOfMemory, gpu_errors
from fedgen.machine.host_copies import select
from fedgen.models.base.length_groups import length_groups
from fedgen.models.hub.task_modules import Outputs
from fedgen.parameters import Tensors

Forward = Callable[[Tensor], Tensor]

TOKENS = 4096
"""Tokens that a model reads at once in evaluation: those of more samples leave the cache, and fill gigabytes."""

LOGITS = 1 << 25
"""The most logits of all tokens that are computed at once, unless one sample has more: 128 MiB."""

PIXELS, PIXELS_ON_GPU = 1 << 17, 1 << 22
"""The number of image values that a model reads at once in evaluation."""

IMAGES_LEAST = 32
"""The minimum number of images at once. With fewer, reading the weights takes longer than using them."""


def _is_text(x: Tensor) -> bool:
    return not x.is_floating_point() and x.dim() > 1


def tokens_at_once(module: nn.Module, y: Tensor) -> int:
    """Return the tokens of one part. If the targets y[s, t] are tokens too, their number follows the vocabulary."""
    is_classifier = isinstance(module, Outputs) and module.model.get_output_embeddings() is None
    if is_classifier or y.dim() == 1 or y.is_floating_point():
        return TOKENS
    vocabulary = max((len(weight) for weight in module.parameters() if weight.dim() == 2), default=1)
    return min(TOKENS, LOGITS // max(1, vocabulary))


def evaluation_batch_size(x: Tensor, on_gpu: bool, tokens: int = TOKENS) -> int:
    """Texts or images like x[s, ...] that make one part."""
    if _is_text(x):
        return max(1, tokens // x.shape[-1])
    return max(IMAGES_LEAST, (PIXELS_ON_GPU if on_gpu else PIXELS) // max(1, x[:1].numel()))


def choose_part_size(forward: Forward, x: Tensor, changes_itself: bool = False, tokens: int = TOKENS) -> int:
    """Return how many of the samples x[s, ...] to evaluate at once. For many images, this tries the module twice.

    Texts are always divided. Images are divided only if that changes no output, and other samples never.
    """
    size = evaluation_batch_size(x, x.device != HOST, tokens)
    if _is_text(x):
        return size
    are_many_images = x.dim() >= 4 and len(x) > 2 * size
    return size if are_many_images and not changes_itself and _ignores_rest_of_batch(forward, x) else len(x)


def _ignores_rest_of_batch(forward: Forward, x: Tensor) -> bool:
    """Return whether the first sample has the same output beside the second sample as beside the last one."""
    beside_second = forward(torch.cat([x[:1], x[1:2]]))[0]
    beside_last = forward(torch.cat([x[:1], x[-1:]]))[0]
    return torch.equal(beside_second, beside_last)


def measured_in_parts(
    forward: Forward, measures: Callable[[Tensor, Tensor], Tensors], x: Tensor, y: Tensor, at_once: int
) -> Tensors:
    """Measure {name: [s, ...]} in parts of `at_once` samples, which are halved while the GPU runs out of memory."""
    parts: list[Tensors] = []
    first = 0
    while first < len(x) or not parts:
        here = slice(first, first + at_once)
        try:
            with gpu_errors():
                parts.append(measures(forward(select(x, here)), select(y, here)))
            first += at_once
        except OutOfMemory:
            at_once = min(at_once, len(x) - first) // 2
            if not at_once:
                raise
    return parts[0] if len(parts) == 1 else {name: torch.cat([part[name] for part in parts]) for name in parts[0]}


def measured_by_length(
    module: nn.Module, measure: Callable[[Tensor, Tensor], Tensors], x: Tensor, y: Tensor, tokens: int
) -> Tensors:
    """Measure {name: [s, ...]} in parts of similar length and at most so many tokens, and keep the samples' order."""
    groups = length_groups(module, x, y)
    parts = [measured_in_parts(lambda x: x, measure, each.x, each.y, max(1, tokens // each.length)) for each in groups]
    if len(parts) == 1:
        return parts[0]
    places = torch.cat([group.rows for group in groups]).argsort()
    return {name: select(torch.cat([part[name] for part in parts]), places) for name in parts[0]}
