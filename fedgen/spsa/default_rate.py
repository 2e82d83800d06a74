"""SPSA's default learning rate: the rule that derives it from a measurement, and the formula for runs without one.

Steps along K random directions are stable while the rate stays below about 2 K / trace(H), for the Hessian H of the
loss. The *radius* r is the size of a random perturbation that raises the initial loss L by half, so
L / r^2 is that trace, measured over the distance that training covers. With T planned rounds, the rule is

    rate = min(K r^2 / (4 L), r sqrt(K / T) / G)

G is the running root mean square of the derivatives. A step is nearly all noise, so the second term lets T steps add up
to one radius. It normalises like FZOO (arXiv 2506.09034).

LoRA and shifts in a Hugging Face model are *adapters*. Their rate decays, and the second term takes their fixed radius
(`trained_parts.py`) if that is smaller than r. LoRA without a head has a larger first term (`rate_exchange.py`).

The formula reads no data, and takes the trace to grow with the square root of the number of trained weights d. The
constants of both are empirical; docs/benchmarks/spsa.md compares them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from math import inf, sqrt
from typing import Any

from torch import nn

from fedgen.spsa.trained_parts import find_adapter_radius

LARGEST_RATE = 0.1
"""The formula's limit: the default of SGD, which SPSA approaches with many directions."""

RATE_PER_DIRECTION = 0.025
"""The formula's rate is this multiple of K / sqrt(d)."""

TRANSFORMER_RATE = 2.5e-5
"""The largest rate per direction for a Hugging Face model. Measured rates of a head or of adapters have no limit."""

AVERAGED_DERIVATIVES = 32
"""The approximate number of recent derivatives that make up G."""

REPORT_BYTES = 8
"""The size of a client's loss and radius, and of the two medians that a server sends back."""


@dataclass(frozen=True)
class MeasuredRate:
    """The result of the measurement. After one that found no radius, it has only the formula's `lr`.

    Attributes:
        lr: The largest learning rate, which is the first term of the rule.
        max_step: r / sqrt(T), the limit on the root mean square by which recent steps move a weight.
        radius, loss: r and L.
        directions: K.
        is_corrected: Tells the rate from a faulty one of version 0.6 (`rate_revision.py`). It is set only in the runs
            that were affected, so that all others keep their hashes.
    """

    lr: float
    max_step: float = 0.0
    radius: float = 0.0
    loss: float = 0.0
    directions: float = 0.0
    is_corrected: bool = field(default=False, repr=False)

    @classmethod
    def from_radius(
        cls, radius: float, loss: float, directions: int, rounds: int, limit: float = inf, fixed_radius: float = inf
    ) -> MeasuredRate:
        """Apply the rule with a limit on the rate and one on the steps' radius, and round all values to two digits.

        >>> MeasuredRate.from_radius(radius=0.5, loss=2.0, directions=8, rounds=100)
        MeasuredRate(lr=0.25, max_step=0.05, radius=0.5, loss=2.0, directions=8)
        """
        lr = min(directions * radius * radius / (4 * loss), limit)
        max_step = min(radius, fixed_radius) / sqrt(rounds)
        return cls(_round(lr), _round(max_step), _round(radius), _round(loss), directions)

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> MeasuredRate:
        """Read the values of `to_dict`."""
        lr, max_step, radius, loss, directions, *is_corrected = numbers
        return cls(lr, max_step, radius, loss, directions, any(is_corrected))

    def to_dict(self) -> dict[str, float]:
        """Return the fields as runs store them, with `is_corrected` only if it is set."""
        return {name: value for name, value in asdict(self).items() if value is not False}


@dataclass(frozen=True)
class RateRevision:
    """The rate that replaces a run's first one from a step on."""

    step: int
    rate: MeasuredRate


def choose_rate(parameters: Mapping[str, Any], module: nn.Module, clients: int) -> float:
    """Return the formula's rate for the method's parameters and the clients of a round, rounded to two digits.

    >>> choose_rate({"shared": False, "group": 1, "samples": 2}, nn.Linear(999, 10), clients=4)
    0.002
    """
    directions = count_directions(parameters, clients)
    weights = sum(weight.numel() for weight in module.parameters() if weight.requires_grad)
    rate = RATE_PER_DIRECTION * directions / sqrt(max(1, weights))
    return _round(min(rate, LARGEST_RATE, find_rate_limit(module, directions)))


def choose_schedule(parameters: Mapping[str, Any], module: nn.Module) -> str:
    """Return the schedule of a rate that the method chooses: a decay for the measured rate of adapters."""
    return "cosine" if parameters["measure_lr"] and find_fixed_radius(parameters, module) < inf else "constant"


def find_fixed_radius(parameters: Mapping[str, Any], module: nn.Module) -> float:
    """Return the radius of the adapters that are trained, and infinity for any other weights."""
    return inf if parameters["limit_adapters"] else find_adapter_radius(module) or inf


def count_directions(parameters: Mapping[str, Any], clients: int) -> int:
    """Return K, the number of different directions that so many clients measure in a round."""
    groups = 1 if parameters["shared"] else max(1, clients // parameters["group"])
    return int(groups * parameters["samples"])


def find_rate_limit(module: nn.Module, directions: int) -> float:
    """Return the largest rate for a module with layers of transformers, and infinity for any other."""
    is_transformer = any(type(layer).__module__.startswith("transformers.") for layer in module.modules())
    return TRANSFORMER_RATE * directions if is_transformer else inf


def _round(number: float) -> float:
    return float(f"{number:.2g}")
