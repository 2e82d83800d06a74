"""Finds the names that the `ClassLabel`s of Hugging Face data sets give to the tags of tokens."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fedgen.basics.amounts import quote_names
from fedgen.basics.arrays import Array
from fedgen.data.torch_sets.class_lists import parts_of
from fedgen.data.torch_sets.splits import Splits
from fedgen.errors import SettingError


def declared_tags(
    name: str, splits: Splits, column: str | None, records: Sequence[Mapping[str, Any]], labels: Sequence[Array]
) -> tuple[str, ...]:
    """Return the names of the `column` of labels, or else of a column with the same tags for whole words.

    Labels that were aligned with the tokens have mostly lost their names, which a column such as `ner_tags` still has.
    """
    declared: dict[str, set[tuple[str, ...]]] = {}
    for data in (*splits.train.sets, *splits.validation.sets, *splits.test.sets):
        for declaring, names in _lists_of_classes(data):
            declared.setdefault(declaring, set()).add(names)
    fitting = (
        key for key in declared if all(map(_has_same_tags, (each.get(key) for each in records), labels, strict=False))
    )
    key = column if column in declared else next(fitting, None)
    if key is None:
        return ()
    longest = max(declared[key], key=len)
    if other := next((names for names in declared[key] if names != longest[: len(names)]), None):
        raise SettingError(
            f"data.dataset {name!r} has data sets whose column {key!r} declares different tags, {quote_names(longest)} "
            f"and {quote_names(other)}; number the tags of all data sets alike"
        )
    return longest


def _lists_of_classes(data: object) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each column that is a list of a `ClassLabel`, with its names."""
    for part in parts_of(data):
        yield from _lists_of_classes(part)
    features = getattr(data, "features", None)
    for key, feature in features.items() if isinstance(features, Mapping) else ():
        if hasattr(item := getattr(feature, "feature", None), "int2str"):
            yield key, tuple(item.names)  # type: ignore[union-attr]


def _has_same_tags(of_words: Any, labels: Array) -> bool:
    """Return whether the scored labels are the tags of the words, of which truncation may have cut some off."""
    scored = labels[labels >= 0]
    return of_words is not None and np.array_equal(np.asarray(of_words)[: len(scored)], scored)
