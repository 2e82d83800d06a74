"""The expected calibration error."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedgen.contracts.targets import TargetKind
from fedgen.evaluation.measure import Measure
from fedgen.registry import register

BINS = 15


@register("metric", "calibration_error")
@dataclass(frozen=True, kw_only=True)
class CalibrationError(Measure):
    """Expected calibration error: mean distance of the confidence in predictions from their accuracy.

    ECE = sum over bins of (samples in it / all) |accuracy - mean confidence|, with 15 bins of equal width for the
    confidence, the largest of softmax(outputs[b, c]).  Few samples leave bins with one or two, whose accuracy is far
    from any confidence: compare only sets of similar size, of hundreds of samples.

    Source: C. Guo et al., On calibration of modern neural networks, arXiv 1706.04599 (2017), equation 3.
    """

    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes",)
    lower_is_better: ClassVar[bool] = True
    takes_logits: ClassVar[bool] = True

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return [b, 2]: the confidence, and 1 if the prediction is right."""
        confidence, predicted = outputs.double().softmax(-1).max(-1)
        return torch.stack([confidence, (predicted == targets).double()], dim=-1)

    def finish(self, values: Tensor) -> Tensor:
        confidence, right = values.unbind(-1)
        if not confidence.isfinite().all():
            return confidence.sum()
        bins = (confidence * BINS).ceil().long() - 1  # (0, 1/15], (1/15, 2/15], ...
        differences = torch.zeros(BINS, dtype=torch.float64).index_add(0, bins, right - confidence)
        return differences.abs().sum() / len(right)
