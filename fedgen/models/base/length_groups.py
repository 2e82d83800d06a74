"""Divides a batch of texts into groups of similar length, so that a model computes little padding.

The groups follow from the batch and the kind of device alone. `padding_trial.py` says which models get them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from math import ceil

import torch
from torch import Tensor, nn

from fedgen.contracts.targets import IGNORED
from fedgen.data.language.texts import padding_mask
from fedgen.machine.device import HOST, on_host
from fedgen.machine.host_copies import readable, select, with_host_copy
from fedgen.models.generation import scored_lengths
from fedgen.models.hub.task_modules import LanguageModel

PASS_TOKENS, PASS_TOKENS_ON_GPU = 48, 4096
"""The fixed cost of one more pass without a CUDA graph, in tokens. A batch is split only to save more padding."""


@dataclass(frozen=True)
class Group:
    """The samples x and y of one pass, their `rows` in the batch, and the length of the longest."""

    rows: Tensor
    length: int
    x: Tensor
    y: Tensor


PassCost = Callable[[int, int], int]
"""(rows, width) -> the cost of a pass, in tokens."""


def group_rows(lengths: Tensor, pass_cost: PassCost) -> list[Tensor]:
    """Return the groups of rows with the least total cost.

    >>> [rows.tolist() for rows in group_rows(torch.tensor([90, 5, 6, 80]), lambda rows, width: 20 + rows * width)]
    [[1, 2], [0, 3]]
    """
    sorted_lengths, order = lengths.sort(stable=True)
    widths, counts = sorted_lengths.unique_consecutive(return_counts=True)
    # For each number of shortest rows that ends with a length: their least cost, and where their last group begins.
    best = {0: (0, 0)}
    for width, end in zip(widths.tolist(), counts.cumsum(0).tolist(), strict=True):
        best[end] = min((cost + pass_cost(end - start, width), start) for start, (cost, _) in best.items())
    cuts = [len(lengths)]
    while cuts[-1]:
        cuts.append(best[cuts[-1]][1])
    return [order[start:end].sort().values for start, end in pairwise(reversed(cuts))]


def divide_rows(lengths: Tensor, pass_cost: PassCost, largest: int | None) -> list[Tensor]:
    """Return the groups of `group_rows`, of which those with more than `largest` rows are divided further."""
    groups: list[Tensor] = []
    for alike in group_rows(lengths, pass_cost):
        if largest is not None and len(alike) > largest:
            groups += alike[lengths[alike].argsort(stable=True)].tensor_split(ceil(len(alike) / largest))
        else:
            groups.append(alike)
    return groups


def length_groups(module: nn.Module, x: Tensor, y: Tensor, largest: int | None = None) -> list[Group]:
    """Divide the batch x[b, ...], y[b, ...] of a module that ignores padding into groups of at most `largest` rows."""
    is_causal = predicts_tokens(module)
    x, y = with_copy(x), with_copy(y) if is_causal else y
    lengths = computed_lengths(module, readable(x), readable(y))
    groups = []
    pass_tokens = PASS_TOKENS if x.device == HOST else PASS_TOKENS_ON_GPU
    for rows in divide_rows(lengths, lambda count, width: pass_tokens + count * width, largest):
        length = int(lengths[rows].max())
        samples = (x, y) if len(rows) == len(x) else (select(x, rows), select(y, rows))
        if is_causal and x.dim() == 2:  # other modules cut their padding themselves
            samples = cut_to(length, *samples)
        groups.append(Group(rows, length, *samples))
    return groups


def predicts_tokens(module: nn.Module) -> bool:
    """Return whether a module of fedgen's predicts each token from the earlier ones."""
    return isinstance(module, LanguageModel) or getattr(type(module), "is_causal", False)


def with_copy(tensor: Tensor) -> Tensor:
    """Return a tensor that is `readable` on the host. If it has no copy there yet, a GPU is waited for."""
    return tensor if readable(tensor).device == HOST else with_host_copy(tensor[:], on_host(tensor))


def computed_lengths(module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return int64[b], the positions that the module computes for each sample."""
    if predicts_tokens(module) and x.dim() == 2:
        return scored_lengths(y)
    lengths = text_lengths(x, vars(module)["padding"])
    return lengths + scored_lengths(y) if predicts_tokens(module) else lengths  # of an encoder and a decoder


def text_lengths(x: Tensor, padding: int) -> Tensor:
    """Return int64[b], the tokens before the padding in x[b, t], or in the first row of each x[b, 2, t]."""
    return (~padding_mask(x[:, 0] if x.dim() == 3 else x, padding)).sum(1).clamp_min(1)


def cut_to(length: int, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Keep the first positions of x[b, ..., t], and of y if that has a target for each."""
    first = (..., slice(length))
    has_token_targets = y.dim() == 2 and y.shape[1] == x.shape[-1] and not y.is_floating_point()
    return select(x, first), select(y, first) if has_token_targets else y


@dataclass(frozen=True)
class RowEnds:
    """Where the rows of a data set of tokens end. `padding` may also be the token that `ends_texts`."""

    padding: int
    ends_texts: bool = False

    def cut(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return a batch that ends at its longest row, in contiguous tensors."""
        x, y = with_copy(x), with_copy(y) if y.dim() > 1 else y
        lengths = text_lengths(readable(x), self.padding) + self.ends_texts
        if y.dim() > 1 and not y.is_floating_point():
            is_scored = (readable(y) != IGNORED).any(1)
            lengths = lengths.maximum(scored_lengths(readable(y)) * is_scored)
        x, y = cut_to(int(lengths.max()), x, y)
        return x.clone(memory_format=torch.contiguous_format), y.clone(memory_format=torch.contiguous_format)
