"""The planar engine, which keeps images channels-first for networks with GroupNorm."""

from dataclasses import dataclass

from torch import Tensor

from fedgen.models.model import Model
from fedgen.registry import register
from fedgen.training.engines.sequential import Sequential


@register("engine", "planar")
@dataclass(frozen=True, kw_only=True)
class Planar(Sequential):
    """Like `sequential`, but with channels-first images: faster for residual networks with GroupNorm."""

    engine_traits = ("one_by_one", "saves_memory")

    def arrange(self, model: Model, x: Tensor) -> Tensor:
        return x
