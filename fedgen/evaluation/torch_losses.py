"""The losses of `torch.nn` and `torch.nn.functional` as losses per sample, whose batch mean is torch's."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedgen.basics.annotations import signature_of
from fedgen.contracts.targets import Targets
from fedgen.errors import SettingError
from fedgen.evaluation.losses import WeighedCrossEntropy

FUNCTIONS: Mapping[type, Callable[..., Tensor]] = {
    nn.BCELoss: functional.binary_cross_entropy,
    nn.BCEWithLogitsLoss: functional.binary_cross_entropy_with_logits,
    nn.CrossEntropyLoss: functional.cross_entropy,
    nn.HingeEmbeddingLoss: functional.hinge_embedding_loss,
    nn.HuberLoss: functional.huber_loss,
    nn.KLDivLoss: functional.kl_div,
    nn.L1Loss: functional.l1_loss,
    nn.MSELoss: functional.mse_loss,
    nn.MultiLabelSoftMarginLoss: functional.multilabel_soft_margin_loss,
    nn.MultiMarginLoss: functional.multi_margin_loss,
    nn.NLLLoss: functional.nll_loss,
    nn.PoissonNLLLoss: functional.poisson_nll_loss,
    nn.SmoothL1Loss: functional.smooth_l1_loss,
    nn.SoftMarginLoss: functional.soft_margin_loss,
}
"""The losses of outputs and targets, and the function behind each."""

CROSS_ENTROPY_LOSSES = (functional.cross_entropy, functional.nll_loss)
"""These divide by the total weight of the targets, rather than by their number."""

REGRESSION_LOSSES = (functional.mse_loss, functional.l1_loss, functional.huber_loss, functional.smooth_l1_loss)

EXPECTED_SCALES: Mapping[Callable[..., Tensor], tuple[str, ...]] = {
    functional.cross_entropy: ("logits", "log_probabilities"),
    functional.nll_loss: ("log_probabilities",),
    functional.binary_cross_entropy_with_logits: ("logits",),
    functional.multilabel_soft_margin_loss: ("logits",),
}
"""The scales of outputs that these losses take. They accept any other without an error."""

LEAST_WEIGHT = 1e-12
"""The weight of a sample that does not count, so that a batch of such samples has the loss 0."""


@dataclass(frozen=True, eq=False)
class TorchLoss:
    """A function of `FUNCTIONS` with its `options`. With `weighted`, means over samples are weighted by `weigh`."""

    function: Callable[..., Tensor]
    options: Mapping[str, Any] = field(default_factory=dict)
    reduction: str = "mean"
    classes_last: bool = False
    weighted: bool = False
    lower_is_better = True

    def __post_init__(self) -> None:
        vars(self).update(dict.fromkeys(("weigh", "weigh_batch"), self._weights if self.weighted else None))

    def for_targets(self, targets: Targets) -> Callable[[Tensor, Tensor], Tensor]:
        """Return the loss for a data set; a built-in one, which the fastest engines know, if it is the same."""
        if self.function not in CROSS_ENTROPY_LOSSES:
            return self
        ignores = targets.kind != "classes" or 0 <= self.ignore_index < targets.outputs
        ignores |= targets.given is not None and targets.given.ignore_index == self.ignore_index
        weighted = self.reduction == "mean" and (ignores or self.options.get("weight") is not None)
        is_plain = self.reduction == "mean" and not weighted and not self.options.get("label_smoothing")
        if self.function is functional.cross_entropy and is_plain:
            return WeighedCrossEntropy((1.0,))  # for any number of outputs
        return replace(self, classes_last=targets.kind == "tokens", weighted=weighted)

    @property
    def ignore_index(self) -> int:
        return int(self.options.get("ignore_index", -100))

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if self.function in CROSS_ENTROPY_LOSSES:
            outputs = outputs.movedim(-1, 1) if self.classes_last else outputs
        elif self.function is not functional.multi_margin_loss:
            targets = targets.reshape(outputs.shape).float()
        options = {
            key: value.to(outputs.device) if torch.is_tensor(value) else value for key, value in self.options.items()
        }
        each = self.function(outputs, targets, **options, reduction="none").reshape(len(outputs), -1)
        if self.weighted and not targets.is_floating_point():
            return each.sum(1) / self._weights(targets)
        return each.sum(1) if self.reduction == "batchmean" else each.mean(1)

    def _weights(self, targets: Tensor) -> Tensor:
        """Return the total weight [b] of each sample's targets[b, ...]."""
        if targets.is_floating_point():  # probabilities, of which torch takes the plain mean
            return targets.new_ones(len(targets))
        counted, weight = targets != self.ignore_index, self.options.get("weight")
        each = counted.float() if weight is None else weight.to(targets.device)[targets * counted] * counted
        return each.reshape(len(targets), -1).sum(1).clamp_min(LEAST_WEIGHT)


def loss_of(member: Any) -> Any:
    """Adapt a loss of torch: its class, an instance, its function or a partial of that. Return others unchanged."""
    loss: Any = member() if inspect.isclass(member) and member in FUNCTIONS else member
    if type(loss) in FUNCTIONS:
        function = FUNCTIONS[type(loss)]
        options = {name: getattr(loss, name) for name in signature_of(function).parameters if hasattr(loss, name)}
    else:
        function, options = (loss.func, dict(loss.keywords)) if isinstance(loss, partial) else (loss, {})
    if not any(function is known for known in FUNCTIONS.values()):
        return member
    return _torch_loss(function, options)


def with_options(loss: TorchLoss, options: Mapping[str, Any]) -> TorchLoss:
    """Change arguments of a loss of torch, of which lists become tensors. Raises TypeError for unknown ones."""
    signature_of(loss.function).bind(None, None, **options)
    given = {key: torch.tensor(value).float() if isinstance(value, list) else value for key, value in options.items()}
    return _torch_loss(loss.function, {**loss.options, "reduction": loss.reduction, **given})


def _torch_loss(function: Callable[..., Tensor], options: dict[str, Any]) -> TorchLoss:
    reduction = options.pop("reduction", "mean")
    if reduction == "sum":
        raise SettingError(
            f'{function.__name__} has reduction="sum", and fedgen minimises the mean of a batch; write '
            'reduction="mean", or compute the sum in training.compute_loss'
        )
    return TorchLoss(function, options, reduction)
