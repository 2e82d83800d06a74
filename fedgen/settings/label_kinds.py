"""The parameter `kind` of tables and texts, which says whether their labels are classes or numbers."""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # reports read stored settings through this module, and need no pydantic
    from fedgen.settings.choice import Choice

WITH_KIND = ("table", "text", "tokenised")
"""The data sets that have the parameter."""

METRICS_OF_NUMBERS = ("absolute_error", "mean_squared_error", "r_squared")

CLASSES_ADVICE = '; if the labels are classes, set data.dataset.kind = "classes"'
NUMBERS_ADVICE = '; if the labels are numbers to predict, set data.dataset.kind = "numbers"'

TORCH_REGRESSION_LOSS = re.compile(
    r"(torch\.nn[\w.]*|object):((MSE|L1|SmoothL1|Huber)Loss|(mse|l1|smooth_l1|huber)_loss)(-[0-9a-f]+)?"
)
"""The names that settings give to the classes, functions and objects of torch's losses of regression."""

TORCH_SIGMOID_LOSS = re.compile(
    r"(torch\.nn[\w.]*|object):"
    r"((BCEWithLogits|MultiLabelSoftMargin)Loss|binary_cross_entropy_with_logits|multilabel_soft_margin_loss)"
    r"(-[0-9a-f]+)?"
)
"""The same for torch's losses that apply a sigmoid to each output."""


def is_regression_loss(name: object) -> bool:
    """Return whether `model.loss` names a loss of regression. It needs neither torch nor the loss's object.

    >>> [*map(is_regression_loss, ("huber", "torch.nn:L1Loss", "object:MSELoss-0123456789ab", "cross_entropy"))]
    [True, True, True, False]
    """
    is_built_in = name in ("mean_squared_error", "absolute_error", "huber")
    return is_built_in or bool(TORCH_REGRESSION_LOSS.fullmatch(str(name)))


def is_squared_loss(name: object) -> bool:
    """Return whether `model.loss` names the squared error, of fedgen or of torch."""
    return is_regression_loss(name) and bool(re.search("squared|MSE|mse", str(name)))


def is_robust_loss(name: object) -> bool:
    """Return whether `model.loss` names a loss of regression that is linear for large errors."""
    return is_regression_loss(name) and not is_squared_loss(name)


def has_threshold(name: object) -> bool:
    """Return whether `model.loss` names a loss of regression that is linear beyond a threshold."""
    return is_regression_loss(name) and bool(re.search("(?i)huber|smooth", str(name)))


def is_sigmoid_loss(name: object) -> bool:
    """Return whether `model.loss` names a loss of torch that takes each output for the logit of a label of its own.

    >>> [*map(is_sigmoid_loss, ("torch.nn:BCEWithLogitsLoss", "object:BCEWithLogitsLoss-0123456789ab", "huber"))]
    [True, True, False]
    """
    return bool(TORCH_SIGMOID_LOSS.fullmatch(str(name)))


def advise_on_kind(dataset: Choice, kind: str) -> str:
    """Return the end of a message that names `data.dataset.kind`, if fedgen has chosen this kind for the labels."""
    if dataset.name not in WITH_KIND or dataset.params["kind"] != "auto" or dataset.params.get("schema"):
        return ""
    return CLASSES_ADVICE if kind == "numbers" else NUMBERS_ADVICE
