"""Generates text for prompts with the model of a run."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from fedgen.data.intake import SKIP, row_numbers
from fedgen.data.language.chat_format import ChatFormat, Decoding
from fedgen.data.language.conversations import Conversation
from fedgen.data.language.prompt_records import Record
from fedgen.data.language.prompts import Prompts
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.generation import generate, room_after
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.tracking.predictions import Predictions

TOGETHER = 64
"""The number of prompts whose answers are returned at a time."""


@dataclass(frozen=True, eq=False)
class TextGenerator:
    """A language model with the format of its prompts. `width` is the length of its training samples."""

    module: nn.Module
    prompts: Prompts
    width: int
    device: torch.device

    @classmethod
    def of(cls, module: nn.Module, preparation: Preparation, device: torch.device) -> TextGenerator:
        """Build the generator. A pretrained model that was not trained on conversations continues its prompts."""
        if isinstance(preparation.intake, Prompts):
            return cls(module, preparation.intake, preparation.shape[-1], device)
        if not isinstance(module, LanguageModel):
            raise SettingError("the model predicts tokens, not labels of samples; `fedgen export` writes it")
        prompts = Prompts("transformers", {"folder": module.home}, prompt="text", is_chat=False)
        return cls(module, prompts, preparation.shape[-1], device)

    def blocks(self, data: Any, skip: bool, max_new_tokens: int | None) -> Iterator[Predictions]:
        """Yield the answers to the prompts of a file or in memory. All prompts are checked before the first answer."""
        if max_new_tokens is not None and max_new_tokens < 1:
            raise SettingError(f"max_new_tokens = {max_new_tokens}: expected at least 1")
        form = self.prompts.chat_format()
        encoded = [self._encode_prompt(form, record, skip) for record in self.prompts.records(data)]
        if not encoded:
            raise SettingError("there are no prompts; give a list of them, or a file with one per line")

        # The output repeats each prompt, and its reference answer if the data have any. A skipped prompt has no
        # conversation and no tokens, and keeps its row with empty cells.
        conversations = [conversation for conversation, _ in encoded]
        columns = {"prompt": [each.prompt[-1]["content"] if each else "" for each in conversations]}
        if any(each and each.answer for each in conversations):
            columns["completion"] = [(each.answer or "") if each else "" for each in conversations]

        skipped = conversations.count(None)
        remarks: tuple[str, ...] = (
            (f"skipped {skipped:,} of {len(encoded):,} prompts as invalid or too long",) if skipped else ()
        )
        unused = dict.fromkeys(what for each in conversations if each for what in each.unused)
        remarks += (f"the model does not see {', '.join(unused)}",) if unused else ()

        decoding = Decoding(max_new_tokens or self.prompts.max_new_tokens, form.stop, form.tokenizer.backend)
        for first in range(0, len(encoded), TOGETHER):
            rows = [tokens for _, tokens in encoded[first : first + TOGETHER]]
            with torch.no_grad(), isolated_rng():
                seed_rng(0)  # for a module that draws in evaluation too
                answers = iter(
                    generate(self.module, self.module, self.width, [*filter(None, rows)], decoding, self.device)
                )
            # Only the prompts with tokens were answered, in their order.
            texts = tuple(form.text(next(answers)) if tokens else "" for tokens in rows)
            beside = {name: cells[first : first + TOGETHER] for name, cells in columns.items()}
            yield Predictions(
                classes=(),
                labels=np.array([], np.str_),
                probabilities=np.zeros((len(rows), 0), np.float32),
                values=np.array([], np.float32),
                beside={"row": row_numbers(len(rows), first), **beside},
                remarks=remarks,
                texts=texts,
            )

    def _encode_prompt(self, form: ChatFormat, record: Record, skip: bool) -> tuple[Conversation | None, list[int]]:
        """Return a prompt and its tokens, or (None, []) if it is skipped."""
        try:
            conversation = self.prompts.columns.conversation(*record)
            tokens = self.prompts.tokens(form, conversation)
            if not tokens:
                raise SettingError(f"{record[0]}: the prompt has no tokens; fill it")
            if isinstance(self.module, LanguageModel) and max(tokens) >= self.module.vocabulary_size:
                token = form.tokenizer.backend.convert_ids_to_tokens(max(tokens))
                raise SettingError(f"{record[0]}: the model has no embedding for the token {token!r}; delete it")
            if room_after(self.module, self.width, len(tokens)) < 1:
                raise SettingError(f"{record[0]}: a prompt of {len(tokens):,} tokens is too long; shorten it")
        except SettingError as error:
            if skip:
                return None, []
            raise SettingError(f"{error}, {SKIP}") from error
        return conversation, tokens
