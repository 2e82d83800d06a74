"""Distributions from which each client draws a property of its device, such as its speed."""

from dataclasses import dataclass
from typing import Annotated, Protocol

import torch
from pydantic import Field
from torch import Tensor

from fedgen.errors import SettingError
from fedgen.registry import register

Mean = Annotated[float, Field(gt=0, allow_inf_nan=False, description="mean of the values")]


class Distribution(Protocol):
    """The interface of distributions."""

    def quantile(self, levels: Tensor) -> Tensor:
        """Return the values below which the fractions levels float64[N] of the distribution lie."""


@register("distribution", "none")
@dataclass(frozen=True, kw_only=True)
class NotGiven:
    """No values: the property is not simulated, or comes from a trace."""

    def quantile(self, levels: Tensor) -> Tensor:
        return torch.full_like(levels, torch.nan)


@register("distribution", "constant")
@dataclass(frozen=True, kw_only=True)
class ConstantDistribution:
    """One value for every client; a plain number stands for it."""

    value: Annotated[float, Field(ge=0, allow_inf_nan=False, description="value of every client")] = 1.0

    def quantile(self, levels: Tensor) -> Tensor:
        return torch.full_like(levels, self.value)


@register("distribution", "uniform")
@dataclass(frozen=True, kw_only=True)
class UniformDistribution:
    """Uniform between two values."""

    low: Annotated[float, Field(ge=0, allow_inf_nan=False, description="smallest value")] = 0.0
    high: Annotated[float, Field(gt=0, allow_inf_nan=False, description="largest value")] = 1.0

    def __post_init__(self) -> None:
        if self.low > self.high:
            raise SettingError(f"distribution 'uniform': low = {self.low:g} is above high = {self.high:g}; raise high")

    def quantile(self, levels: Tensor) -> Tensor:
        return self.low + (self.high - self.low) * levels


@register("distribution", "half_normal")
@dataclass(frozen=True, kw_only=True)
class HalfNormal:
    """The magnitude of a normal variable, as for the training times in the FedBuff paper."""

    mean: Mean = 1.0

    def quantile(self, levels: Tensor) -> Tensor:
        return torch.erfinv(levels).mul(self.mean * torch.pi**0.5)


@register("distribution", "exponential")
@dataclass(frozen=True, kw_only=True)
class ExponentialDistribution:
    """Exponential with a given mean."""

    mean: Mean = 1.0

    def quantile(self, levels: Tensor) -> Tensor:
        return -self.mean * torch.log1p(-levels)


@register("distribution", "log_normal")
@dataclass(frozen=True, kw_only=True)
class LogNormal:
    """Log-normal, with a long tail: median * exp(sigma z) for a standard normal z."""

    median: Annotated[float, Field(gt=0, allow_inf_nan=False, description="median of the values")] = 1.0
    sigma: Annotated[float, Field(ge=0, le=10, description="standard deviation of their logarithms")] = 1.0

    def quantile(self, levels: Tensor) -> Tensor:
        return self.median * torch.exp(self.sigma * torch.special.ndtri(levels))


@register("distribution", "pareto")
@dataclass(frozen=True, kw_only=True)
class Pareto:
    """Pareto, with a power-law tail: P(value > x) = (minimum / x)^shape."""

    minimum: Annotated[float, Field(gt=0, allow_inf_nan=False, description="smallest value")] = 1.0
    shape: Annotated[float, Field(ge=0.1, description="tail index; smaller gives a longer tail")] = 2.0

    def quantile(self, levels: Tensor) -> Tensor:
        return self.minimum * torch.pow(1 - levels, -1 / self.shape)
