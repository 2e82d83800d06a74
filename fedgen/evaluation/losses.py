"""Losses: outputs[b, ...] and targets[b, ...] -> one number a sample, [b]."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from fedgen.contracts.targets import IGNORED, TargetKind
from fedgen.evaluation.measure import Measure, measure
from fedgen.machine.device import HOST, constant, unrounded
from fedgen.registry import register


@register("loss", "cross_entropy")
@measure("classes", "masks", lower_is_better=True, takes_logits=True)
def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """-log softmax(outputs[b, c])[targets[b]]: classification; of masks, the mean over the pixels."""
    return _negated_at(functional.log_softmax(unrounded(outputs), dim=-1), targets)


def _negated_at(values: Tensor, targets: Tensor) -> Tensor:
    """Return -values[..., c] at targets[...]."""
    if values.device == HOST:
        # gather instead of nll_loss, which vmap decomposes in Python: a quarter of a small step.
        return -values.gather(-1, targets[..., None]).squeeze(-1)
    # On a deterministic GPU the gradient of gather sorts all indices, and under vmap nll_loss is a gather.
    if not torch._C._functorch.is_functorch_wrapped_tensor(values):
        flat = functional.nll_loss(values.reshape(-1, values.shape[-1]), targets.reshape(-1), reduction="none")
        return flat.view(targets.shape)
    chosen = targets[..., None] == torch.arange(values.shape[-1], device=values.device)
    return -values.where(chosen, 0).sum(-1)


@register("loss", "mean_squared_error")
@register("metric", "mean_squared_error")
@measure("numbers", "labels", "classes", lower_is_better=True)
def mean_squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean over a sample's outputs[b, ...] of (output - target)^2: regression."""
    return (outputs - targets.view_as(outputs)).square().reshape(len(outputs), -1).mean(1)


@register("loss", "absolute_error")
@register("metric", "absolute_error")
@measure("numbers", "labels", "classes", lower_is_better=True)
def absolute_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean over a sample's outputs[b, ...] of |output - target|: regression that outliers move little."""
    return (outputs - targets.view_as(outputs)).abs().reshape(len(outputs), -1).mean(1)


@register("loss", "huber")
@measure("numbers", lower_is_better=True)
def huber(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean over a sample's outputs[b, ...] of r^2 / 2 where r = |output - target| <= 1, else r - 1/2.

    Source: P. J. Huber, Robust estimation of a location parameter, 1964, with k = 1.
    """
    each = functional.huber_loss(outputs, targets.view_as(outputs), reduction="none")
    return each.reshape(len(outputs), -1).mean(1)


@register("loss", "binary_cross_entropy")
@measure("labels", "classes", "masks", lower_is_better=True, takes_logits=True)
def binary_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean over the labels of -log p where the sample has the label, else -log(1 - p), p = sigmoid(outputs[b, c]).

    For two classes, also of pixels, it is cross_entropy.
    """
    return functional.binary_cross_entropy_with_logits(outputs, targets, reduction="none").mean(-1)


@measure("classes", lower_is_better=True)
def one_logit_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """The cross-entropy of two classes, given the logit of the second one as outputs[b] or [b, 1]."""
    return binary_cross_entropy(outputs.reshape(-1, 1), targets.reshape(-1, 1).to(outputs.dtype))


def tokens_of(targets: Tensor) -> Tensor:
    """Count the scored tokens of each sample in targets[b, t]."""
    return (targets != IGNORED).sum(-1)


@register("loss", "token_cross_entropy")
@measure("tokens", lower_is_better=True, weigh=tokens_of, takes_logits=True)
def token_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Mean of -log softmax(outputs[b, t, c])[targets[b, t]]: of a sample in training, of all tokens in reports.

    In training, long and short samples of a batch thus weigh the same, except with the data set chat, where all
    tokens do.  Tokens that do not count are left out.
    """
    counted = targets != IGNORED
    each = cross_entropy(outputs, targets.where(counted, 0))
    return (each * counted).sum(-1) / counted.sum(-1).clamp_min(1)


@register("loss", "token_mean_cross_entropy")
@measure("tokens", lower_is_better=True, weigh=tokens_of, takes_logits=True)
def token_mean_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Like token_cross_entropy, but all scored tokens of a batch weigh the same in training, as in transformers."""
    return token_cross_entropy(outputs, targets)


vars(token_mean_cross_entropy)["weigh_batch"] = tokens_of


@dataclass(frozen=True)
class WeighedCrossEntropy(Measure):
    """-(1 - smoothing) w_y log p_y - smoothing / C sum_c w_c log p_c, as in torch's unreduced CrossEntropyLoss.

    A single weight applies to all outputs. With `pads_weights`, several weights are padded with zeros to fit them.

    Source: C. Szegedy et al., Rethinking the Inception architecture, arXiv 1512.00567 (2015), section 7.
    """

    weights: tuple[float, ...]
    smoothing: float = 0.0
    pads_weights: bool = False
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "masks")
    lower_is_better: ClassVar[bool | None] = True
    takes_logits: ClassVar[bool] = True

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        outputs = unrounded(outputs)
        weights = self.weights
        if self.pads_weights and len(weights) > 1:
            weights += (0.0,) * (outputs.shape[-1] - len(weights))
        logs = constant(weights, outputs.device, outputs.dtype) * functional.log_softmax(outputs, dim=-1)
        return (1 - self.smoothing) * _negated_at(logs, targets) - self.smoothing * logs.mean(-1)


def balanced_weights(targets: Tensor, classes: int) -> tuple[float, ...]:
    """Return inverse-frequency class weights with mean 1 over targets[s, ...]; 0 for an absent class.

    >>> balanced_weights(torch.tensor([0, 0, 0, 1]), 2)
    (0.6666666666666666, 2.0)
    """
    targets = targets[(targets >= 0) & (targets < classes)]  # masks have pixels without a class
    counts: Sequence[int] = torch.bincount(targets, minlength=classes).tolist()
    present = sum(count > 0 for count in counts)
    return tuple(len(targets) / (present * count) if count else 0.0 for count in counts)
