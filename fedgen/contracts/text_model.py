"""What the readers of tokens need to know about the model of transformers that gets their samples."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

TextTask = Literal["texts", "tags", "masked_tokens", "next_tokens", "answers"]
"""What is predicted: classes or scores of whole texts, a tag for each token, the tokens behind an encoder's mask token,
each next token, or the answer of an encoder-decoder model."""


@dataclass(frozen=True)
class TextModel:
    """A model of transformers or peft that takes `input_ids`.

    Attributes:
        is_causal: Whether a token sees only those before it.
        token_task: The task of the model if the labels are tokens.
        is_object: Whether the user's code has made the model, which then keeps its head.
        has_token_head: Whether it comes with a head that has outputs for each token.
        labels: The names of the outputs of a classifier's or tagger's head; none for any other model.
        problem_type: The value of that name in its configuration, or "".
        arguments: The names of the arguments of its `forward`.
        has_token_types: Whether it takes zeros as `token_type_ids` if it gets none.
        vocabulary_size: The number of its tokens.
        padding: The token with which its wrapper expects samples to be padded.
        padding_ends_texts: Whether that is also its end-of-text token, as with GPT-2.
        mask_token: The token that hides another one from an encoder, if its tokenizer has one.
        tokenizer, tokenizer_parameters: The registered tokenizer that belongs to it, or "" if it has none.
    """

    is_causal: bool
    token_task: TextTask
    is_object: bool
    has_token_head: bool
    labels: tuple[str, ...]
    problem_type: str
    arguments: frozenset[str]
    has_token_types: bool
    vocabulary_size: int
    padding: int
    padding_ends_texts: bool
    mask_token: int | None
    tokenizer: str
    tokenizer_parameters: Mapping[str, object]


@dataclass(frozen=True)
class TextForm:
    """What a reader has found out about samples of tokens, and what a model of transformers is built for.

    Attributes:
        task: The task, or None if the shapes of the samples say it all.
        padding: The token that pads the samples, if they were a tokenizer's records. It is masked wherever it ends a
            row, so a text whose own last token it is has -1 - padding in that place.
    """

    task: TextTask | None = None
    padding: int | None = None
