"""Checks that the model and the components of an experiment fit the targets of its data.

Each component declares the *target types* that it supports, such as "classes", or "numbers" for a regression. That of
the data is `targets.kind`.
"""

from collections.abc import Callable

from fedgen import conformity, registry
from fedgen.contracts import Attack, Method
from fedgen.contracts.targets import TargetKind, Targets
from fedgen.custom.origin import names_custom_code
from fedgen.data.partition import LabelPartition, Partition
from fedgen.errors import ErrorCollector, SettingError
from fedgen.evaluation.losses import absolute_error, huber, mean_squared_error
from fedgen.evaluation.measure import declared_traits
from fedgen.evaluation.torch_losses import REGRESSION_LOSSES
from fedgen.federation.measures import find_measure
from fedgen.settings.experiment import Experiment
from fedgen.settings.label_kinds import advise_on_kind


def target_types(component_kind: str, name: str, component: Callable[..., object]) -> tuple[TargetKind, ...]:
    """Return the target types that a component supports. `component_kind` is its kind, such as "loss"."""
    if component_kind in ("loss", "metric"):
        return declared_traits(component).target_types
    if not isinstance(component, type):  # a function, for which an adapter declares them
        component = registry.declared_class(component_kind, name)
    assert isinstance(component, type)
    component_class = conformity.of_kind(component_kind, name, component)  # raises if it has the wrong base class
    assert issubclass(component_class, Partition | Method | Attack)
    return component_class.target_types


def check_target_types(
    setting: str, component_kind: str, name: str, component: Callable[..., object], targets: Targets, advice: str = ""
) -> None:
    supported_types = target_types(component_kind, name, component)
    if targets.kind in supported_types:
        return
    fitting = []
    if component_kind in ("partition", "loss", "metric"):  # for these, the message lists the alternatives
        for other_name, other in registry.members(component_kind).items():
            if targets.kind in target_types(component_kind, other_name, other):
                fitting.append(other_name)
    remedy = f"choose from {', '.join(fitting)}, or your own" if fitting else "choose another, or leave it out"
    if component_kind == "attack":
        remedy = f"{remedy}. A data attack suits all targets if you write it as a function of one `sample`"
    if isinstance(component, type) and issubclass(component, LabelPartition):
        remedy = f"name a column of categories as data.partition.by, or {remedy}"
    raise SettingError(
        f"{setting} {name!r} is made for {' or '.join(supported_types)}, and the targets of the data are "
        f"{targets.kind}; {remedy}{advice}"
    )


def target_types_of_measures(experiment: Experiment) -> list[tuple[TargetKind, ...]]:
    """Return the target types that the loss supports, and those of each metric, to interpret ambiguous targets.

    A metric of classes that also scores tokens, such as accuracy, is no evidence that a row of integers is tokens.
    """
    named = [("loss", experiment.model.loss_name), *(("metric", name) for name in experiment.model.metric_names)]
    of_loss, *of_metrics = (declared_traits(registry.find(kind, name)).target_types for kind, name in named)
    for place, types in enumerate(of_metrics):
        if "masks" in types and "numbers" not in types:
            of_metrics[place] = tuple(each for each in types if each != "tokens")
    return [of_loss, *of_metrics]


def has_regression_loss(experiment: Experiment) -> bool:
    """Return whether `model.loss` is a loss of regression, of fedgen or of torch."""
    loss = find_measure("loss", experiment.model.loss)
    return loss in (mean_squared_error, absolute_error, huber) or getattr(loss, "function", None) in REGRESSION_LOSSES


def has_own_data(experiment: Experiment) -> bool:
    """Return whether the method's clients load their data themselves, as those of a Flower app do."""
    return bool(registry.declared_class("method", experiment.training.method.name).traits.own_data)


def partitions_by_column(experiment: Experiment) -> bool:
    """Return whether a column takes the place of the classes in the partition, so that any targets suit it."""
    chosen = experiment.data.partition
    partition = registry.find("partition", chosen.name)
    return bool(chosen.params.get("by")) and isinstance(partition, type) and issubclass(partition, LabelPartition)


def partitions_by_rank(experiment: Experiment, targets: Targets) -> bool:
    """Return whether the user's integer targets are renumbered for the partition, as from 3, 7, 9 to 0, 1, 2.

    Built-in partitions by class need that. It also lets them divide a regression with one integer target.
    """
    name = experiment.data.partition.name
    has_integer_labels = targets.given is not None and targets.kind in ("classes", "numbers")
    if not has_integer_labels or names_custom_code(name):
        return False
    supported_types = target_types("partition", name, registry.find("partition", name))
    if "classes" not in supported_types:
        return False
    if targets.kind == "classes":
        return True
    return "numbers" not in supported_types and targets.outputs == 1


def check_targets(experiment: Experiment, targets: Targets) -> None:
    """Raise one SettingError for all components that do not support this kind of targets."""
    chosen = []  # the setting, the kind of component, and its name
    partition_reads_targets = not has_own_data(experiment) and targets.kind != "custom"
    if partition_reads_targets and not (partitions_by_rank(experiment, targets) or partitions_by_column(experiment)):
        chosen.append(("data.partition", "partition", experiment.data.partition.name))
    chosen.append(("training.method", "method", experiment.training.method.name))
    chosen += [("training.wrappers", "wrapper", wrapper.name) for wrapper in experiment.training.wrappers]
    chosen.append(("byzantine.attack", "attack", experiment.byzantine.attack.name))
    if not experiment.training.compute_loss:
        chosen.append(("model.loss", "loss", experiment.model.loss_name))
        chosen += [("model.metrics", "metric", metric) for metric in experiment.model.metric_names]
    errors = ErrorCollector()
    advice = advise_on_kind(experiment.data.dataset, targets.kind)
    for setting, component_kind, name in chosen:
        with errors.collecting():
            check_target_types(setting, component_kind, name, registry.find(component_kind, name), targets, advice)
    errors.check()
