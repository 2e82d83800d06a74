"""PowerSGD: low-rank approximation of the weight matrices of an update."""

from dataclasses import dataclass, replace
from math import prod
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from fedgen.basics.classification import Classification
from fedgen.network.compression.base import Coding, Compressor, Feedback, as_floats, floats, split
from fedgen.parameters import Tensors, canonical
from fedgen.registry import register


@register("compression", "power_sgd")
@dataclass(frozen=True, kw_only=True)
class PowerSgd(Compressor):
    """PowerSGD: sends each weight matrix as two thin factors, from one step of power iteration with a warm start.

    P = orthogonalise(M Q);  Q <- M^T P;  M is decoded as P Q^T, for M[m, n], P[m, rank] and Q[n, rank]

    Tensors are reshaped to [first dimension, rest]. Vectors, and matrices that the factors would not shrink, are sent
    as they are. The paper averages P and Q over the workers in two all-reduce steps. Here each client keeps its own Q
    and sends one message, so that any rule can compare the updates.

    Source: T. Vogels, S. P. Karimireddy, M. Jaggi, PowerSGD, arXiv 1905.13727 (2019), algorithms 1 and 2.
    """

    rank: Annotated[int, Field(ge=1, description="rank of the approximation of each weight matrix")] = 2
    error_feedback: Feedback = True
    on_device: ClassVar[bool] = True

    display_name = "PowerSGD"
    classification = Classification("simulation", free=("rank", "error_feedback"))

    def encode(self, update: Tensor, coding: Coding) -> bytes:
        parts = []
        for name, tensor in coding.layout.view(update).items():
            if not self._is_factored(tensor.shape):
                parts.append(tensor)
                continue
            matrix = canonical(tensor.flatten(1))
            right = coding.memory.get(name)
            if right is None or not right.any():
                own = replace(coding, purpose=f"{coding.purpose}.{name}")
                right = own.normal(matrix.shape[1] * self.rank).view(-1, self.rank).to(coding.device)
            left = torch.linalg.qr(matrix @ canonical(right)).Q
            parts += [left, matrix.T @ left]
        return b"".join(map(floats, parts))

    def decode(self, message: bytes, coding: Coding) -> Tensor:
        factors = self._factors(message, coding).values()
        return torch.cat([(parts[0] @ parts[1].T if len(parts) == 2 else parts[0]).flatten() for parts in factors])

    def remember(self, message: bytes, coding: Coding) -> Tensors:
        return {name: parts[1] for name, parts in self._factors(message, coding).items() if len(parts) == 2}

    def _is_factored(self, shape: tuple[int, ...]) -> bool:
        return len(shape) > 1 and self.rank * (shape[0] + prod(shape[1:])) < prod(shape)

    def _factors(self, message: bytes, coding: Coding) -> dict[str, list[Tensor]]:
        """Return [P, Q] for each factored tensor, and [the tensor] for the others."""
        shapes = {
            name: [(shape[0], self.rank), (prod(shape[1:]), self.rank)] if self._is_factored(shape) else [shape]
            for name, shape in coding.layout.shapes.items()
        }
        data = iter(split(message, [4 * prod(shape) for parts in shapes.values() for shape in parts]))
        return {
            name: [canonical(torch.from_numpy(as_floats(next(data))).view(shape).to(coding.device)) for shape in parts]
            for name, parts in shapes.items()
        }
