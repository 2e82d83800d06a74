"""Checks that the model and the components of an experiment fit the targets and the samples.

Each component declares the *target types* that it supports, such as "classes", or "numbers" for a regression. That of
the data is `targets.kind`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from fedgen import conformity, registry
from fedgen.contracts import Attack, Method
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind, Targets
from fedgen.custom.origin import names_custom_code
from fedgen.data.partition import Partition
from fedgen.errors import ErrorCollector, SettingError
from fedgen.evaluation.measure import declared_traits
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment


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
    setting: str, component_kind: str, name: str, component: Callable[..., object], targets: Targets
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
    raise SettingError(
        f"{setting} {name!r} is made for {' or '.join(supported_types)}, and the targets of the data are "
        f"{targets.kind}; {remedy}"
    )


def target_types_of_measures(experiment: Experiment) -> list[tuple[TargetKind, ...]]:
    """Return the target types that the loss supports, and those of each metric."""
    named = [("loss", experiment.model.loss_name), *(("metric", name) for name in experiment.model.metric_names)]
    return [declared_traits(registry.find(component_kind, name)).target_types for component_kind, name in named]


def has_own_data(experiment: Experiment) -> bool:
    """Return whether the method's clients load their data themselves, as those of a Flower app do."""
    return bool(registry.declared_class("method", experiment.training.method.name).traits.own_data)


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
    if partition_reads_targets and not partitions_by_rank(experiment, targets):
        chosen.append(("data.partition", "partition", experiment.data.partition.name))
    chosen.append(("training.method", "method", experiment.training.method.name))
    chosen += [("training.wrappers", "wrapper", wrapper.name) for wrapper in experiment.training.wrappers]
    chosen.append(("byzantine.attack", "attack", experiment.byzantine.attack.name))
    if not experiment.training.compute_loss:
        chosen.append(("model.loss", "loss", experiment.model.loss_name))
        chosen += [("model.metrics", "metric", metric) for metric in experiment.model.metric_names]
    errors = ErrorCollector()
    for setting, component_kind, name in chosen:
        with errors.collecting():
            check_target_types(setting, component_kind, name, registry.find(component_kind, name), targets)
    errors.check()


MIN_UNSEEN_ROWS, MIN_UNSEEN_SHARE = 10, 0.1
"""The number and fraction of test rows above which an unseen category is no accident of the split."""


def check_test_categories(experiment: Experiment, dataset: Dataset) -> None:
    """Refuse a frequent test category that training lacks: its weights stay random, so metrics depend on the seed."""
    if dataset.schema is None or not experiment.federation.rounds:
        return
    for column in dataset.schema.columns:
        if column.role != "feature" or column.kind != "category":
            continue
        features = slice(column.first, column.first + column.width)
        # The column is one-hot encoded and may be standardised, so a category that never occurs is a constant feature.
        train_x = dataset.x[:, features]
        test_x = dataset.test_x[:, features]
        is_constant = train_x.amin(0) == train_x.amax(0)
        value_if_absent = train_x[0]
        unseen_counts = (test_x > value_if_absent).sum(0) * is_constant
        rows = int(unseen_counts.max())
        if rows >= max(MIN_UNSEEN_ROWS, MIN_UNSEEN_SHARE * len(test_x)):
            category = column.categories[int(unseen_counts.argmax())]
            raise SettingError(
                f"data.dataset: column {column.name!r} is {repr(category) if category else 'empty'} in {rows:,} of "
                f"{len(test_x):,} test rows and in no training row, so that the model's answers to them are arbitrary; "
                f"correct the cells, move some such rows to training, or set ignore = [{column.name!r}]"
            )


def check_batches(experiment: Experiment, model: Model, counts: Sequence[int], root: Tensor | None) -> None:
    """Refuse batches of one sample for a module with batch normalisation. `root` are the server's samples."""
    if experiment.training.drop_last:
        _check_full_batches(experiment, counts)
    smallest = model.smallest_batch
    name = type(model.skeleton).__name__
    because = f"{name} cannot be trained on a single sample, as it normalises over its batch"
    if experiment.training.batch_size < smallest:
        raise SettingError(
            f"training.batch_size = {experiment.training.batch_size}: {because}; give at least {smallest}"
        )
    if root is not None and len(root) < smallest:
        raise SettingError(f"aggregation.rule.root_samples = {len(root)}: {because}; give at least {smallest}")
    too_small = [client for client, count in enumerate(counts) if count < smallest]
    if too_small:
        listing = ", ".join(map(str, too_small[:10]))
        simulation_remedy = "lower data.clients, choose another data.partition"
        remedy = "leave them out of names in the file of --sites" if experiment.cross_silo else simulation_remedy
        raise SettingError(
            f"model.name {because}, and {len(too_small)} of the clients hold no more: {listing}"
            f"{', ...' if len(too_small) > 10 else ''}; {remedy}, or normalise with GroupNorm"
        )


def _check_full_batches(experiment: Experiment, counts: Sequence[int]) -> None:
    """Refuse `training.drop_last` if it leaves a client, or the server with its root samples, without a batch."""
    size = experiment.training.batch_size
    fewest = min(counts)
    if fewest < size:
        number = counts.index(fewest)
        holder = f"client {number}" if number < experiment.data.clients else "the server"
        raise SettingError(
            f"training.drop_last leaves {holder} without a batch, as it has {fewest} training samples and "
            f"training.batch_size = {size}; lower the batch size to {fewest}, or give it more samples"
        )
