"""Takes the padding out of a tokenizer's records, and pads their tokens on the right, as fedgen's models expect."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE
from fedgen.errors import SettingError
from fedgen.lazy_samples import padded_tokens

IDS, MASK, TYPES = "input_ids", "attention_mask", "token_type_ids"


class TokenRow(NamedTuple):
    """The tokens int64[t] of one text without padding, their types if it has any, and their places in its record."""

    ids: Array
    types: Array | None
    is_text: Array


def is_token_record(sample: object) -> bool:
    return isinstance(sample, Mapping) and IDS in sample


def integers_in(record: Mapping[str, Any], column: str, where: str, length: int | None = None) -> Array:
    """Return a column as int64[t]. A tokenizer that returns tensors gives it the shape [1, t]."""
    if record.get(column) is None:
        raise SettingError(f"{where} has no {column!r}; give all records the same columns")
    try:
        values = np.asarray(record[column])
    except ValueError:  # lists of different lengths
        values = np.array("")
    values = values[0] if values.ndim == 2 and len(values) == 1 else values
    if values.ndim != 1 or values.dtype.kind not in "biuf" or (values.dtype.kind == "f" and (values % 1).any()):
        raise SettingError(
            f"{where} has {str(record[column])[:40]!r} as {column!r}; expected one list of integers; for other "
            f"records, {COMPUTE_LOSS_ADVICE}"
        )
    if length not in (None, len(values)):
        raise SettingError(f"{where} has {length} {IDS!r} and {len(values)} {column!r}; give one for each token")
    return values.astype(np.int64)


def count_trailing(tokens: Array, token: int) -> int:
    """Count how often a token stands at the end of tokens[t].

    >>> count_trailing(np.array([0, 5, 0, 0]), 0)
    2
    """
    others = np.flatnonzero(tokens != token)
    return len(tokens) - (int(others[-1]) + 1 if len(others) else 0)


def unpadded_row(record: Mapping[str, Any], where: str, padding: int | None, padding_ends_texts: bool) -> TokenRow:
    """Keep the tokens that a record's mask selects. Without a mask, drop the `padding` tokens at its end, if any."""
    ids = integers_in(record, IDS, where)
    if ids.min(initial=0) < 0:
        raise SettingError(f"{where} has the token {ids.min()} in {IDS!r}; only labels can be negative")
    if record.get(MASK) is not None:
        is_text = integers_in(record, MASK, where, len(ids)) != 0
    else:
        padded = 0 if padding is None else max(0, count_trailing(ids, padding) - padding_ends_texts)
        is_text = np.arange(len(ids)) < len(ids) - padded
    types = None if record.get(TYPES) is None else integers_in(record, TYPES, where, len(ids))[is_text]
    return TokenRow(ids[is_text], types, is_text)


def marked_texts(texts: Sequence[Array], padding: int) -> list[Array]:
    """Keep a text's own last token apart from the padding that will follow it, as `TextForm` describes.

    >>> [text.tolist() for text in marked_texts([np.array([5, 6]), np.array([5, 0])], 0)]
    [[5, 6], [5, -1]]
    """
    return [np.append(text[:-1], ~padding) if len(text) and text[-1] == padding else text for text in texts]


def padded_texts(texts: Sequence[Array], width: int, padding: int, typed: Sequence[TokenRow] = ()) -> Tensor:
    """Return int64[s, t], or int64[s, 2, t] with the token types of the rows `typed` below the tokens."""
    if not typed:
        return padded_tokens([texts], [padding], width)
    return padded_tokens([texts, [() if row.types is None else row.types for row in typed]], [padding, 0], width)
