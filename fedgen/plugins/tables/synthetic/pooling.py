"""Aggregates the counts of all participants, some of which may be Byzantine."""

from typing import Literal

import numpy as np

from fedgen.parameters import Array
from fedgen.plugins.tables.synthetic.grid import Numbers

Pooling = Literal["sum", "bounded", "median"]

MAX_RELATIVE_SIZE = 2.0
"""The maximum size of a participant, relative to the median one."""


def pool_counts(rows: Array, how: Pooling) -> Numbers:
    """Aggregate the participants' counts rows[n, c] to counts[c].

    "bounded" scales each participant down to `MAX_RELATIVE_SIZE` times the median size. "median" takes the
    median of each count's fraction, times all rows, and so loses values that only one participant has.

    >>> pool_counts(np.array([[1.0, 1], [2, 0], [90, 10]]), "bounded").tolist()
    [6.6, 1.4]
    """
    rows = rows.astype(np.float64)
    if how == "sum":
        return np.asarray(rows.sum(0))
    sizes = rows.sum(1)
    median = float(np.median(sizes))
    least = np.maximum(np.abs(sizes), 1.0)
    if how == "bounded":
        most = MAX_RELATIVE_SIZE * max(median, 0)
        return np.asarray((np.minimum(1, most / least)[:, None] * rows).clip(-most, most).sum(0))
    return np.asarray(np.median(rows / least[:, None], 0) * median * len(rows))
