"""Plans the sizes of a pass of texts on a GPU: its rows, its width in tokens, and the positions that it scores.

The sizes are rounded up to a few values, so that they recur and a CUDA graph can be replayed. They follow from the
batch, the model and the settings alone, whether or not a graph is used. The padding decides the dropout masks, so a
change of these constants or of the rounding changes the results of runs.
"""

from math import ceil
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.contracts.targets import IGNORED
from fedgen.machine.host_copies import readable
from fedgen.models.base.length_groups import predicts_tokens
from fedgen.models.base.planned_sizes import TextSizes
from fedgen.models.model import Model

PASS_OPERATIONS = 3e8
"""The fixed cost of one more pass on a GPU, as tokens times the square of the model's width, in float32."""

HALF_PRECISION_GAIN = 4
"""How much cheaper a token is in 16 bits."""

FEWEST_PASS_TOKENS = 256
"""The least cost of a pass, in tokens. With fewer, a GPU spends its time on reading the weights."""

USUAL_BATCH = 32
"""Up to this number of rows, a group may be padded to more than twice its size."""


def pass_tokens(module: nn.Module) -> int:
    """Estimate the cost of one more pass on a GPU, in tokens. A narrow model's is high: its batch stays whole."""
    embedding = next((layer for layer in module.modules() if isinstance(layer, nn.Embedding)), None)
    width = embedding.embedding_dim if embedding else 1
    is_half = torch.is_autocast_enabled("cuda") or bool(embedding and next(embedding.parameters()).itemsize == 2)
    return max(FEWEST_PASS_TOKENS, int(PASS_OPERATIONS * (HALF_PRECISION_GAIN if is_half else 1) / width**2))


def round_width(tokens: int) -> int:
    """Round up to a multiple of 8, and from 64 on to one of four widths in each doubling.

    >>> [round_width(tokens) for tokens in (3, 16, 17, 65, 129, 500)]
    [8, 16, 24, 80, 160, 512]
    """
    unit = max(8, _power_of_two(tokens) // 8)
    return unit * ceil(tokens / unit)


def round_rows(count: int, most: int, largest_unit: int) -> int:
    """Round up to a multiple of `most`, its half, its quarter and so on, without exceeding `most`.

    >>> [round_rows(count, 50, largest_unit=20) for count in (1, 13, 14, 40, 50)]
    [13, 13, 26, 50, 50]
    """
    unit = most
    while unit > max(1, min(largest_unit, max(count, USUAL_BATCH))):  # `most` may stand for a client's whole data
        unit = ceil(unit / 2)
    return max(count, min(most, unit * ceil(count / unit)))


def round_scored(scored: int, width: int) -> int:
    """Round up the scored positions of a pass: to 8, or to a quarter, three quarters or all of its width."""
    return min(size for size in (min(8, width), max(8, width // 4), 3 * width // 4, width) if size >= scored)


def _power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


def plan_sizes(model: Model, module: Any, x: Tensor, y: Tensor, is_rounded: bool) -> TextSizes:
    """Return the sizes of a pass of the texts x[b, ..., t] with their targets y, which are measured on the host."""
    widest = min(x.shape[-1], _count_positions(module))

    def rounded(tokens: int) -> int:
        return max(tokens, min(round_width(tokens), widest)) if is_rounded else tokens

    has_encoder = not predicts_tokens(module) or x.dim() == 3
    width = rounded(module.text_width(readable(x))) if has_encoder else 0
    if not predicts_tokens(module) or not (model.answers or model.ignores_padding):
        return TextSizes(width, x.shape[-1], 0)
    is_scored = readable(y) != IGNORED
    decoder_width = rounded(1 + max(is_scored.any(0).nonzero().flatten().tolist(), default=0))
    scored = max(1, int(is_scored.sum(1).max())) if model.answers else 0
    return TextSizes(width, decoder_width, round_scored(scored, decoder_width) if is_rounded and scored else scored)


def _count_positions(module: Any) -> int:
    """Return a width that a text model certainly takes. RoBERTa reserves two positions, and a prompt needs some."""
    config = getattr(getattr(module, "model", None), "config", None)
    positions = config and getattr(config.get_text_config(), "max_position_embeddings", None)
    return positions - 2 - getattr(module, "prompt_length", 0) if positions and positions > 0 else 1 << 30
