"""Refuses a data set that can only be iterated and masks its texts at random, as its masks would be drawn only once."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
from torch import Tensor

from fedgen.basics.new_data import reads_new_data
from fedgen.contracts.outputs import COMPUTE_LOSS_ADVICE
from fedgen.contracts.targets import IGNORED
from fedgen.custom.analysis.data_generators import RandomStates
from fedgen.custom.device_transfer import to_host
from fedgen.errors import SettingError

EXAMPLES = 200
"""The number of samples that are read again."""


def check_masks_of_stream(name: str, stream: Iterable[Any], samples: Sequence[Any]) -> None:
    """Raise SettingError if a second reading masks a text otherwise than the first, which gave these `samples`.

    A stream may be shuffled, so a sample is recognised by its text. An iterator cannot be read again.
    """
    if not reads_new_data() or isinstance(stream, Iterator) or not any(_masked_texts(samples[:EXAMPLES])):
        return
    with RandomStates(stream).borrow():
        again = {*_masked_texts(islice(stream, EXAMPLES))}
    texts = {text for text, _ in again}
    first = {(text, mask) for text, mask in _masked_texts(samples) if text in texts}
    if {text for text, _ in again - first} & {text for text, _ in first}:
        raise SettingError(
            f"data.dataset {name!r} masks other tokens each time that it is iterated, and fedgen would draw these "
            f"masks only once; to draw them in each step, give it __getitem__ and __len__, and {COMPUTE_LOSS_ADVICE}"
        )


def _masked_texts(samples: Iterable[Any]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the original tokens and the mask of each record or pair that has labels for under half of its tokens."""
    for sample in samples:
        pair = (sample.get("input_ids"), sample.get("labels")) if isinstance(sample, Mapping) else sample
        if not (isinstance(pair, tuple | list) and len(pair) == 2 and all(map(_is_row_of_integers, pair))):
            continue
        tokens, labels = (np.asarray(to_host(each), np.int64) for each in pair)
        is_masked = labels != IGNORED
        if len(tokens) == len(labels) and is_masked.mean() < 0.5:
            yield np.where(is_masked, labels, tokens).tobytes(), is_masked.tobytes()


def _is_row_of_integers(value: object) -> bool:
    if isinstance(value, Tensor | np.ndarray):
        return value.ndim == 1 and len(value) > 0 and "int" in str(value.dtype)
    return isinstance(value, list) and len(value) > 0 and all(isinstance(each, int | np.integer) for each in value)
