"""Metrics that are means over samples, or functions of them: outputs[b, ...], targets[b, ...] -> [b]."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from fedgen.contracts.targets import IGNORED, TargetKind
from fedgen.evaluation.losses import token_cross_entropy, tokens_of
from fedgen.evaluation.measure import Measure, mean, measure
from fedgen.registry import register


@register("metric", "accuracy")
@measure("classes", "masks", "tokens", lower_is_better=False, takes_logits=True)
def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """1 where the largest of outputs[b, c] is the target, else 0; of masks and tokens, the fraction of them."""
    return (outputs.argmax(-1) == targets).double()


@register("metric", "token_accuracy")
@measure("tokens", lower_is_better=False, weigh=tokens_of, takes_logits=True)
def token_accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Fraction of the scored tokens of a set for which the largest of outputs[b, t, c] is the target."""
    right = (outputs.argmax(-1) == targets) & (targets != IGNORED)
    return right.sum(-1).double() / tokens_of(targets).clamp_min(1)


@register("metric", "exact_match")
@measure("tokens", lower_is_better=False, takes_logits=True)
def exact_match(outputs: Tensor, targets: Tensor) -> Tensor:
    """1 where greedy decoding gives the reference answer, else 0.

    For the data set chat, the model generates its answer and the texts are compared. For other data, every scored token
    must be the largest of outputs[b, t, c].
    """
    return ((outputs.argmax(-1) == targets) | (targets == IGNORED)).all(-1).double()


@register("metric", "perplexity")
@dataclass(frozen=True, kw_only=True)
class Perplexity(Measure):
    """exp(mean over all tokens of a set of token_cross_entropy): how many tokens are as likely as the next one."""

    target_types: ClassVar[tuple[TargetKind, ...]] = ("tokens",)
    lower_is_better: ClassVar[bool] = True
    takes_logits: ClassVar[bool] = True

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2]: the summed loss of the scored tokens, and their number."""
        tokens = tokens_of(targets)
        return torch.stack([token_cross_entropy(outputs, targets) * tokens, tokens], dim=-1)

    def finish(self, values: Tensor) -> Tensor:
        losses, tokens = values.unbind(-1)
        return (mean(losses) / mean(tokens)).exp()


@register("metric", "label_accuracy")
@measure("labels", lower_is_better=False, takes_logits=True)
def label_accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Fraction of a sample's labels that outputs[b, c] > 0 gets right: one minus the Hamming loss."""
    return ((outputs > 0) == (targets > 0.5)).double().mean(-1)


@register("metric", "exact_match_accuracy")
@measure("labels", lower_is_better=False, takes_logits=True)
def exact_match_accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    """1 where outputs[b, c] > 0 gets every label of the sample right, else 0: subset accuracy."""
    return ((outputs > 0) == (targets > 0.5)).all(-1).double()


@register("metric", "label_f1")
@measure("labels", lower_is_better=False, takes_logits=True)
def label_f1(outputs: Tensor, targets: Tensor) -> Tensor:
    """2 |Y & Z| / (|Y| + |Z|), Y the sample's labels, Z those with outputs[b, c] > 0; 1 where both are empty.

    Source: S. Godbole, S. Sarawagi, Discriminative methods for multi-labeled classification, 2004; the mean over
    samples.
    """
    predicted, true = outputs > 0, targets > 0.5
    both = (predicted & true).sum(-1).double()
    either = (predicted.sum(-1) + true.sum(-1)).double()
    return (2 * both / either.clamp_min(1)).where(either > 0, 1.0)


@register("metric", "brier_score")
@measure("classes", lower_is_better=True, takes_logits=True)
def brier_score(outputs: Tensor, targets: Tensor) -> Tensor:
    """Sum over the classes of (p - 1 for the target, else p)^2, p = softmax(outputs[b, c]); half of it for two classes.

    Source: G. W. Brier, Verification of forecasts expressed in terms of probability, 1950; halved for two
    classes as in scikit-learn.
    """
    wrong = outputs.double().softmax(-1) - functional.one_hot(targets, outputs.shape[-1])
    return wrong.square().sum(-1) / (2 if outputs.shape[-1] == 2 else 1)


@register("metric", "r_squared")
@dataclass(frozen=True, kw_only=True)
class RSquared(Measure):
    """1 - sum (target - output)^2 / sum (target - mean)^2: the fraction of the targets' variance that is explained.

    Sums over the samples of a set, whose own mean it is; of several outputs the mean.  1 at best, 0 for the mean of the
    targets, less for worse.  Constant targets give 1 if they are met exactly, else 0, and NaN for a single
    sample, as in scikit-learn.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("numbers",)
    lower_is_better: ClassVar[bool] = False

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2, outputs]: the targets and the outputs."""
        b = len(outputs)
        return torch.stack([targets.reshape(b, -1), outputs.reshape(b, -1)], dim=1)

    def finish(self, values: Tensor) -> Tensor:
        if len(values) < 2:
            return values.new_tensor(torch.nan)
        targets, outputs = values.unbind(1)
        left = (targets - outputs).square().sum(0)
        whole = (targets - targets.mean(0)).square().sum(0)
        constant = torch.where(left == 0, 1.0, 0.0).to(left)
        return torch.where(whole > 0, 1 - left / whole, constant).mean()
