"""FedBN: normalisation layers stay at each client, against feature shift."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import ClassVar

from fedgen.methods.personal import LocalPart
from fedgen.models.tensor_kinds import norm_parameter_names
from fedgen.registry import register


@register("method", "fedbn")
@dataclass(frozen=True, kw_only=True)
class FedBn(LocalPart):
    """Local SGD in which every client keeps the norm layers of the model, with their running statistics, to itself.

    Source: X. Li et al., FedBN: Federated learning on non-IID features via local batch normalization, arXiv 2102.07623
    (2021), algorithm 1.  There only BatchNorm stays; here LayerNorm, GroupNorm and RMSNorm too.
    """

    with_statistics: ClassVar[bool] = True

    display_name = "FedBN"

    def own_names(self) -> Collection[str]:
        return norm_parameter_names(self.learner.model.skeleton) & self.learner.model.parameters.shapes.keys()
