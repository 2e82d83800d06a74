"""Chooses the head of a custom module for `Model.last_layer`: as `model.head` names it, or by a trial.

The *head* is the last layer. The trial *traces* one forward pass, and takes the parameters that it uses last. It runs
when the head is first needed. Its failure stops only a run in which the head decides what is trained or sent.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from torch import Tensor, nn

from fedgen.basics.debugging import is_debugging
from fedgen.contracts.dataset import Dataset
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.device_transfer import criterion_on
from fedgen.custom.module_copy import deep_copy
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError, suggest
from fedgen.federation.custom_training import load_function
from fedgen.federation.trials.task_trial import first_batch_size
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.models.custom_task import CustomTask
from fedgen.models.hub.task_modules import Pretrained
from fedgen.models.inspection.head_trace import find_used_last
from fedgen.models.inspection.last_layer import FindLastLayer
from fedgen.models.model import Model
from fedgen.settings.choice import Choice, traits_of
from fedgen.settings.experiment import Experiment
from fedgen.settings.predicates import has_known_head, may_use_custom_head, uses_custom_head
from fedgen.settings.sections import TrainingSection

ASK_FOR_NAME = 'name its last layer for model.trained or FedRep, as in model.head = "fc"'


def head_finder(experiment: Experiment, dataset: Dataset) -> FindLastLayer | None:
    """Return the function that chooses the head, or None to take the layer that is nearest to the output."""
    head = experiment.model.head
    if head not in ("auto", "legacy"):
        return partial(_find_named, [head] if isinstance(head, str) else head)
    if head == "legacy" or has_known_head(experiment.model_dump()):
        return None
    needs_body = has_local_head(experiment) and not experiment.training.compute_loss
    return partial(_choose_traced_head, head_trial(experiment, dataset), depends_on_head(experiment), needs_body)


def depends_on_head(experiment: Experiment) -> bool:
    """Return whether the head of a user's module decides what is trained or sent."""
    tables = experiment.model_dump()
    return uses_custom_head(tables) or (may_use_custom_head(tables) and has_local_head(experiment))


def has_local_head(experiment: Experiment) -> bool:
    """Return whether the method keeps the head with the clients, as FedRep and its subclasses do."""
    traits = traits_of(experiment.training.method)  # None where a saved model is read without its custom method
    return traits is not None and bool(traits.local_head)


def leaves_no_body(module: nn.Module, head: set[str]) -> bool:
    return all(name in head for name, parameter in module.named_parameters() if parameter.requires_grad)


def resolve_head(experiment: Experiment, model: Model) -> Experiment:
    """Resolve `model.head` under `training.compute_loss`, as a stored run has no samples for the trial."""
    if not (experiment.training.compute_loss and _is_traced(experiment)):
        return experiment
    section = experiment.model.model_copy(update={"head": tuple(sorted(model.last_layer))})
    return experiment.model_copy(update={"model": section})


def trace_head(trial: FindLastLayer, module: nn.Module) -> set[str]:
    """Return the names of the parameters that are used last; none for a model of transformers, whose head is known."""
    is_of_transformers = isinstance(module, Pretrained) or hasattr(module, "get_output_embeddings")
    if is_debugging() or is_of_transformers:
        return set()
    if not [*module.parameters()]:  # which is refused later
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
    return names & dict(module.named_parameters()).keys()  # a tied parameter has only its first name


def _choose_traced_head(trial: FindLastLayer, is_needed: bool, needs_body: bool, module: nn.Module) -> set[str]:
    """Return the traced head. If that would leave FedRep no body, return none, to take the layer nearest to the output.

    Under `training.compute_loss`, the output is unknown, so the user has to name the head.
    """
    try:
        names = trace_head(trial, module)
    except SettingError:
        if is_needed:
            raise
        return set()
    return set() if needs_body and leaves_no_body(module, names) else names


def head_trial(experiment: Experiment, dataset: Dataset) -> FindLastLayer:
    """Return the function that traces a call of a module, or of `training.compute_loss` if there is one.

    Caches may keep a model alive, so it does not refer to the experiment, which holds the user's objects.
    """
    if experiment.training.compute_loss:
        return partial(_trace_loss, experiment.training, experiment.data.collate, dataset)
    return partial(_trace_call, dataset.x[:2].clone())


def _trace_call(x: Tensor, module: nn.Module) -> set[str]:
    x = x.to(next(module.parameters()).device, copy=True)
    return find_used_last(module.eval(), lambda module: module(x))


def _trace_loss(
    training: TrainingSection, collate_name: str | Choice | None, dataset: Dataset, module: nn.Module
) -> set[str]:
    device = next(module.parameters()).device
    compute_loss = load_function("training.compute_loss", training.compute_loss, "model", "batch")
    assert compute_loss is not None
    collate = load_function("data.collate", collate_name, "samples")
    task = CustomTask(criterion_on(compute_loss, device), collate, dataset.samples, training.batch_size)
    size = first_batch_size(dataset, training.batch_size)
    batch = task.batch(dataset.x[:size].to(device), dataset.y[:size].to(device))
    return find_used_last(module.train(), lambda module: _loss_of(task.compute_loss(module, batch)))


def _loss_of(result: object) -> object:
    return result.get("loss") if isinstance(result, Mapping) else result


def _is_traced(experiment: Experiment) -> bool:
    return experiment.model.head == "auto" and depends_on_head(experiment)


def _find_named(heads: Collection[str], module: nn.Module) -> set[str]:
    """Return the names of the parameters of these submodules or parameters. Raises SettingError for an unknown one."""
    names = [name for name, _ in module.named_parameters()]
    found: set[str] = set()
    for head in heads:
        matching = [name for name in names if name == head or name.startswith(f"{head}.")]
        if not matching:
            layers = [*dict.fromkeys(name.rpartition(".")[0] or name for name in names)]
            raise SettingError(f"model.head: no layer with parameters is called {head!r}; {suggest(head, layers)}")
        found.update(matching)
    return found
