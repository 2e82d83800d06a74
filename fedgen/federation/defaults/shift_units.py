"""Resolves the units of `model.trained = "shifts"`. A run stores them, so that all its processes use the same ones."""

import gc
from contextlib import nullcontext

import torch

from fedgen.contracts.dataset import Dataset
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.data.hub_models import is_planning
from fedgen.federation.model.unprobed_model import is_pretrained, model_without_measures
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.files.progress import say
from fedgen.machine.device import HOST, autocast_to, device_of, has_gpu
from fedgen.machine.memory import free_heap
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.shift_calibration import calibrate_units
from fedgen.settings.experiment import Experiment, with_values
from fedgen.streams import Streams


def needs_calibration(experiment: Experiment) -> bool:
    trained = experiment.model.trained
    return trained.name == "shifts" and trained.params["units"] == "auto"


def shift_units_of(experiment: Experiment) -> tuple[float, ...] | None:
    """Return the units of an experiment's shifts, if it has any."""
    trained = experiment.model.trained
    return tuple(trained.params["units"]) if trained.name == "shifts" and not needs_calibration(experiment) else None


def with_shift_units(
    experiment: Experiment, example_data: Dataset, probe: ProbeResult | None, on_host: bool
) -> Experiment:
    """Give the shifts the units of another process's probe, or else calibrate them, unless they have units."""
    if not needs_calibration(experiment):
        return experiment
    is_plan = is_planning() and is_pretrained(experiment.model)  # which needs neither the units nor the weights
    units = probe.shift_units if probe else None
    if units is None and (is_plan or (probe is not None and not probe.model_has_run)):
        return experiment
    if units is None:
        units = _calibrate(experiment, example_data, on_host)
        gc.collect()  # the model is in reference cycles, and the run loads its weights again
        free_heap()
    return with_values(experiment, model={"trained": {**experiment.model.trained.model_dump(), "units": units}})


def _calibrate(experiment: Experiment, example_data: Dataset, on_host: bool) -> tuple[float, ...]:
    """Calibrate the shifts on a module of their own, in the precision of the run."""
    say(f"calibrating the shifts of {experiment.model.name}")
    is_on_gpu = not on_host and has_gpu(experiment.training.device)
    device = device_of(experiment.training.device) if is_on_gpu else HOST
    with cuda_as_host(not is_on_gpu), isolated_rng():
        model = model_without_measures(experiment, example_data, Streams(experiment.experiment.seed))
        model = model.replace(device=device)
        module = model.load()
        with nullcontext() if model.frozen_dtype == torch.float32 else autocast_to(model.frozen_dtype, device):
            return calibrate_units(module)
