"""A client's measurement of its loss and *radius*: the size of a random perturbation that raises the loss by half.

It takes about 24 forward passes per batch, on the client's training samples. The rule in `default_rate.py` uses it.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf, sqrt

import torch
from torch import Tensor

from fedgen.contracts import Block, Broadcast
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.machine.device import gpu_errors
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.method import Spsa, unwrap_spsa
from fedgen.spsa.replica import Replica

SMALLEST_SIZE = 1e-6
LARGEST_SIZE = 1e3
"""The range in which the radius is sought."""


@dataclass(frozen=True)
class RadiusRequest:
    """Asks a client to measure at the weights start[d], on so many batches with one direction each.

    `broadcast` is the message from which wrappers prepare the samples, if there are any. A client whose radius is at
    least `ample_radius` reports that value.
    """

    start: Tensor
    batch_count: int
    broadcast: Broadcast | None = None
    ample_radius: float = inf


def report_radius(federation: Federation, request: RadiusRequest, client: int) -> tuple[float, float] | None:
    """A worker's task. Return the client's loss and radius, zeros if it has none, and None if the client fails."""
    method = unwrap_spsa(federation.method)
    assert method is not None
    try:
        with gpu_errors(), federation.guard_frozen():
            block = federation.poisoned(federation.block(torch.tensor([client]), request.start, {}, round=0))
            if request.broadcast is not None:
                block = federation.method.prepare_samples(request.broadcast, block)
            return find_radius(partial(_measure_loss, method, block, request.batch_count), request.ample_radius)
    except FedgenError:
        raise
    except Exception:  # the first round reports a client that fails
        raise_if_bug()
        return None


def find_radius(compute_loss: Callable[[float], float], ample_radius: float = inf) -> tuple[float, float]:
    """Return the loss and the radius, given the loss by the perturbation's size; zeros if it is negative or flat.

    >>> loss, radius = find_radius(lambda size: 2 + 4 * size**2)
    >>> loss, round(radius, 1)
    (2.0, 0.5)
    >>> find_radius(lambda size: 2.0), find_radius(lambda size: size**2 - 1)
    ((0.0, 0.0), (0.0, 0.0))
    >>> find_radius(lambda size: 2.0, ample_radius=8.0)
    (2.0, 8.0)
    """
    loss = compute_loss(0.0)
    if not 0 < loss < inf:
        return 0.0, 0.0
    if ample_radius < inf and compute_loss(ample_radius / 2) < (1 + 1 / 8) * loss:
        return loss, ample_radius

    def bisect(low: float, high: float, rise: float, steps: int) -> float:
        for _ in range(steps):
            middle = sqrt(low * high)
            low, high = (middle, high) if compute_loss(middle) < (1 + rise) * loss else (low, middle)
        return sqrt(low * high)

    # Behind a normalisation, the loss levels off. So find where it rises by an eighth, and go at most twice as far,
    # which is where a quadratic loss rises by half.
    half_radius = bisect(SMALLEST_SIZE, min(LARGEST_SIZE, ample_radius / 2), rise=1 / 8, steps=8)
    if not 2 * SMALLEST_SIZE < half_radius < LARGEST_SIZE / 2:
        return 0.0, 0.0
    return loss, bisect(half_radius, 2 * half_radius, rise=1 / 2, steps=3)


def _measure_loss(method: Spsa, block: Block, batch_count: int, size: float) -> float:
    """Return the mean loss of a block's one client at w + size z and w - size z. The weights w stay as they are."""
    recipe = replace(method.recipe, code=CODES["float32"], eps=lambda step: size, distribution="signs", one_sided=False)
    recipe = replace(recipe, samples=1, shared=False, group=1, audit_every=0, pool=0)  # a direction of its own
    start = block.start[0]
    total_loss = 0.0
    for step in range(batch_count):
        row = method.probe.load(start)
        replica = Replica.from_initial(recipe, row[method.layout.parameters])
        is_worker_replica = row.data_ptr() == start.data_ptr()  # which is perturbed without a copy
        step_block = replace(block, round=step)  # which selects the batch and the direction
        try:
            _, losses = method.probe.measure(replica, step_block, method.draw_batches(step_block), lambda client: None)
        finally:
            if is_worker_replica and size > replica.grid.limit:  # such a perturbation is not undone exactly
                method.learner.model.initial(block.streams, 0, out=row)
        total_loss += float(losses[0])
    return total_loss / batch_count
