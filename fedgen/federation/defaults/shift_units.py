"""Resolves the units of `model.trained = "shifts"`. A run stores them, so that all its processes use the same ones."""

from __future__ import annotations

from contextlib import nullcontext

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.data.hub_models import is_planning
from fedgen.federation.model.unprobed_model import is_pretrained, model_without_measures
from fedgen.files.progress import say
from fedgen.machine.device import HOST, autocast_to, device_of, has_gpu
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.shift_calibration import calibrate_units
from fedgen.settings.experiment import Experiment, with_values
from fedgen.streams import Streams


def with_shift_units(experiment: Experiment, example_data: Dataset, on_host: bool) -> Experiment:
    """Calibrate the shifts on a module of their own, in the precision of the run, unless they have units already."""
    trained = experiment.model.trained
    if trained.name != "shifts" or trained.params["units"] != "auto":
        return experiment
    if is_planning() and is_pretrained(experiment.model):  # a plan needs neither the units nor the weights
        return experiment
    say(f"calibrating the shifts of {experiment.model.name}")
    is_on_gpu = not on_host and has_gpu(experiment.training.device)
    device = device_of(experiment.training.device) if is_on_gpu else HOST
    with cuda_as_host(not is_on_gpu), isolated_rng():
        model = model_without_measures(experiment, example_data, Streams(experiment.experiment.seed))
        model = model.replace(device=device)
        module = model.load()
        with nullcontext() if model.frozen_dtype == torch.float32 else autocast_to(model.frozen_dtype, device):
            units = calibrate_units(module)
    del module
    model.release()  # before the run loads the weights again
    return with_values(experiment, model={"trained": {**trained.model_dump(), "units": units}})
