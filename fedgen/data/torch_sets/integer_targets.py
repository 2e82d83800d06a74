"""The integer targets of a user's data set, for their own module: they keep their values wherever torch would.

Output k stands for the label k if the labels fit the outputs, even with gaps. A custom loss or loop gets -1, -100 or
255 without an output, and built-in metrics leave these samples out, unless the module has one output for each label.
Built-in partitions take an ignored label for one more class, and `label_flip` leaves it as it is.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.contracts.targets import IGNORED, GivenLabels
from fedgen.data.targets import ImportedTargets, imported_targets
from fedgen.data.torch_sets.receiver import Receiver


def own_targets(name: str, y: Sequence[Array], x: Tensor, receiver: Receiver) -> ImportedTargets | None:
    """Read the targets of each split, given the training samples x; None if `imported_targets` reads them as well."""
    if any(part.dtype.kind not in "iu" for part in y):
        return None

    parts = [torch.from_numpy(part.astype(np.int64)) for part in y]
    labels = tuple(torch.cat([part.unique() for part in parts]).unique().tolist())
    given_y = parts[0][:0].clone()
    as_regression = ImportedTargets("numbers", (), parts, given_y, given_labels=GivenLabels())

    # Rows of integers are no classes. A single column may be, unless the inputs are tokens or it has only 0 and 1.
    if y[0].ndim > 1 and (y[0].shape[1:] != (1,) or x.dtype == torch.int64 or {*labels} <= {0, 1}):
        if receiver.takes_numbers(labels):
            return as_regression
        return _with_ignored_tokens(name, y, x, [label for label in labels if label < 0]) if y[0].ndim == 2 else None

    # Each sample has one label. The receiver says which label each output of the module stands for.
    numbering = receiver.numbering(x[:1].float() if x.is_floating_point() else x[:1], labels)
    if numbering is None:
        return None
    if not numbering.labels:
        return as_regression

    # The targets become indices into the sorted labels of the outputs.
    values = torch.tensor(numbering.labels)
    ignored = numbering.ignore_index
    indices = []
    for part in map(torch.flatten, parts):
        index = torch.searchsorted(values, part)
        indices.append(index if ignored is None else index.masked_fill(part == ignored, IGNORED))

    # `given` turns the indices back into labels for the user's loss and loop. Plain indices need no such record.
    are_indices = numbering.renumbers or numbering.labels == tuple(range(len(values)))
    first = numbering.labels.index(next(label for label in labels if label != ignored))
    given = GivenLabels(() if are_indices else numbering.labels, ignored, first)
    is_plain = (given == GivenLabels() and labels == numbering.labels) or (numbering.renumbers and ignored is None)
    names = tuple(map(str, numbering.labels))
    given_labels = None if is_plain else given
    return ImportedTargets("classes", names, indices, given_y, numbering.remarks, given_labels, numbering.renumbers)


def _with_ignored_tokens(name: str, y: Sequence[Array], x: Tensor, negative: list[int]) -> ImportedTargets | None:
    """Read rows of targets whose only negative value, such as -1, marks the positions that do not count."""
    if len(negative) != 1 or negative == [IGNORED]:
        return None
    marked = [np.where(part == negative[0], IGNORED, part.astype(np.int64)) for part in y]
    targets = imported_targets(name, marked, [x], x.dtype == torch.int64, reading=5)
    return replace(targets, given_labels=GivenLabels(ignore_index=negative[0]))
