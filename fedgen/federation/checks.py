"""Checks that the model and the components of an experiment fit the targets and the samples."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from fedgen import conformity, registry
from fedgen.contracts import Attack, Method
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import TargetKind, Targets
from fedgen.data.partition import Partition
from fedgen.errors import ErrorCollector, SettingError
from fedgen.evaluation.measure import declared_traits
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment


def target_types(kind: str, name: str, part: Callable[..., object]) -> tuple[TargetKind, ...]:
    if kind in ("loss", "metric"):
        return declared_traits(part).target_types
    if not isinstance(part, type):  # a function, for which an adapter declares them
        part = registry.declared_class(kind, name)
    assert isinstance(part, type)
    component_class = conformity.of_kind(kind, name, part)
    assert issubclass(component_class, Partition | Method | Attack)
    return component_class.target_types


def check_target_types(setting: str, kind: str, name: str, part: Callable[..., object], targets: Targets) -> None:
    kinds = target_types(kind, name, part)
    if targets.kind in kinds:
        return
    # An experiment needs another partition, loss or metric where one does not fit.
    members = registry.members(kind).items() if kind in ("partition", "loss", "metric") else ()
    fitting = [each for each, member in members if targets.kind in target_types(kind, each, member)]
    remedy = f"choose from {', '.join(fitting)}, or your own" if fitting else "choose another, or leave it out"
    raise SettingError(
        f"{setting} {name!r} is made for {' or '.join(kinds)}, and the targets of the data are {targets.kind}; {remedy}"
    )


def supported_kinds(experiment: Experiment) -> list[tuple[TargetKind, ...]]:
    """Return the kinds of targets that the loss supports, and those of each metric."""
    named = [("loss", experiment.model.loss_name), *(("metric", name) for name in experiment.model.metric_names)]
    return [declared_traits(registry.find(kind, name)).target_types for kind, name in named]


def has_own_data(experiment: Experiment) -> bool:
    return bool(registry.declared_class("method", experiment.training.method.name).traits.own_data)


def partitions_by_rank(experiment: Experiment, targets: Targets) -> bool:
    """Return whether a built-in partition of classes gets the ranks of the user's integer targets, without gaps."""
    name = experiment.data.partition.name
    if targets.given is None or targets.kind not in ("classes", "numbers") or ":" in name:
        return False
    kinds = target_types("partition", name, registry.find("partition", name))
    return "classes" in kinds and (targets.kind == "classes" or ("numbers" not in kinds and targets.outputs == 1))


def check_targets(experiment: Experiment, targets: Targets) -> None:
    """Raise one SettingError for all components that do not support this kind of targets."""
    chosen = []  # the setting, the kind of component, and its name
    if not (has_own_data(experiment) or targets.kind == "custom" or partitions_by_rank(experiment, targets)):
        chosen.append(("data.partition", "partition", experiment.data.partition.name))
    chosen.append(("training.method", "method", experiment.training.method.name))
    chosen += [("training.wrappers", "wrapper", wrapper.name) for wrapper in experiment.training.wrappers]
    chosen.append(("byzantine.attack", "attack", experiment.byzantine.attack.name))
    if not experiment.training.compute_loss:
        chosen.append(("model.loss", "loss", experiment.model.loss_name))
        chosen += [("model.metrics", "metric", metric) for metric in experiment.model.metric_names]
    errors = ErrorCollector()
    for setting, kind, name in chosen:
        with errors.collecting():
            check_target_types(setting, kind, name, registry.find(kind, name), targets)
    errors.check()


UNLEARNED_ROWS, UNLEARNED_SHARE = 10, 0.1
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
        unseen_counts = (test_x > train_x[0]).sum(0) * is_constant
        rows = int(unseen_counts.max())
        if rows >= max(UNLEARNED_ROWS, UNLEARNED_SHARE * len(test_x)):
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
    size, fewest = experiment.training.batch_size, min(counts)
    if fewest < size:
        number = counts.index(fewest)
        holder = f"client {number}" if number < experiment.data.clients else "the server"
        raise SettingError(
            f"training.drop_last leaves {holder} without a batch, as it has {fewest} training samples and "
            f"training.batch_size = {size}; lower the batch size to {fewest}, or give it more samples"
        )
