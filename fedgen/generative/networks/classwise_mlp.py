"""Fully connected networks whose generator has a first layer for each class: the default of FedSyn."""

from dataclasses import dataclass

from torch import Tensor, cat, nn

from fedgen.generative.base import Shape, one_hot
from fedgen.generative.networks.mlp import MlpGenerator, MlpNetworks, Spectral, Widths
from fedgen.registry import register


@register("gan_networks", "classwise_mlp")
@dataclass(frozen=True, kw_only=True)
class ClasswiseMlp(MlpNetworks):
    """Like `mlp`, but the latent vector also enters the generator through weights that belong to the sample's class.

    The variation within a class thus has parameters of its own, which clients without that class have no reason to
    change.

    >>> sum(p.numel() for p in ClasswiseMlp().generator(16, 10, (1, 8, 8)).parameters())
    49216
    """

    hidden: Widths = (128, 128)
    spectral: Spectral = False

    def generator(self, latent: int, classes: int, shape: Shape) -> nn.Module:
        return ClasswiseGenerator(latent, classes, shape, self.hidden)


class ClasswiseGenerator(MlpGenerator):
    """Its further inputs are one latent vector for each class, which is z for the sample's class and otherwise zero."""

    def __init__(self, latent: int, classes: int, shape: Shape, hidden: tuple[int, ...]) -> None:
        super().__init__((classes + 1) * latent, classes, shape, hidden)

    def forward(self, z: Tensor, y: Tensor) -> Tensor:
        by_class = one_hot(y, self.classes, z)[:, :, None] * z[:, None, :]
        return super().forward(cat([by_class.flatten(1), z], 1), y)
