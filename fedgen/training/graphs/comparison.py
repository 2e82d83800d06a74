"""Compares a replay with the ordinary pass: their results, and the state in which they leave the GPU."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from fedgen.machine.device import bytes_of
from fedgen.training.graphs import capture

TOLERANCE, COARSE_TOLERANCE = 1e-4, 1e-2
"""The relative difference that is put down to non-deterministic kernels: in float32, and in TF32 or 16 bits."""


def choose_tolerance(module: nn.Module) -> float:
    """Return the relative difference that two passes of a module may have; 0 means that their bits are equal."""
    if torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled():
        return 0.0
    is_half = torch.is_autocast_enabled("cuda") or any(weight.itemsize < 4 for weight in module.parameters())
    return COARSE_TOLERANCE if is_half or torch.backends.cuda.matmul.fp32_precision == "tf32" else TOLERANCE


class DeviceState:
    """Copies of the tensors that a step may change, and the state of the GPU's generator."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors = [tensor.detach() for tensor in tensors]
        self._copies = [tensor.clone() for tensor in self._tensors]
        self._generator_state = capture.gpu_generator().get_state()

    def restore(self) -> None:
        if self._tensors:
            torch._foreach_copy_(self._tensors, self._copies)
        capture.gpu_generator().set_state(self._generator_state)

    def is_matched(self, replayed: Sequence[object], expected: Sequence[object], tolerance: float) -> bool:
        """Return whether a replay has given the expected results, and has left the GPU in this state."""
        has_drawn_as_much = torch.equal(capture.gpu_generator().get_state(), self._generator_state)
        return has_drawn_as_much and _agree([*replayed, *self._tensors], [*expected, *self._copies], tolerance)


def _agree(found: Sequence[object], expected: Sequence[object], tolerance: float) -> bool:
    differences = []
    for one, other in zip(found, expected, strict=True):
        if not (isinstance(one, Tensor) and isinstance(other, Tensor)):
            if one != other:
                return False
        elif not tolerance or not other.is_floating_point():
            differences.append((bytes_of(one) != bytes_of(other)).any())
        else:
            one, other = (each.float().nan_to_num(1e10, 1e10, -1e10) for each in (one, other))
            differences.append((one - other).norm() > tolerance * other.norm())
    return not (differences and torch.stack(differences).any())
