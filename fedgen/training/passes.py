"""Divides a batch into forward passes.

On a GPU, a pass of texts is padded to the sizes that `text_sizes.py` chooses. `graphs/pass_runner.py` runs it there.
"""

from typing import NamedTuple

import torch
from torch import Tensor, nn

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
from fedgen.models.base.planned_sizes import TextSizes
from fedgen.models.model import Model
from fedgen.training.text_sizes import pass_tokens, plan_sizes, round_rows, round_width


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
    return Pass(rows, x, y, len(y), plan_sizes(model, module, x, y, is_rounded=False) if has_plan else None)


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
        sizes = plan_sizes(model, module, *samples, is_rounded)
        if predicts_tokens(module) and x.dim() == 2:  # other modules cut their padding themselves
            samples = cut_to(sizes.decoder_width, *samples)
        passes.append(Pass(rows, *samples, len(group), sizes, may_be_padded=True))
    return passes
