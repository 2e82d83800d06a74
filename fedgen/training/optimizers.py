"""Client optimisers: one in-place step for a whole block of rows, and the torch optimiser it must agree with."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Protocol, Self

import torch
from pydantic import Field, PlainSerializer, WithJsonSchema, WrapValidator
from torch import Tensor, nn

from fedgen.basics.idle import NoEffect
from fedgen.parameters import Tensors
from fedgen.registry import register
from fedgen.settings.idle import without
from fedgen.training.torch_optimizers import TorchOptimizer

Rate = Annotated[float, Field(gt=0, description="learning rate")]
RateOrAuto = Annotated[
    float,
    Field(gt=0, description="learning rate; auto, the default for spsa: measured before the first step"),
    WrapValidator(lambda value, validate: value if value == "auto" else validate(value)),
    PlainSerializer(lambda value: value),
    WithJsonSchema({"anyOf": [{"type": "number", "exclusiveMinimum": 0}, {"const": "auto"}]}),
]
"""A run replaces "auto" before it builds the optimiser, which therefore always has a number."""

Decay = Annotated[float, Field(ge=0, description="L2 penalty, added to the gradient")]
Beta = Annotated[float, Field(ge=0, lt=1, description="decay rate of a moment estimate")]

SLOPE = "slope"
"""Name of the gradient in the state of `Standstill`."""


class Optimizer(Protocol):
    """The interface of the component kind "optimizer"."""

    @property
    def lr(self) -> float:
        """Learning rate."""

    def scaled(self, factor: float) -> Self:
        """Return a copy with the learning rate multiplied by `factor`."""

    def state(self, rows: Tensor) -> Tensors:
        """Create the state for rows[n, d]: {name: [n, d]}, or [n, 1] for one number per client."""

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        """Update rows[k, d] and state[k, ...] in place. The gradients may be overwritten."""

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        """Create the equivalent torch optimiser."""

    @property
    def reference_names(self) -> dict[str, str]:
        """State name here -> its name in the torch optimiser's state."""


@register("optimizer", "sgd")
@dataclass(frozen=True, kw_only=True)
class Sgd:
    """Gradient descent with heavy-ball or Nesterov momentum.

    u <- momentum * u + g + weight_decay * w;  w <- w - lr * u;  Nesterov: w <- w - lr * (g + momentum * u)

    As torch.optim.SGD has it: lr multiplies the buffer, the first buffer is the first gradient.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = (without("momentum", "nesterov"),)
    lr: RateOrAuto = 0.1
    momentum: Annotated[float, Field(ge=0, lt=1, description="momentum")] = 0.0
    nesterov: Annotated[bool, Field(description="use Nesterov momentum")] = False
    weight_decay: Decay = 0.0

    display_name = "SGD"

    def scaled(self, factor: float) -> Self:
        return replace(self, lr=self.lr * factor)

    def state(self, rows: Tensor) -> Tensors:
        return {"momentum": rows.new_zeros(rows.shape)} if self.momentum else {}

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        if self.weight_decay:
            gradients.add_(rows, alpha=self.weight_decay)
        if self.momentum:
            buffer = state["momentum"].mul_(self.momentum).add_(gradients)
            gradients = gradients.add_(buffer, alpha=self.momentum) if self.nesterov else buffer
        rows.sub_(gradients, alpha=self.lr)

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        nesterov = self.nesterov and self.momentum > 0
        return torch.optim.SGD(parameters, self.lr, self.momentum, weight_decay=self.weight_decay, nesterov=nesterov)

    @property
    def reference_names(self) -> dict[str, str]:
        return {"momentum": "momentum_buffer"} if self.momentum else {}


@register("optimizer", "adam")
@dataclass(frozen=True, kw_only=True)
class Adam:
    """Adam.

    m <- beta1 m + (1 - beta1) g;  v <- beta2 v + (1 - beta2) g^2, with g + weight_decay * w for g;
    w <- w - lr * (m / (1 - beta1^t)) / (sqrt(v / (1 - beta2^t)) + epsilon), at a client's step t = 1, 2, ...

    Source: D. Kingma, J. Ba, arXiv 1412.6980 (2015), algorithm 1; as torch.optim.Adam has it.
    """

    lr: Rate = 0.001
    beta1: Beta = 0.9
    beta2: Beta = 0.999
    epsilon: Annotated[float, Field(gt=0, description="added to the denominator")] = 1e-8
    weight_decay: Decay = 0.0

    display_name = "Adam"

    def scaled(self, factor: float) -> Self:
        return replace(self, lr=self.lr * factor)

    def state(self, rows: Tensor) -> Tensors:
        moments = {name: rows.new_zeros(rows.shape) for name in ("first", "second")}
        return {**moments, "steps": rows.new_zeros(len(rows), 1)}

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        if self.weight_decay:
            self._decay(rows, gradients)
        first = state["first"]
        second = state["second"]
        steps = state["steps"].add_(1)
        first.lerp_(gradients, 1 - self.beta1)
        second.mul_(self.beta2).addcmul_(gradients, gradients, value=1 - self.beta2)
        powers = steps.double()
        rate = (self.lr / (1 - self.beta1**powers)).float()
        root = (1 - self.beta2**powers).sqrt().float()
        torch.sqrt(second, out=gradients).div_(root).add_(self.epsilon)
        torch.div(first, gradients, out=gradients).mul_(rate)
        rows.sub_(gradients)

    def _decay(self, rows: Tensor, gradients: Tensor) -> None:
        gradients.add_(rows, alpha=self.weight_decay)

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        betas = (self.beta1, self.beta2)
        return torch.optim.Adam(parameters, self.lr, betas, self.epsilon, self.weight_decay)

    @property
    def reference_names(self) -> dict[str, str]:
        return {"first": "exp_avg", "second": "exp_avg_sq", "steps": "step"}


@register("optimizer", "adamw")
@dataclass(frozen=True, kw_only=True)
class AdamW(Adam):
    """Adam with decoupled weight decay, which recipes for transformers assume.

    w <- (1 - lr * weight_decay) w, then Adam's step without weight decay

    Source: I. Loshchilov, F. Hutter, arXiv 1711.05101 (2019), algorithm 2, as in torch.optim.AdamW.
    """

    weight_decay: Annotated[float, Field(ge=0, description="decoupled weight decay")] = 0.01

    display_name = "AdamW"

    def _decay(self, rows: Tensor, gradients: Tensor) -> None:
        rows.mul_(1 - self.lr * self.weight_decay)

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, self.lr, (self.beta1, self.beta2), self.epsilon, self.weight_decay)


@dataclass(frozen=True, kw_only=True)
class FusedAdam(Adam):
    """Adam with torch's fused kernel, which rounds differently in the last bits."""

    decoupled: bool = False

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        steps = state["steps"].add_(1)
        (torch._fused_adamw_ if self.decoupled else torch._fused_adam_)(
            rows.unbind(),
            gradients.unbind(),
            state["first"].unbind(),
            state["second"].unbind(),
            (),
            steps[:, 0].unbind(),
            lr=self.lr,
            beta1=self.beta1,
            beta2=self.beta2,
            weight_decay=self.weight_decay,
            eps=self.epsilon,
            amsgrad=False,
            maximize=False,
        )

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        kind = torch.optim.AdamW if self.decoupled else torch.optim.Adam
        return kind(parameters, self.lr, (self.beta1, self.beta2), self.epsilon, self.weight_decay)


def for_objective(optimizer: Optimizer, name: str) -> Optimizer:
    """Return the optimiser of one network of a GAN. Only one of torch depends on the shapes of its parameters."""
    if isinstance(optimizer, TorchOptimizer) and name in optimizer.of_objectives:
        return optimizer.of_objectives[name].scaled(optimizer.factor)
    return optimizer


def fuse_optimizer(optimizer: Optimizer) -> Optimizer:
    if type(optimizer) in (Adam, AdamW):
        return FusedAdam(**vars(optimizer), decoupled=type(optimizer) is AdamW)
    return optimizer


@dataclass(frozen=True, kw_only=True)
class Standstill:
    """A pseudo-optimiser that only stores the last gradient in its state, to get gradients out of an engine."""

    lr: Rate = 1.0

    def scaled(self, factor: float) -> Self:
        return self

    def state(self, rows: Tensor) -> Tensors:
        return {SLOPE: rows.new_zeros(rows.shape)}

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors) -> None:
        state[SLOPE].copy_(gradients)

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return _Standstill(parameters, {})

    @property
    def reference_names(self) -> dict[str, str]:
        return {SLOPE: SLOPE}


class _Standstill(torch.optim.Optimizer):
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter][SLOPE] = parameter.grad.clone()


def step_without(
    optimizer: Optimizer, rows: Tensor, gradients: Tensor, state: Tensors, unused: Collection[str]
) -> None:
    """Take a step. An optimiser of torch skips the parameters `unused`, whose gradient the others take as zero."""
    if isinstance(optimizer, TorchOptimizer | MaskedOptimizer):
        optimizer.step(rows, gradients, state, unused)
    else:
        optimizer.step(rows, gradients, state)


@dataclass(frozen=True, kw_only=True)
class MaskedOptimizer:
    """An optimiser that leaves `columns`[k] unchanged, in spite of momentum and weight decay."""

    inner: Optimizer
    columns: Tensor

    @property
    def lr(self) -> float:
        return self.inner.lr

    def scaled(self, factor: float) -> Self:
        return replace(self, inner=self.inner.scaled(factor))

    def state(self, rows: Tensor) -> Tensors:
        return self.inner.state(rows)

    def step(self, rows: Tensor, gradients: Tensor, state: Tensors, unused: Collection[str] = ()) -> None:
        before = rows[:, self.columns]
        step_without(self.inner, rows, gradients, state, unused)
        rows[:, self.columns] = before

    def reference(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = self.inner.reference(parameters)
        before: list[Tensor] = []

        def remember(*_: object) -> None:
            before.append(nn.utils.parameters_to_vector(parameters).detach().clone())

        def restore(*_: object) -> None:
            after = nn.utils.parameters_to_vector(parameters).detach().clone()
            after[self.columns] = before.pop()[self.columns]
            nn.utils.vector_to_parameters(after, parameters)

        optimizer.register_step_pre_hook(remember)
        optimizer.register_step_post_hook(restore)
        return optimizer

    @property
    def reference_names(self) -> dict[str, str]:
        return self.inner.reference_names


@dataclass(frozen=True)
class Adjustment:
    """g <- g + control + proximal * (w - w_start), clipped to L2 norm clip_norm.

    `proximal` is FedProx's mu, and `control`[n, d] is SCAFFOLD's c - c_i.
    Source: T. Li et al., FedProx, arXiv 1812.06127 (2020), equation 2; the proximal term is part of what is clipped.
    """

    proximal: float = 0.0
    clip_norm: float | None = None
    control: Tensor | None = None

    def apply(self, gradients: Tensor, rows: Tensor, start: Tensor, control: Tensor | None) -> None:
        """Adjust gradients[k, d] of rows[k, d] in place, with the matching rows control[k, d]."""
        if control is not None:
            gradients.add_(control)
        if self.proximal:
            gradients.add_(rows, alpha=self.proximal).sub_(start, alpha=self.proximal)
        if self.clip_norm is not None:
            lengths = torch.linalg.vector_norm(gradients, dim=1, keepdim=True)
            gradients.mul_((self.clip_norm / lengths.clamp_min(1e-30)).clamp_max(1.0))
