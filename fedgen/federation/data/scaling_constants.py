"""The constants of the default scaling: of declared ranges, or of the samples, unless the run is private."""

from math import sqrt
from typing import Any

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.scaling import Scaling
from fedgen.contracts import Method
from fedgen.contracts.dataset import FAR, Dataset
from fedgen.federation.data.robust_unit import robust_scaling
from fedgen.federation.trials.own_scaling import scales_inputs_itself
from fedgen.settings.experiment import Experiment
from fedgen.settings.label_kinds import has_threshold, is_squared_loss
from fedgen.settings.predicates import has_privacy

LARGE = 2.0
"""The root mean square above which a column counts as large."""


def input_constants(experiment: Experiment, dataset: Dataset) -> Scaling | None:
    """Return the statistics of the features, unless they need none, or the run may read none."""
    if dataset.x.dim() != 2 or not dataset.x.is_floating_point():
        return None
    if dataset.schema is None:
        return None if is_private(experiment) else dataset.measured_scaling
    unknown = Scaling(dataset.x.new_zeros(dataset.input_shape), dataset.x.new_ones(dataset.input_shape))
    scaling = dataset.schema.scaling(unknown) if is_private(experiment) else dataset.measured_scaling
    numbers = _numeric_features(dataset)
    is_large = (scaling.mean.hypot(scaling.deviation)[numbers] > LARGE).any()
    if not (is_large or differs_in_size(dataset, scaling)):
        return None
    if experiment.training.compute_loss and scales_inputs_itself(experiment, dataset, scaling, is_private(experiment)):
        return None
    return scaling


def differs_in_size(dataset: Dataset, scaling: Scaling | None = None) -> bool:
    """Return whether the standard deviations of a table's columns are far from each other, or from 1."""
    numbers = _numeric_features(dataset)
    sizes = [1.0, *((scaling or dataset.measured_scaling).deviation[numbers].tolist() if numbers else ())]
    return bool(max(sizes) > FAR * min(sizes))


def _numeric_features(dataset: Dataset) -> list[int]:
    columns = dataset.schema.columns if dataset.schema and dataset.x.is_floating_point() else ()
    return [each.first for each in columns if each.role == "feature" and each.kind not in ("category", "yes/no")]


def target_constants(experiment: Experiment, dataset: Dataset) -> Scaling | None:
    """Return the statistics [outputs] of the targets, unless the run may read none."""
    declared = declared_target_constants(dataset)
    if is_private(experiment) or (declared and not _measures_targets(experiment, dataset)):
        return declared
    y = flat_targets(dataset)
    if not has_threshold(experiment.model.loss_name):
        return Scaling.of(y)
    # A threshold is there for outliers, which must not set the size of the steps either.
    if not experiment.data.scaling_reading:
        return Scaling.of_quartiles(y)
    return robust_scaling(dataset.x, y, tests_any_inputs=experiment.data.outlier_reading > 0)


def declared_target_constants(dataset: Dataset) -> Scaling | None:
    """Return the statistics of targets that are uniform over their declared range, as the features are taken to be."""
    if (declared := _declared_range(dataset)) is None:
        return None
    low, high = declared
    return Scaling(torch.tensor([(low + high) / 2]), torch.tensor([(high - low) / sqrt(12) or 1.0]))


def _measures_targets(experiment: Experiment, dataset: Dataset) -> bool:
    """Return whether a declared range is only a limit, which may be far wider than the spread of the targets."""
    column = declared_target(dataset)
    return column is not None and not column.usual and experiment.data.measure_targets


def is_far_off(experiment: Experiment, earlier: Scaling, dataset: Dataset) -> bool:
    """Return whether the targets have another size than the earlier ones. Outliers count only if squared."""
    if is_private(experiment):
        declared = _declared_range(dataset)
        return declared is not None and not declared[0] <= float(earlier.mean) <= declared[1]
    y = flat_targets(dataset)
    if _measures_targets(experiment, dataset) and (earlier.scaled(y).abs() <= LARGE).all():
        return False  # the earlier constants may be those of the range

    def differs(now: Scaling) -> bool:
        spread = torch.maximum(now.deviation / earlier.deviation, earlier.deviation / now.deviation)
        return bool((((now.mean - earlier.mean).abs() > FAR * earlier.deviation) | (spread > FAR)).any())

    return differs(Scaling.of(y)) and (is_squared_loss(experiment.model.loss_name) or differs(Scaling.of_quartiles(y)))


def declared_target(dataset: Dataset) -> Any:
    """Return the column of a table's target if a schema declares its range, and otherwise None."""
    columns = dataset.schema.columns if dataset.schema else ()
    return next((each for each in columns if each.role == "target" and each.declared and each.low is not None), None)


def _declared_range(dataset: Dataset) -> tuple[float, float] | None:
    column = declared_target(dataset)
    return None if column is None else column.usual or (column.low, column.high)


def flat_targets(dataset: Dataset) -> Tensor:
    return dataset.y.reshape(len(dataset.y), -1).double()


def is_private(experiment: Experiment) -> bool:
    """Return whether the run adds noise, whose guarantee would not cover statistics of all samples."""
    training = experiment.training
    classes: list[type] = [registry.declared_class("method", training.method.name)]
    classes += [registry.declared_class("wrapper", each.name) for each in training.wrappers]
    return has_privacy(experiment.model_dump()) or any(map(_reports_own_noise, classes))


def _reports_own_noise(component: type) -> bool:
    """Return whether the user's part of a method or wrapper reports a privacy cost. Built-in ones have an `epsilon`."""
    custom = [each for each in component.__mro__ if not each.__module__.startswith("fedgen.")]
    return any({Method.spent.__name__, Method.planned.__name__} & vars(each).keys() for each in custom)
