"""Chooses the *head* of a module: its last layer, which `model.trained` may train alone and FedRep keeps local.

The other layers are the *body*. `model.head` selects one of three ways:

- Names of layers are looked up.
- "auto" runs the trial of `head_trial.py` on a custom module, when its head is first needed.
- Otherwise, and if that trial does not help, `LastLayer` takes the layer that is nearest to the output.
"""

from collections.abc import Collection
from functools import partial

from torch import nn

from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError, suggest
from fedgen.federation.trials.head_trial import head_trial, trace_head
from fedgen.models.inspection.last_layer import FindLastLayer
from fedgen.models.model import Model
from fedgen.settings.choice import traits_of
from fedgen.settings.experiment import Experiment
from fedgen.settings.predicates import has_known_head, may_use_custom_head, uses_custom_head


def head_finder(experiment: Experiment, dataset: Dataset) -> FindLastLayer:
    """Return the function that names the parameters of a module's head, or no names to leave that to `LastLayer`."""
    head = experiment.model.head
    if head not in ("auto", "legacy"):
        return partial(_find_named, [head] if isinstance(head, str) else head)
    if head == "legacy" or has_known_head(experiment.model_dump()):
        return _leave_open
    # Under `compute_loss`, the output is unknown, so no layer is nearest to it that could replace the traced head.
    needs_body = has_local_head(experiment) and not experiment.training.compute_loss
    trial = head_trial(experiment, dataset)
    return partial(_find_by_trial, trial, must_succeed=depends_on_head(experiment), needs_body=needs_body)


def resolve_head(experiment: Experiment, model: Model) -> Experiment:
    """Write the traced head into `model.head` under `training.compute_loss`, as a stored run has no samples for it."""
    if not (experiment.training.compute_loss and experiment.model.head == "auto" and depends_on_head(experiment)):
        return experiment
    section = experiment.model.model_copy(update={"head": tuple(sorted(model.last_layer))})
    return experiment.model_copy(update={"model": section})


def depends_on_head(experiment: Experiment) -> bool:
    """Return whether the head of a user's module decides what is trained or sent."""
    tables = experiment.model_dump()
    if uses_custom_head(tables):  # the settings say so: `model.trained` or FedRep
        return True
    return may_use_custom_head(tables) and has_local_head(experiment)  # a user's method says so in its traits


def has_local_head(experiment: Experiment) -> bool:
    """Return whether the method keeps the head with the clients, as FedRep and its subclasses do."""
    traits = traits_of(experiment.training.method)  # None where a saved model is read without its custom method
    return traits is not None and bool(traits.local_head)


def leaves_no_body(module: nn.Module, head: set[str]) -> bool:
    """Return whether a head has all trained parameters, so that FedRep would have nothing to share."""
    return all(name in head for name, parameter in module.named_parameters() if parameter.requires_grad)


def _leave_open(module: nn.Module) -> set[str]:
    """Name no head, so that `LastLayer` takes the layer that is nearest to the output."""
    return set()


def _find_by_trial(trial: FindLastLayer, module: nn.Module, *, must_succeed: bool, needs_body: bool) -> set[str]:
    """Return the traced head, unless the trial fails in a run that can do without it, or leaves FedRep no body."""
    try:
        names = trace_head(trial, module)
    except SettingError:
        if must_succeed:
            raise
        return _leave_open(module)
    return _leave_open(module) if needs_body and leaves_no_body(module, names) else names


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
