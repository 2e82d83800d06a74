"""Probes custom code for a GPU run. Such code may name a GPU itself, as in `x.cuda()`, so it is tried on one.

A *probe* passes a few samples through the model before the run (`probing.py`). A process without a GPU tries the code
on the *host*, its CPU, with all CUDA calls redirected. If that fails because of a device, the trial is left out.
"""

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch

from fedgen import registry
from fedgen.basics.debugging import is_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.origin import is_custom, names_custom_code
from fedgen.custom.tracebacks import DEVICE_ADVICE
from fedgen.errors import SettingError
from fedgen.federation.custom_components import custom_parts
from fedgen.federation.defaults.shift_units import needs_calibration
from fedgen.federation.model.model_setup import build_model
from fedgen.federation.model.unprobed_model import is_pretrained
from fedgen.federation.setup.client_optimizer import client_optimizer
from fedgen.federation.trials.engine_choice import engine_of
from fedgen.federation.trials.model_checks import first_samples
from fedgen.federation.trials.probe_result import ProbeResult
from fedgen.machine.device import HOST, device_of, free_unused_models, gpu_errors, has_gpu
from fedgen.machine.process import Kernels
from fedgen.settings.experiment import Experiment
from fedgen.settings.stored_parts import engines_with
from fedgen.streams import Streams
from fedgen.training.engines.operation_counts import count_operations
from fedgen.training.engines.stacking_trial import check_autocast

ABOUT_DEVICES = re.compile(r"cuda|gpu|cpu|device", re.IGNORECASE)


def custom_model_keys(experiment: Experiment) -> list[str]:
    """Return the settings, such as "model.loss", that name custom code which should be tried on a GPU.

    Built-in and pretrained models compute the same on every device, and are tried on the host.
    """
    section = experiment.model
    training = experiment.training
    if not training.on_gpu or (is_pretrained(section) and not (training.compute_loss or training.evaluate)):
        return []
    keys = []
    if names_custom_code(section.name) or is_custom(registry.find("model", section.name)):
        keys.append("model.name")
    if training.compute_loss:
        keys.append("training.compute_loss")
    if training.evaluate:
        keys.append("training.evaluate")
    if section.name == "gan" and section.params["generator"]:
        keys.append("model.generator")
    return keys + _custom_loss_and_metric_keys(experiment)


def has_gpu_trials(experiment: Experiment) -> bool:
    """Return whether building the federation of a GPU run tries custom code or a prompt, or calibrates shifts."""
    has_prompt = is_pretrained(experiment.model) and experiment.model.params.get("prompt") is not None
    has_trials = has_prompt or needs_calibration(experiment) or bool(custom_model_keys(experiment))
    return experiment.training.on_gpu and has_trials


def _custom_loss_and_metric_keys(experiment: Experiment) -> list[str]:
    return [key for key in custom_parts(experiment) if key in ("model.loss", "model.metrics")]


def building_device(experiment: Experiment, on_host: bool) -> torch.device:
    """Return the device on which the model is built: that of training if custom code may depend on it."""
    if on_host:
        return HOST
    # A pretrained model is not probed on the GPU, but its custom loss must still be built there.
    has_custom_code = custom_model_keys(experiment) or _custom_loss_and_metric_keys(experiment)
    return device_of(experiment.training.device) if has_custom_code else HOST


def probe_for_gpu(experiment: Experiment, dataset: Dataset, streams: Streams) -> ProbeResult | None:
    """Try the custom code on this process's GPU, or as far as possible on the host. None if there is no such code."""
    keys = custom_model_keys(experiment)
    if not keys:
        return None
    if not has_gpu(experiment.training.device):
        return _probe_on_host(experiment, dataset, streams, keys)
    with _comparable_kernels(), gpu_errors():
        probe = _probe(experiment, dataset, streams, device_of(experiment.training.device))
    free_unused_models()
    return probe


def _probe_on_host(experiment: Experiment, dataset: Dataset, streams: Streams, keys: list[str]) -> ProbeResult:
    """Try the custom code of the settings `keys` with its CUDA calls redirected, and note what remains untested."""
    gpu_note = f"{' and '.join(keys)} could not be tried on a GPU, as this process has none"
    try:
        with cuda_as_host():
            probe = _probe(experiment, dataset, streams, HOST)
    except SettingError as error:
        is_about_devices = DEVICE_ADVICE in str(error) or ABOUT_DEVICES.search(str(error.__cause__ or ""))
        if not is_about_devices:
            raise
        return ProbeResult.without_trial(f"{gpu_note}, nor on the CPU: {error}")
    return replace(probe, gpu_note=f"{gpu_note}; the trial on the CPU cannot show a tensor on the wrong device")


def _probe(experiment: Experiment, dataset: Dataset, streams: Streams, device: torch.device) -> ProbeResult:
    model = build_model(experiment, dataset, streams, device=device)
    traits = registry.declared_class("method", experiment.training.effective_method.name).traits
    is_gan = model.alternates
    method_trains_gan = traits.alternating
    if is_gan != method_trains_gan:
        return ProbeResult.of(model, "sequential", engine_reason="")  # `Components` refuses this model and method
    training = experiment.training
    if training.precision == "bf16" and device != HOST and not training.fit and not is_debugging():
        check_autocast(model, *first_samples(dataset, model, 2), training.precision)
    engine, reason = engine_of(experiment, model, dataset)
    client_optimizer(experiment, model, engine)  # only to try it on this device
    trains_one_by_one = engine in engines_with("one_by_one")  # only then does a block's size depend on the operations
    operation_count = count_operations(model, dataset.x, dataset.y) if trains_one_by_one else None
    return replace(ProbeResult.of(model, engine, reason), operations=operation_count)


@contextmanager
def _comparable_kernels() -> Iterator[None]:
    """Compute in full float32, as trials compare results, and allow nondeterministic kernels without a warning."""
    before = Kernels.present()  # torch's global flags for precision and determinism
    deterministic = Kernels.of(device="cuda", precision="float32")
    lenient = replace(deterministic, warns=True)  # a nondeterministic kernel warns instead of raising
    lenient.set()
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*deterministic")
            yield
    finally:
        before.set()
