"""Recognises a data set that masks its texts at random, which is refused, as its masks would be drawn only once.

The label -100 alone shows no mask, as it also marks padding and the further pieces of a tagged word.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.new_data import reads_new_data
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE
from fedgen.contracts.targets import IGNORED
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.device_transfer import to_host
from fedgen.errors import SettingError

EXAMPLES = 200
"""The number of samples that are read again."""

SPECIAL_TOKENS = 3
"""The number of tokens that have no label in any text: those of its start, its end and its padding."""

Text = tuple[Array, Array]
"""The tokens[t] and the labels[t] of a sample."""


def check_masks_of_readings(name: str, first: Iterable[Any], again: Iterable[Any]) -> None:
    """Raise SettingError if two readings of some samples, whose targets differ, come from random masks."""
    if not reads_new_data():
        return
    before, after = [*_texts_in(first)], [*_texts_in(again)]
    if _masks_otherwise(before, after) or _hides_labels([*before, *after]):
        raise SettingError(
            f"data.dataset {name!r} masks other tokens each time that a sample is read, and fedgen would draw these "
            f"masks only once; to draw them in each step, {COMPUTE_LOSS_ADVICE}, such as `lambda model, batch: "
            "cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())`"
        )


def check_masks_of_stream(name: str, stream: Iterable[Any], samples: Sequence[Any]) -> None:
    """Raise SettingError if a second reading masks a text otherwise than the first, which gave these `samples`.

    A stream may be shuffled, so a sample is recognised by its text. An iterator cannot be read again.
    """
    has_few_labels = any((labels != IGNORED).mean() < 0.5 for _, labels in _texts_in(samples[:EXAMPLES]))
    if not reads_new_data() or isinstance(stream, Iterator) or not has_few_labels:
        return
    with RandomStates(stream).borrow():
        again = [*_texts_in(islice(stream, EXAMPLES))]
    if _masks_otherwise(_texts_in(samples), again):
        raise SettingError(
            f"data.dataset {name!r} masks other tokens each time that it is iterated, and fedgen would draw these "
            f"masks only once; to draw them in each step, give it __getitem__ and __len__, and {COMPUTE_LOSS_ADVICE}"
        )


def _masks_otherwise(first: Iterable[Text], again: Sequence[Text]) -> bool:
    """Return whether a text comes again with labels at other positions, which do not all hold the same padding."""
    wanted = {form.tobytes() for text in again for form in _forms_of(text)}
    earlier_masks = defaultdict[bytes, list[Array]](list)
    for text in first:
        for key in {form.tobytes() for form in _forms_of(text)} & wanted:
            earlier_masks[key].append(text[1] != IGNORED)
    for text in again:
        for form in _forms_of(text):
            masks = earlier_masks[form.tobytes()]
            if masks and all(len(np.unique(form[mask != (text[1] != IGNORED)])) > 1 for mask in masks):
                return True
    return False


def _forms_of(text: Text) -> tuple[Array, Array]:
    """Return the tokens as they are, and with the labels in the place of the masked ones."""
    tokens, labels = text
    return tokens, np.where(labels != IGNORED, labels, tokens)


def _hides_labels(texts: Sequence[Text]) -> bool:
    """Return whether most labels lie behind one token, while other tokens have none. The texts may then be windows."""
    if not texts:
        return False
    tokens, labels = map(np.concatenate, zip(*texts, strict=True))
    has_label = labels != IGNORED
    values, counts = np.unique(tokens[has_label], return_counts=True)
    if 2 * counts.max(initial=0) <= counts.sum() or len(np.unique(tokens[~has_label])) <= SPECIAL_TOKENS:
        return False
    mask_token = values[counts.argmax()]
    hidden = labels[has_label & (tokens == mask_token)]
    return mask_token not in hidden and len(np.unique(hidden)) > 1


def _texts_in(samples: Iterable[Any]) -> Iterator[Text]:
    """Yield each record or pair that has as many labels as tokens."""
    for sample in samples:
        pair = (sample.get("input_ids"), sample.get("labels")) if isinstance(sample, Mapping) else sample
        if isinstance(pair, tuple | list) and len(pair) == 2 and all(map(_is_row_of_integers, pair)):
            tokens, labels = (np.asarray(to_host(each), np.int64) for each in pair)
            if len(tokens) == len(labels):
                yield tokens, labels


def _is_row_of_integers(value: object) -> bool:
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim == 1 and len(value) > 0 and "int" in str(value.dtype)
    return isinstance(value, list) and len(value) > 0 and all(isinstance(each, int | np.integer) for each in value)
