"""Divides a batch into forward passes, and prepares each so that a GPU can replay it as a CUDA graph.

On a GPU, the sizes of a pass of texts are rounded up to a few values, so that they recur. They follow from the batch,
the model and the settings alone, whether or not a graph is used.
"""

from collections.abc import Callable
from math import ceil
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedgen.contracts.targets import IGNORED
from fedgen.machine.device import HOST, to_without_waiting
from fedgen.machine.host_copies import readable, select
from fedgen.models.base.length_groups import (
    computed_lengths,
    cut_to,
    divide_rows,
    length_groups,
    predicts_tokens,
    with_copy,
)
from fedgen.models.base.planned_sizes import TextSizes, following_plan
from fedgen.models.model import Model
from fedgen.models.sample_cache import is_solid
from fedgen.training.graphs.step_graphs import GraphStep, Results, StepGraphs

PASS_OPERATIONS = 3e8
"""The fixed cost of one more pass on a GPU, as tokens times the square of the model's width, in float32."""

HALF_PRECISION_GAIN = 4
"""How much cheaper a token is in 16 bits."""

FEWEST_PASS_TOKENS = 256
"""The least cost of a pass, in tokens. With fewer, a GPU spends its time on reading the weights."""

USUAL_BATCH = 32
"""Up to this number of rows, a group may be padded to more than twice its size."""


class Pass(NamedTuple):
    """The samples x and y of a forward pass, and their `rows` in the batch. All after the first `samples` are padding.

    A pass that `may_be_padded` is computed alike with and without padding, so that one graph serves both cases.
    """

    rows: Tensor | slice
    x: Tensor
    y: Tensor
    samples: int
    sizes: TextSizes | None = None
    may_be_padded: bool = False

    def weights(self, shares: Tensor | None) -> Tensor | None:
        """Return the factors of its losses, given those of the batch. None stands for ones, and padding gets 0."""
        weights = None if shares is None else select(shares, self.rows)
        if self.may_be_padded:
            weights = torch.ones(len(self.y)) if weights is None else weights.clone()
            weights[self.samples :] = 0
        return None if weights is None else to_without_waiting(weights, self.y.device)


def plain_pass(model: Model, module: nn.Module, x: Tensor, y: Tensor, rows: slice = slice(None)) -> Pass:
    """Return the pass of some consecutive rows of a batch, as they are."""
    if rows != slice(None):
        x, y = select(x, rows), select(y, rows)
    has_plan = x.device != HOST and model.reads_texts
    return Pass(rows, x, y, len(y), _plan_sizes(model, module, x, y, is_rounded=False) if has_plan else None)


def text_passes(model: Model, module: nn.Module, x: Tensor, y: Tensor, batch_size: int, most: int | None) -> list[Pass]:
    """Divide a batch into groups of up to `most` texts of similar length, for a model that ignores padding."""
    if x.device == HOST or model.has_user_hooks:  # which must not take padding for samples
        return [Pass(group.rows, group.x, group.y, len(group.y)) for group in length_groups(module, x, y, most)]
    x, y = with_copy(x), with_copy(y) if predicts_tokens(module) else y
    lengths = computed_lengths(module, readable(x), readable(y))
    is_rounded = not model.frozen.is_used_by(module)  # cached outputs have the width of the longest text
    widths = torch.tensor([*map(round_width, lengths.tolist())]) if is_rounded else lengths
    fixed_cost = pass_tokens(module)

    def padded_count(count: int, width: int) -> int:  # on average, the padding costs less than another pass
        return round_rows(count, min(batch_size, most or batch_size), largest_unit=2 * fixed_cost // width)

    passes = []
    for group in divide_rows(widths, lambda count, width: fixed_cost + padded_count(count, width) * width, most):
        padding = padded_count(len(group), int(widths[group].max())) - len(group)
        is_whole = len(group) == len(x) and not padding
        rows = slice(None) if is_whole else torch.cat([group, group[:1].expand(padding)])
        samples = (x, y) if is_whole else (select(x, rows), select(y, rows))
        sizes = _plan_sizes(model, module, *samples, is_rounded)
        if predicts_tokens(module) and x.dim() == 2:  # other modules cut their padding themselves
            samples = cut_to(sizes.decoder_width, *samples)
        passes.append(Pass(rows, *samples, len(group), sizes, may_be_padded=True))
    return passes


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


def _plan_sizes(model: Model, module: Any, x: Tensor, y: Tensor, is_rounded: bool) -> TextSizes:
    """Measure the texts x[b, ..., t] and their targets on the host."""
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


def run_pass[Result: Results](
    graphs: StepGraphs, model: Model, step: GraphStep, compute: Callable[..., Result], part: Pass, *more: object
) -> Result:
    """Return `compute(part.x, part.y, *more)`, computed on a GPU. The next pass may overwrite its tensors.

    The host does its share first: it reads a custom batch, and looks up the outputs of frozen layers.
    """
    with model.loading(part.x, part.y) as x:
        cached = model.frozen.look_up(step.module, part.x)

        def compute_as_planned(x: object, y: Tensor, solid: list[Tensor], *more: object) -> Result:
            remaining = iter(solid)
            outputs = [next(remaining) if is_solid(each) else each for each in cached]
            with following_plan(part.sizes, step.module), model.frozen.supplying(outputs):
                return compute(x, y, *more)

        arguments = (x, part.y, [*filter(is_solid, cached)], *more)
        return graphs.run(step, compute_as_planned, arguments, form=(part.sizes, *(each.shape for each in cached)))
