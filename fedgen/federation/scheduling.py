"""Connects simulated time and client selection to a federation."""

from functools import partial

import numpy as np
import torch

from fedgen.federation.components import Components
from fedgen.network.scheduling.devices import Devices
from fedgen.parameters import Array
from fedgen.settings.experiment import Experiment
from fedgen.training.learner import planned_steps


def local_steps(components: Components, counts: Array) -> Array:
    """Return the steps float64[N] of clients with counts[N] samples; for SPSA, the number of directions."""
    if not components.method_traits.gradients:
        samples = components.experiment.training.method.params.get("samples")
        return np.full(len(counts), samples if isinstance(samples, int) else 1, np.float64)
    return components.method.local_steps(
        torch.from_numpy(counts), partial(planned_steps, components.learner.trainer)
    ).numpy()


def resampled_by(experiment: Experiment, devices: Devices) -> str:
    """Return the key of a setting that changes who is sampled, or "". Devices that are always online do not."""
    key = experiment.resampled_by
    return "" if key.startswith("virtual_time.") and devices.windows is None else key
