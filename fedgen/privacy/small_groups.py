"""Disclosure control for means and correlations that are released without noise."""

from itertools import combinations_with_replacement

import numpy as np

from fedgen.parameters import Array


def isolates_few_rows(values: Array, smallest: int) -> bool:
    """Return whether the first and second moments of values[n, k] give a sum over 1 to `smallest` - 1 rows.

    For any two columns u, v and constants a, b, the moments give sum (u - a)(v - b), in which only the rows with u != a
    and v != b count. The constants that can remove many rows are the ends of the range, -1 and 1, to which the values
    were clipped, and the most frequent values.

    >>> ages = np.linspace(-0.9, 0.9, 50)[:, None]
    >>> isolates_few_rows(ages, 10), isolates_few_rows(np.clip(ages - 1.85, -1, 1), 10)
    (False, True)
    """
    differs = []
    for column in values.T:
        distinct, counts = np.unique(column, return_counts=True)
        frequent = [distinct[place] for place in np.argsort(-counts)[:2] if counts[place] >= smallest]
        differs += [column != constant for constant in {-1.0, 1.0, *frequent}]
    return any(0 < (first & second).sum() < smallest for first, second in combinations_with_replacement(differs, 2))
