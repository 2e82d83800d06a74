"""Runs a language model on the scored tokens only, and generates text with it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn

from fedgen.contracts.targets import IGNORED
from fedgen.data.language.chat_format import Decoding
from fedgen.machine.device import HOST, to_without_waiting
from fedgen.machine.fast_layers import fast_layers
from fedgen.machine.host_copies import readable, with_host_copy
from fedgen.models.base.planned_sizes import planned_sizes
from fedgen.models.hub.task_modules import NO_TOKEN, LanguageModel

Call = Callable[..., Any]
"""The forward pass of a module."""

PROMPTS_AT_ONCE = 16


def at_scored_tokens(call: Call, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the logits[b, k, c] and targets[b, k] of a `LanguageModel` at the scored tokens of y[b, t].

    k is planned, or the most that a sample has. Samples with fewer have IGNORED as their last targets.
    """
    ignored = readable(y) == IGNORED
    sizes = planned_sizes()
    most = sizes.scored if sizes else max(1, y.shape[1] - int(ignored.sum(1).min()))
    positions = ignored.byte().argsort(dim=1, stable=True)[:, :most]
    targets = readable(y).gather(1, positions)
    wanted = positions.masked_fill(targets == IGNORED, 0)
    outputs = call(x, with_host_copy(to_without_waiting(wanted, y.device), wanted))
    return outputs, to_without_waiting(targets, y.device)


def scored_lengths(y: Tensor) -> Tensor:
    """Return int64[s], the number of positions of y[s, t] up to its last scored token."""
    return y.shape[1] - (y != IGNORED).flip(1).byte().argmax(1)


def room_after(module: nn.Module, width: int, prompt: int) -> int:
    """Return how many tokens fit after a prompt. A custom module is only known to take the training `width`."""
    if not isinstance(module, LanguageModel):
        return width + 1 - prompt
    if module.is_encoder_decoder:
        return module.positions - 1 if prompt <= module.positions else 0
    return module.positions - prompt


def generate(
    module: nn.Module,
    call: Call,
    width: int,
    prompts: Sequence[Sequence[int]],
    decoding: Decoding,
    device: torch.device = HOST,
    rows_at_once: int = PROMPTS_AT_ONCE,
) -> list[list[int]]:
    """Return the tokens that greedy decoding with the forward pass `call` appends to each prompt, while they fit.

    `rows_at_once` limits the batches of a module that gives the logits of all positions in every step.
    """
    limits = [min(decoding.max_new_tokens, room_after(module, width, len(prompt))) for prompt in prompts]
    order = sorted(range(len(prompts)), key=lambda row: len(prompts[row]))
    answers: list[list[int]] = [[] for _ in prompts]
    needs_equal_lengths = isinstance(module, LanguageModel) and not module.batches_any_lengths
    if isinstance(module, LanguageModel):
        decode, at_once = call, PROMPTS_AT_ONCE if module.generates_in_batches else 1
    else:
        decode, at_once = partial(_without_cache, call, width), min(rows_at_once, PROMPTS_AT_ONCE)

    def batch_key(row: int) -> tuple[int, int | None]:
        """Prompts share a batch if they get as many new tokens and, where the model needs it, are equally long."""
        return limits[row], len(prompts[row]) if needs_equal_lengths else None

    for (limit, _), group in groupby(order, key=batch_key):
        rows = [*group] if limit > 0 else []
        for first in range(0, len(rows), at_once):
            some = rows[first : first + at_once]
            tensors = [torch.tensor(prompts[row]) for row in some]
            ids = nn.utils.rnn.pad_sequence(tensors, batch_first=True, padding_value=NO_TOKEN).to(device)
            limited = replace(decoding, max_new_tokens=limit)
            with fast_layers(module):
                generated = decode(ids, limited)
            for row, tokens in zip(some, generated, strict=True):
                end = next((place for place, token in enumerate(tokens) if token in decoding.stop), len(tokens))
                answers[row] = tokens[:end]
    return answers


def _without_cache(call: Call, width: int, prompts: Tensor, decoding: Decoding) -> list[list[int]]:
    """Decode with any causal module, in one pass over int64[b, width] per token."""
    rows = torch.arange(len(prompts), device=prompts.device)
    lengths = (prompts != NO_TOKEN).sum(1)
    ids = nn.functional.pad(prompts.clamp_min(0), (0, width + 1 - prompts.shape[1]))
    answers: list[list[int]] = [[] for _ in prompts]
    for step in range(decoding.max_new_tokens):
        ids[rows, lengths + step] = tokens = call(ids[:, :width])[rows, lengths + step - 1].argmax(-1)
        for answer, token in zip(answers, tokens.tolist(), strict=True):
            answer.append(token)
        if all({*answer} & {*decoding.stop} for answer in answers):
            break
    return answers
