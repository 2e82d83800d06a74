"""Connects simulated time and client selection to a federation."""

from __future__ import annotations

import numpy as np

from fedgen.federation.agreement import Agreement
from fedgen.parameters import Array
from fedgen.scheduling.devices import Devices
from fedgen.settings.experiment import Experiment


def local_steps(agreement: Agreement, counts: Array) -> Array:
    """Return the steps float64[N] that clients with counts[N] samples take in a round.

    A method without gradients takes one step, or one for each of its `samples`: the directional derivatives of SPSA.
    """
    trainer, method = agreement.learner.trainer, agreement.method
    if not agreement.declared.traits.gradients:
        samples = agreement.experiment.training.method.params.get("samples")
        return np.full(len(counts), samples if isinstance(samples, int) else 1, np.float64)
    if steps := trainer.noisy_steps or trainer.steps:
        return np.full(len(counts), method.trainings * steps)
    batches, rest = np.divmod(counts, trainer.batch_size)
    per_epoch: Array = np.maximum(1, batches + (rest >= trainer.model.smallest_batch))
    return method.trainings * (trainer.epochs or 1) * per_epoch


def resampled_by(experiment: Experiment, devices: Devices) -> str:
    """Return the key of a setting that changes who is sampled, or "". Devices that are always online do not."""
    key = experiment.resampled_by
    return "" if key.startswith("virtual_time.") and devices.windows is None else key
