"""Tells an update that is long because of many local steps from one that was scaled up, by its direction.

More steps on more samples average out noise, so the update of a large client is closer in direction to the others than
they are to each other. Scaling does not change a direction. No reported sample count is needed.
"""

import numpy as np

from fedgen.aggregation.filtering import cosines
from fedgen.parameters import Array

ALIGNED = -0.08
"""The direction offset below which an update is clearly better aligned with the others than a typical one."""


def direction_offsets(gram: Array, f: int) -> Array:
    """Return float64[..., n], how unusual the direction of each row is, from gram[..., n, n] with n > max(f, 1).

    offset_i = log(r_i / median_k r_k), r_i = mean_j |u_i - u_j|, u_i = g_i / |g_i|

    The mean leaves out the row itself and its f - 1 nearest, so that attackers gain nothing by colluding.

    >>> rows = np.array([[9.0, 0.0, 0.0], [1.0, 1.0, 0.0], [1.0, -1.0, 0.0], [1.0, 0.0, 1.0], [-9.0, 0.0, 0.0]])
    >>> direction_offsets(rows @ rows.T, f=1).round(2).tolist()
    [-0.16, 0.0, 0.0, -0.09, 0.41]
    """
    distances = np.sqrt((2 - 2 * cosines(gram)).clip(1e-6))
    to_others = np.sort(distances, axis=-1)[..., max(f, 1) :].mean(-1)
    offsets: Array = np.log(to_others / np.median(to_others, axis=-1, keepdims=True))
    return offsets
