"""The labels for which samples are generated: drawn from a distribution, or as the user asks for them."""

import re
from collections.abc import Sequence
from typing import Any, SupportsIndex

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgen.errors import SettingError, suggest
from fedgen.files.categories import reading as normalise_name

Label = str | SupportsIndex
"""The name of a class, which may be a number."""

Labels = Label | Sequence[Label] | NDArray[Any] | Tensor | None
"""One label for all samples, one for each, "balanced", or "like-data" (the same as None)."""

BALANCED = "balanced"
LIKE_DATA = "like-data"

INTEGER = re.compile("[0-9]{1,18}")


def normalise_distribution(values: Tensor) -> Tensor:
    """Normalise untrusted values to probabilities float64[..., classes]; uniform if none is positive.

    >>> normalise_distribution(torch.tensor([[3.0, 1.0], [-1.0, float("nan")]])).tolist()
    [[0.75, 0.25], [0.5, 0.5]]
    """
    weights = values.double().nan_to_num(nan=0, posinf=0, neginf=0).clamp_min(0)
    total = weights.sum(-1, keepdim=True)
    uniform = torch.full_like(weights, 1 / weights.shape[-1])
    return torch.where(total > 0, weights / total.clamp_min(1e-300), uniform)


def draw_labels(label_distribution: Tensor, count: int, seed: int, stratified: bool = False) -> Tensor:
    """Draw int64[count] from unnormalised label frequencies.

    If `stratified`, each label occurs within one of its expected count (systematic sampling).

    >>> draw_labels(torch.tensor([1.0, 3.0]), 8, 0, stratified=True).bincount().tolist()
    [2, 6]
    """
    random = torch.Generator().manual_seed(seed)
    probabilities = normalise_distribution(label_distribution)
    if not stratified:
        return torch.multinomial(probabilities, count, replacement=True, generator=random)
    cumulative = probabilities.cumsum(0)
    offset = torch.rand(1, generator=random, dtype=torch.float64)
    quantiles = (torch.randperm(count, generator=random) + offset) / count
    labels = torch.searchsorted(cumulative, quantiles * cumulative[-1], right=True)
    return labels.clamp_max(len(cumulative) - 1)


def resolve_labels(
    labels: Labels, count: int, seed: int, label_distribution: Tensor, classes: Sequence[str], stratified: bool = False
) -> Tensor:
    """Resolve `Labels` to class indices int64[count]. "balanced" cycles through the classes. Raises SettingError.

    >>> resolve_labels("balanced", 5, 0, torch.ones(2), ("cat", "dog")).tolist()
    [0, 1, 0, 1, 0]
    >>> resolve_labels("dog", 3, 0, torch.ones(2), ("cat", "dog")).tolist()
    [1, 1, 1]
    """
    if isinstance(labels, np.ndarray | Tensor):
        labels = labels.tolist()
    if labels is None or labels == LIKE_DATA:
        return draw_labels(label_distribution, count, seed, stratified)
    if labels == BALANCED:
        return torch.arange(count) % len(classes)
    if isinstance(labels, str) or not isinstance(labels, Sequence):
        return torch.full((count,), find_class_index(labels, classes))
    if len(labels) != count:
        raise SettingError(f"labels must be one for each of n = {count} samples, got {len(labels)}")
    return torch.tensor([find_class_index(label, classes) for label in labels])


def find_class_index(label: Label, classes: Sequence[str]) -> int:
    """Look up a class by name (3, 3.0 and "3" are equal), or by index if no name is an integer.

    >>> find_class_index(3, ("3", "8")), find_class_index(1, ("cat", "dog"))
    (0, 1)
    """
    if str(label) in classes:
        return classes.index(str(label))
    name = normalise_name(str(label))
    class_names = [normalise_name(each) for each in classes]
    if name in class_names:
        return class_names.index(name)
    message = f"label {label!r} is not known: {suggest(str(label), classes)}"
    if any(INTEGER.fullmatch(each) for each in class_names):  # an index would be ambiguous
        raise SettingError(message)
    if INTEGER.fullmatch(name) and int(name) < len(classes):
        return int(name)
    raise SettingError(f"{message} (or a number of a class, 0 .. {len(classes) - 1})")
