"""A short trial before the first round, which warns if SPSA's finite differences are mostly rounding noise.

It measures each of a few directions twice: at the initial weights, and at slightly shifted ones. The derivative is
nearly the same both times, whereas the rounding errors are independent, so the difference shows the noise.
"""

from dataclasses import dataclass, replace
from math import inf, sqrt

import numpy as np
import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.machine.device import gpu_errors
from fedgen.parameters import Array
from fedgen.spsa.byte_codes import CODES
from fedgen.spsa.default_eps import FLOAT32_EPS, choose_eps, has_low_precision
from fedgen.spsa.directions import add_signs
from fedgen.spsa.method import Spsa, unwrap_spsa
from fedgen.spsa.replica import Replica
from fedgen.spsa.replica_tasks import borrow_initial_state

DIRECTIONS_PER_BATCH = 4
MOST_BATCHES = 3
"""A direction takes four forward passes, so the trial takes 16 to 48."""

SHIFT_SHARE = 1 / 8
"""The shift as a share of the default eps. It changes how activations are rounded, but hardly the gradient."""

CLEARLY_SMALL_NOISE = 0.5
"""The ratio of noise to signal below which the trial needs no further batch."""


@dataclass(frozen=True)
class NoiseEstimate:
    """The root mean squares of the rounding noise in a measured derivative, and of the derivative without it."""

    noise: float
    signal: float

    @classmethod
    def from_pairs(cls, pairs: Array) -> NoiseEstimate:
        """Estimate both from pairs[k, 2], the two measurements of k directions."""
        noise_variance = float(np.mean((pairs[:, 0] - pairs[:, 1]) ** 2)) / 2
        # Independent errors cancel in the mean product.
        signal_variance = max(0.0, float(np.mean(pairs[:, 0] * pairs[:, 1])))
        return cls(noise=sqrt(noise_variance), signal=sqrt(signal_variance))

    @property
    def ratio(self) -> float:
        """The noise in multiples of the signal. It is infinite if the perturbation is rounded away."""
        return self.noise / self.signal if self.signal else inf


def needs_noise_trial(federation: Federation) -> bool:
    """Return whether rounding may matter, and the run has the clients' samples to find out."""
    method = unwrap_spsa(federation.method)
    if method is None or federation.experiment.cross_silo:
        return False
    return has_low_precision(federation.learner.trainer) or float(method.eps) < FLOAT32_EPS / 10


def describe_rounding_noise(federation: Federation, shared: None, item: None) -> str:
    """A worker's task that runs the trial. Return a note if the noise exceeds the signal, and otherwise ""."""
    method = unwrap_spsa(federation.method)
    assert method is not None
    try:
        with gpu_errors():
            estimate = estimate_noise(federation, method)
    except FedgenError:
        raise
    except Exception:  # the first round reports a client that fails
        raise_if_bug()
        return ""
    if estimate.ratio <= 1:
        return ""
    experiment = federation.experiment
    is_reduced = experiment.training.precision != "float32" or experiment.model.frozen_dtype != "float32"
    precision = ", or compute in float32" if is_reduced else ""
    finding = "no derivative could be told from rounding noise"
    if estimate.ratio < inf:
        finding = f"rounding noise was {estimate.ratio:.1f} times as large as the derivatives"
    return Topic.METHOD.warning(
        f"training.method.eps = {method.eps:g}: in a trial on the first client's samples, {finding}, so that SPSA will "
        f"learn slowly or not at all; raise eps or training.batch_size{precision}"
    )


def estimate_noise(federation: Federation, method: Spsa) -> NoiseEstimate:
    """Measure directions at the initial weights, on batches of the first client, until the result is clear."""
    start = borrow_initial_state(federation)["model"]
    replica = _build_trial_replica(method, start)
    shift = replica.grid.round_size(SHIFT_SHARE * choose_eps(federation.learner.trainer))
    pairs = np.empty((0, 2))
    for step in range(MOST_BATCHES):
        block = federation.block(torch.tensor([0]), start, {}, step)
        batches = method.draw_batches(block)
        _shift_weights(replica, shift)
        at_shifted_weights, _ = method.probe.measure(
            replica, block, batches, check_weights_unchanged=lambda client: None
        )
        _shift_weights(replica, -shift)
        at_initial_weights, _ = method.probe.measure(
            replica, block, batches, check_weights_unchanged=lambda client: None
        )
        derivatives = [at_shifted_weights[0], at_initial_weights[0]]
        pairs = np.concatenate([pairs, np.stack(derivatives, axis=1)])
        if NoiseEstimate.from_pairs(pairs).ratio < CLEARLY_SMALL_NOISE:
            break
    return NoiseEstimate.from_pairs(pairs)


def _build_trial_replica(method: Spsa, start: Tensor) -> Replica:
    """Return a replica that measures new directions in every step, with a constant eps and without quantisation."""
    weights = method.probe.load(start)[method.layout.parameters]
    eps = float(method.eps)
    recipe = replace(method.recipe, code=CODES["float32"], eps=lambda step: eps, samples=DIRECTIONS_PER_BATCH, pool=0)
    return Replica.from_initial(recipe, weights)


def _shift_weights(replica: Replica, size: float) -> None:
    """Move the replica's weights in place along one fixed direction, which no step of the trial or the run measures."""
    add_signs(replica.weights, replica.recipe.seed, step=-1, ids=[0], table=torch.tensor([-size, size]))
