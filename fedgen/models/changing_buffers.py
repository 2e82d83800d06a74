"""Buffers and frozen parameters that training changes: which of them are aggregated, and how an update holds them."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn

from fedgen.errors import SettingError, suggest
from fedgen.models.functional import spectral_vectors
from fedgen.models.tensor_kinds import list_statistics, list_trained_parameters
from fedgen.parameters import Tensors

BATCH_COUNTER = "num_batches_tracked"
"""The buffer in which torch's normalisation layers count their batches."""

LARGEST = 1e6
"""The size beyond which an initial value is a placeholder, such as the infinite minimum of a quantisation observer."""

PLACEHOLDER = -1.7320508e-4
"""Stands for such a value in a row, as an update is a difference, which an infinite or huge value would spoil.

It is small enough to cost no precision, and large enough for the fixed-point numbers of secure aggregation.
"""


@dataclass(frozen=True)
class StatePolicy:
    """Where the tensors of a module belong that change without a gradient.

    Attributes:
        aggregated: Patterns of the names of tensors that are aggregated like running statistics.
        local: Patterns of the names of tensors that stay with the client. They take precedence.
        is_checked: Whether a change of any other tensor is an error.
        why_local: The reason why the changing tensors that a trial finds are not aggregated, or "".
        why_sent: The reason why `local` does not apply to trained parameters, with a remedy, or "".
    """

    aggregated: tuple[str, ...] = ()
    local: tuple[str, ...] = ()
    is_checked: bool = False
    why_local: str = ""
    why_sent: str = ""

    def check_patterns(self, module: nn.Module) -> None:
        """Raise SettingError for a pattern that matches no tensor to which it can apply."""
        untrained = [*untrained_of(module)]
        everything = [*untrained, *list_trained_parameters(module)]
        for pattern in self.aggregated:
            if not matching_names(untrained, [pattern]):
                advice = suggest(pattern, untrained) if untrained else "the model has none"
                raise SettingError(
                    f"model.aggregated_tensors: no buffer or frozen parameter is called {pattern!r}; {advice}"
                )
        for pattern in self.local:
            if not matching_names(everything, [pattern]):
                advice = suggest(pattern, everything)
                raise SettingError(f"model.local_tensors: no parameter or buffer is called {pattern!r}; {advice}")
            if self.why_sent and not matching_names(untrained, [pattern]):
                raise SettingError(f"model.local_tensors: {pattern!r} names trained parameters, and {self.why_sent}")

    def local_parameters(self, module: nn.Module) -> list[str]:
        """Return the names of the trained parameters that `local` matches."""
        return matching_names(list_trained_parameters(module), self.local) if self.local else []

    def local_names(self, module: nn.Module) -> list[str]:
        return matching_names(untrained_of(module), self.local) if self.local else []

    def aggregated_names(self, module: nn.Module) -> list[str]:
        """Return the names of the tensors that are aggregated besides the module's own statistics."""
        if not self.aggregated:
            return []
        others = {*self.local_names(module), *list_statistics(module), *spectral_vectors(module)}
        return [name for name in matching_names(untrained_of(module), self.aggregated) if name not in others]

    def with_found(self, module: nn.Module, changing: Collection[str]) -> StatePolicy:
        """Aggregate those of the `changing` tensors that are saved with the module and can be averaged.

        Integers and flags are aggregated beside a floating-point tensor of their layer, which they describe, as a zero
        point does its scale. They change rarely, so a small one need not be among the `changing`.
        """
        if self.why_local or not self.is_checked:
            return self
        local = {*unsaved_buffers(module), *spectral_vectors(module), *self.local_names(module)}
        saved = {name: tensor for name, tensor in untrained_of(module).items() if name not in local}
        named = self.aggregated_names(module)
        floats = [name for name in saved if (name in changing or name in named) and saved[name].is_floating_point()]
        sizes = Counter[str]()
        for name in floats:
            sizes[name.rpartition(".")[0]] += saved[name].numel()

        def belongs(name: str, tensor: Tensor) -> bool:
            size = sizes[name.rpartition(".")[0]]
            is_integer = not (tensor.is_floating_point() or tensor.is_complex())
            return is_integer and size > 0 and (name in changing or tensor.numel() <= size)

        found = [name for name in saved if name not in named and (name in floats or belongs(name, saved[name]))]
        return replace(self, aggregated=(*self.aggregated, *found))


def matching_names(names: Collection[str], patterns: Collection[str]) -> list[str]:
    wildcards = [pattern for pattern in patterns if pattern not in names]
    return [name for name in names if name in patterns or any(fnmatchcase(name, each) for each in wildcards)]


def untrained_of(module: nn.Module) -> Tensors:
    """Return the frozen parameters and the buffers of a module."""
    frozen = {name: each.detach() for name, each in module.named_parameters() if not each.requires_grad}
    return frozen | dict(module.named_buffers())


def unsaved_buffers(module: nn.Module) -> set[str]:
    """Return the names of the buffers that `state_dict()` leaves out."""
    parts = module.named_modules()
    return {f"{path}.{name}".lstrip(".") for path, part in parts for name in part._non_persistent_buffers_set}


class RowForm:
    """Converts one aggregated tensor, of any dtype, to and from its float32 values in a row.

    >>> form = RowForm(torch.tensor([torch.inf, torch.inf]))
    >>> stored = form.stored(torch.tensor([torch.inf, 0.0]))
    >>> stored.isfinite().tolist(), form.loaded(stored).tolist()
    ([True, True], [inf, 0.0])
    """

    def __init__(self, initial: Tensor) -> None:
        self._initial = initial.detach().clone()
        is_placeholder = ~(self._initial.float().abs() <= LARGEST)
        self._is_placeholder = is_placeholder if is_placeholder.any() else None

    def stored(self, tensor: Tensor) -> Tensor:
        values = tensor.detach().reshape(self._initial.shape).float()
        if self._is_placeholder is None:
            return values
        is_initial = values.isclose(self._initial.to(values), rtol=0, atol=0, equal_nan=True)
        return values.masked_fill(is_initial & self._is_placeholder.to(values.device), PLACEHOLDER)

    def loaded(self, values: Tensor) -> Tensor:
        """Return the tensor in new memory, which the module may change."""
        tensor = (values if self._initial.is_floating_point() else values.round()).to(self._initial.dtype, copy=True)
        if self._is_placeholder is None:
            return tensor
        is_initial = ((values / PLACEHOLDER - 1).abs() < 1e-5) & self._is_placeholder.to(values.device)
        return torch.where(is_initial, self._initial.to(values.device), tensor)
