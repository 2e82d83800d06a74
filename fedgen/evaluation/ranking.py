"""The area under the ROC curve."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from fedgen.basics.auc import pairwise_wins
from fedgen.contracts.targets import TargetKind
from fedgen.evaluation.measure import Measure
from fedgen.machine.device import on_host
from fedgen.registry import register


@register("metric", "auc")
@dataclass(frozen=True, kw_only=True)
class Auc(Measure):
    """Area under the ROC curve: how often a sample of a class is scored above one of another; one-vs-rest, macro.

    Mean over the classes, or labels, of P(score of one that has it > score of one that has not), ties counting half.
    Scores are softmax(outputs[b, c]), of labels the outputs.  Classes that no sample has, or every sample, do not
    count; NaN where none is left.

    Source: J. A. Hanley, B. J. McNeil, The meaning and use of the area under a ROC curve, 1982; each class against the
    rest, as in scikit-learn.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "labels")
    lower_is_better: ClassVar[bool] = False
    takes_logits: ClassVar[bool] = True

    display_name = "AUC"

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2, c]: the scores and the one-hot or multi-hot targets."""
        outputs = outputs.double()
        if targets.dim() == outputs.dim():
            return torch.stack([outputs, targets.double()], dim=-2)
        return torch.stack([outputs.softmax(-1), functional.one_hot(targets, outputs.shape[-1]).double()], dim=-2)

    def finish(self, values: Tensor) -> float:
        scores, truths = values.unbind(1)
        samples = truths.sum(0)
        known = ((samples > 0) & (samples < len(values))).nonzero().flatten()
        areas = [_area(scores[truths[:, one] > 0, one], scores[truths[:, one] == 0, one]) for one in known.tolist()]
        return sum(areas) / len(areas) if areas else torch.nan


def _area(scores: Tensor, others: Tensor) -> float:
    """Return P(one of scores[p] > one of others[q]) + P(equal) / 2."""
    if not (scores.isfinite().all() and others.isfinite().all()):
        return torch.nan
    wins = pairwise_wins(on_host(scores).detach().numpy(), on_host(others).detach().numpy())
    return float(wins.sum()) / (len(scores) * len(others))
