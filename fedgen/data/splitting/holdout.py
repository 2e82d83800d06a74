"""Splits off a test set from data that has none."""

from collections.abc import Sequence
from math import ceil
from typing import Annotated

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from fedgen.basics.arrays import Array
from fedgen.basics.reading_rules import ReadingRules
from fedgen.contracts.dataset import Places
from fedgen.data.archive import Arrays
from fedgen.data.splitting.copies import find_originals, number_samples
from fedgen.errors import SettingError
from fedgen.files.categories import FEW
from fedgen.streams import words

Share = Annotated[float, Field(gt=0, lt=1)]


def draw_test_mask(
    share: float, labels: Array, where: str, groups: Sequence[Array] = (), originals: Array | None = None
) -> NDArray[np.bool_]:
    """Return the mask bool[s] of a stratified test split of fraction `share`, independent of the experiment's seed.

    One sample of each class stays in the training set, and so does one of each value of the groups[s], such as owners,
    while that leaves enough. Labels with many values, such as numbers, form a single stratum. A copy follows its
    original (see `copies.py`), unless no test sample would be left.

    >>> labels = np.array([0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 2])
    >>> test = draw_test_mask(0.25, labels, "")
    >>> labels[test].tolist()
    [0, 0, 1]
    """
    singly = _draw(share, labels, where, groups, np.arange(len(labels)))
    if originals is None or np.array_equal(singly, singly[originals]):
        return singly
    together = _draw(share, labels, where, groups, originals)
    return together if together.any() else singly


def _draw(share: float, labels: Array, where: str, groups: Sequence[Array], original: Array) -> NDArray[np.bool_]:
    copies = np.bincount(original)
    classes, places = np.unique(labels, return_inverse=True)
    if len(classes) > max(FEW, np.count_nonzero(copies) / 2):
        places = np.zeros(len(labels), np.int64)
    keys = words(0, "test", 0, np.arange(len(labels)), 1)[:, 0]
    order = np.lexsort((keys[original], copies[original], places[original]))  # the test set gets all sizes alike
    spared = _first_of_each(places, order)
    count = int(share * len(labels) + 0.5)
    if not 0 < count <= int((~spared).sum()):
        raise SettingError(
            f"{where}: test = {share} of {len(labels)} samples in {int(spared.sum())} classes are {count}, and one of "
            "each class is for training; give another share, or more samples"
        )
    test = _spread(order, spared, count, original)
    for group in groups:
        if len({*group[~test].tolist()}) == len({*group.tolist()}):
            continue
        also = spared | _first_of_each(group, order)
        if count <= int((~also).sum()):
            spared = also
            test = _spread(order, spared, count, original)
    return test


def _first_of_each(values: Array, order: Array) -> NDArray[np.bool_]:
    """Return the mask bool[s] of the first sample in this order for each of the values[s]."""
    is_first = np.zeros(len(values), np.bool_)
    is_first[order[np.unique(values[order], return_index=True)[1]]] = True
    return is_first


def _spread(order: Array, spared: NDArray[np.bool_], count: int, original: Array) -> NDArray[np.bool_]:
    """Return the mask bool[s] of evenly spaced originals that are not spared, with their copies: about `count`."""
    is_free = ~np.isin(original, original[spared])
    free = order[is_free[order] & (original[order] == order)]
    chosen = min(len(free), ceil(count * len(free) / max(1, int(is_free.sum()))))
    return np.isin(original, free[((np.arange(chosen) + 0.5) * len(free) / max(1, chosen)).astype(np.int64)])


ShareOfFile = Annotated[Share, Field(description="fraction of the samples used as the test set, if none is given")]


def with_test_part(arrays: Arrays, share: float, labels: Array | None, where: str, reading: int = 2) -> Arrays:
    """Split a test set off a file's arrays if they have no x_test, stratified by labels[s].

    The new array `places` has the positions of the training samples; see `places_of`. With reading 1, owners and
    domains may lose all their training samples.
    """
    if "x_test" in arrays:
        if "y_train" in arrays and "y_test" not in arrays:
            raise SettingError(f"{where} has x_test but no y_test; add it, or leave x_test out")
        return arrays
    if lone := [name for name in arrays if name.endswith("_test")]:
        raise SettingError(f"{where} has {lone[0]} but no x_test; add it, or leave {lone[0]} out")
    x = arrays["x_train"]
    parts = {name: array for name, array in arrays.items() if name.endswith("_train")}
    for name, array in parts.items():
        if array.shape[:1] != x.shape[:1]:
            raise SettingError(
                f"{where}: x_train is {list(x.shape)} and {name} {list(array.shape)}; expected one per sample"
            )
    named = ("client_train", "domain_train") if ReadingRules(reading).splits_by_group else ()
    groups = [parts[name] for name in named if name in parts and parts[name].ndim == 1]
    strata = np.zeros(len(x)) if labels is None or labels.ndim != 1 else labels
    test = draw_test_mask(share, strata, where, groups, find_originals(lambda: number_samples(x)))
    held_out = {name.replace("_train", "_test"): array[test] for name, array in parts.items()}
    training = {name: array[~test] for name, array in parts.items()}
    return {**arrays, **training, **held_out, "places": np.flatnonzero(~test)}


def places_of(arrays: Arrays) -> Places | None:
    """Return the file positions of the training samples, if a test set was split off."""
    return Places(arrays["places"], len(arrays["x_train"]) + len(arrays["x_test"])) if "places" in arrays else None
