"""The default rate of SGD for a built-in model on scaled targets, and its decay."""

from math import inf

import torch

from fedgen.basics.json_types import Table
from fedgen.contracts.dataset import Dataset
from fedgen.federation.data.scaling_constants import is_private
from fedgen.federation.measures import find_measure
from fedgen.lazy_samples import subset
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.label_kinds import has_threshold, is_robust_loss
from fedgen.settings.regression_defaults import FOR_REGRESSION, derives_rate, derives_schedule
from fedgen.training.optimizers import Sgd

STABLE_STEP = 0.2
"""The rate times the largest eigenvalue. A linear model diverges from 1 on, and earlier with small batches."""

STABLE_WIDTH = 128
"""The widest last hidden layer that is stable at the rate 0.1. A wider one needs twice the margin."""

MEASURED_NUMBERS = 1 << 20
"""The eigenvalue of larger data comes from about so many numbers, spread evenly over the samples."""


def with_regression_rate(experiment: Experiment, example_data: Dataset) -> Experiment:
    """Resolve `auto_optimizer` and `auto_schedule` of a regression. A value that is not the default was written."""
    training, targets = experiment.training, example_data.model_scaling.targets
    resolved: Table = {}
    if training.auto_schedule == FOR_REGRESSION:
        resolved["auto_schedule"] = None
        is_open = training.schedule.name == "constant" and derives_schedule(experiment.model_dump())
        # Beyond the threshold, the gradient does not shrink with the error, so a constant rate never settles.
        if targets and is_open and _threshold(experiment) < targets.deviation.max():
            resolved["schedule"] = "cosine"
    if training.auto_optimizer == FOR_REGRESSION:
        resolved["auto_optimizer"] = None
        is_open = training.optimizer.params.get("lr") in (Sgd.lr, "auto")
        if targets and is_open and derives_rate(experiment.model_dump()):
            if "schedule" in resolved:  # the cosine halves the mean rate
                resolved["optimizer"] = training.optimizer.model_dump() | {"lr": 2 * Sgd.lr}
            elif not is_robust_loss(experiment.model.loss_name):
                lr = _stable_rate(experiment, example_data)
                resolved["optimizer"] = training.optimizer.model_dump() | {"lr": lr}
    return with_values(experiment, training=resolved) if resolved else experiment


def _threshold(experiment: Experiment) -> float:
    """Return the error from which the loss is linear."""
    if not has_threshold(experiment.model.loss_name):
        return 0.0
    options = getattr(find_measure("loss", experiment.model.loss), "options", {})
    return float(options.get("delta", options.get("beta", 1)))


def _stable_rate(experiment: Experiment, dataset: Dataset) -> float:
    """Return min(0.1, 0.2 / e), where e is the largest eigenvalue of the second moments of the scaled inputs.

    That of the head's inputs grows with their number, and fivefold with a normalisation, which lowers the 0.1.
    """
    parameters = experiment.model.params
    width = (1, *parameters.get("hidden", ()))[-1] * (1 if parameters.get("norm", "none") == "none" else 5)
    eigenvalue = _count_columns(dataset) if is_private(experiment) else _largest_eigenvalue(dataset)
    highest = Sgd.lr if width <= STABLE_WIDTH else Sgd.lr * STABLE_WIDTH / width / 2
    lr = min(highest, STABLE_STEP / eigenvalue if eigenvalue else inf)
    return float(f"{lr:.3g}")


def _count_columns(dataset: Dataset) -> int:
    """Return the trace of the second moments of scaled columns, which bounds the eigenvalue.

    If all values lie at the ends of their ranges, it is three times as large, which `STABLE_STEP` allows for.
    """
    if dataset.schema is None:
        return dataset.x.shape[1:].numel()
    return sum(1 + column.gaps for column in dataset.schema.columns if column.role == "feature")


def _largest_eigenvalue(dataset: Dataset) -> float:
    x = subset(dataset.x, slice(0, None, -(-dataset.x.numel() // MEASURED_NUMBERS)))[:]
    if dataset.model_scaling.inputs and not dataset.is_standardised:
        x = dataset.model_scaling.inputs.scaled(x)
    return float(torch.linalg.matrix_norm(x.flatten(1).double(), 2)) ** 2 / len(x)
