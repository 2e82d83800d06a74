"""Finds the head of a custom module by a trial: it runs one forward pass, and takes the parameters used last.

`head_choice.py` decides when the trial runs, and whether its result counts.
"""

from collections.abc import Mapping
from functools import partial

from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.device_transfer import criterion_on
from fedgen.custom.module_copy import deep_copy
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.federation.custom_training import load_task_functions
from fedgen.federation.trials.task_trial import first_batch_size
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.models.custom_task import CustomTask
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.inspection.head_trace import find_used_last
from fedgen.models.inspection.last_layer import FindLastLayer
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import TrainingSection

ASK_FOR_NAME = 'name its last layer for model.trained or FedRep, as in model.head = "fc"'


def head_trial(experiment: Experiment, dataset: Dataset) -> FindLastLayer:
    """Return the function that traces a call of a module, or of `training.compute_loss` if there is one.

    Caches may keep a model alive, so it does not refer to the experiment, which holds the user's objects.
    """
    if experiment.training.compute_loss:
        return partial(_trace_loss, experiment.training, experiment.data.collate, dataset)
    return partial(_trace_call, dataset.x[:2].clone())


def trace_head(trial: FindLastLayer, module: nn.Module) -> set[str]:
    """Run a `head_trial` on a copy of a module, and return the names of the parameters that it uses last.

    The result is empty if no trial is made: for a model of transformers, whose head is known, for a module without
    parameters, which is refused later, and while debugging. Raises SettingError if the trial fails.
    """
    parameters = dict(module.named_parameters())
    is_of_transformers = isinstance(module, Pretrained) or hasattr(module, "get_output_embeddings")
    if is_debugging() or is_of_transformers or not parameters:
        return set()
    try:
        with own_global_generators(), cuda_as_host(next(module.parameters()).device == HOST):
            seed_global_generators(0)
            names = trial(deep_copy(module))
    except Exception as error:
        raise_if_bug()
        raise SettingError(
            f"the trial that finds the head of the module failed ({format_exception(error)}); correct that, or "
            f"{ASK_FOR_NAME}"
        ) from error
    if not names:
        raise SettingError(f"no parameter of the module could be followed to its result; {ASK_FOR_NAME}")
    return names & parameters.keys()  # a tied parameter has only its first name


def _trace_call(x: Tensor, module: nn.Module) -> set[str]:
    """Trace `module(x)` for x[2, ...]. The module gets a copy, as it may write to its input."""
    x = x.to(next(module.parameters()).device, copy=True)
    return find_used_last(module.eval(), lambda module: module(x))


def _trace_loss(
    training: TrainingSection, collate_name: str | Choice | None, dataset: Dataset, module: nn.Module
) -> set[str]:
    """Trace `compute_loss(module, batch)` for the first batch of the data set."""
    device = next(module.parameters()).device
    compute_loss, collate = load_task_functions(training, collate_name)
    task = CustomTask(criterion_on(compute_loss, device), collate, dataset.samples, training.batch_size)
    size = first_batch_size(dataset, training.batch_size)
    batch = task.batch(dataset.x[:size].to(device), dataset.y[:size].to(device))
    return find_used_last(module.train(), lambda module: _loss_of(task.compute_loss(module, batch)))


def _loss_of(result: object) -> object:
    return result.get("loss") if isinstance(result, Mapping) else result
