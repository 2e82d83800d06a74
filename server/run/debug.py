"""The settings of a run in debug mode.

Without trial batches, a run skips its checks of the model, takes the layer that is created last as the head, sends all
floating-point buffers and frozen parameters, and does not store `model.output_kind`. Only the trial of bytes and
unusual labels remains, and two calls of `training.compute_loss` that find the names of its scalars.
"""

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.runtime_sections import RuntimeSection

DEBUG_NOTE = (
    "debug mode: one process, the sequential engine and no trial batches; the hash may differ from that of a normal run"
)

WORKER_KEYS = ("workers", "workers_per_gpu", "address", "data", "transport", "collective_backend", "allow_unencrypted")


def for_debugging(experiment: Experiment) -> Experiment:
    """Return the experiment without workers and without a faster engine. Raises SettingError if it needs either."""
    if experiment.runtime.sites is not None:
        raise SettingError("--debug runs in one process, and with runtime.sites the sites train; simulate them instead")
    if experiment.privacy.per_sample:
        raise SettingError(
            '--debug skips the check of the model that privacy.unit = "sample" needs; debug without [privacy]'
        )
    if registry.declared_class("method", experiment.training.method.name).traits.own_server:
        raise SettingError(
            "--debug does not apply to a Flower app, which runs its own rounds; use --set runtime.backend=serial"
        )
    runtime = {key: RuntimeSection.model_fields[key].default for key in WORKER_KEYS} | {"backend": "serial"}
    training = {} if experiment.training.engine == "auto" else {"training": {"engine": "sequential"}}
    return with_values(experiment, runtime=runtime, **training)
