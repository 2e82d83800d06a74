"""Builds a custom module once, and makes further ones as copies that share frozen weights."""

from collections.abc import Callable, Collection
from functools import cached_property, partial

import torch
from torch import Tensor, nn

from fedgen.custom.module_copy import record_dropped_hooks
from fedgen.custom.weight_copies import converted_weights, has_layer_from_package, is_from_package, to_device_once
from fedgen.machine.device import HOST, free_unused_models
from fedgen.machine.random_generator import generator_state, isolated_rng, seed_rng
from fedgen.models.changing_buffers import matching_names
from fedgen.models.frozen_guard import FrozenChecksums
from fedgen.models.weightless_copies import copy_module


class SharedWeights:
    """The module that `make` returns for a seed. It never runs, and its frozen weights are on each device once.

    If it `is_borrowed`, its weights have the memory of the experiment's object, and must not reach the user's code.
    """

    def __init__(self, make: Callable[[], nn.Module], seed: int, is_borrowed: bool = False) -> None:
        self.is_borrowed = is_borrowed
        self._make = make
        self._seed = seed
        self._placed: dict[tuple[torch.device, torch.dtype], tuple[nn.Module, FrozenChecksums]] = {}
        self._is_random = True
        self._overwritten: set[str] = set()

    @cached_property
    def original(self) -> nn.Module:
        """The module, with its frozen weights where `make` has put them, and the trained ones on the host."""
        with isolated_rng():
            seed_rng(self._seed)
            before = generator_state(HOST)
            module = self._make()
            self._is_random = generator_state(HOST) != before
        trained = [weight for weight in module.parameters() if weight.requires_grad]
        copy = copy_module(module, converted_weights(module, trained, Tensor.cpu))
        return record_dropped_hooks(module, copy)

    def is_start_for(self, seed: int) -> bool:
        """Return whether a replica with this seed starts from `original`.

        All do with adapters of peft, because averaging different random matrices A would cancel them.
        """
        if self._overwritten:
            return False
        return has_layer_from_package("peft", self.original) or not self._is_random or seed == self._seed

    def copy(self, device: torch.device, frozen_dtype: torch.dtype, changing: Collection[str]) -> nn.Module:
        """Return a module whose frozen weights are on the device, and shared unless they match a `changing` pattern.

        If an earlier copy has overwritten a shared weight, the module is made again, and that weight is not shared.
        """
        if overwritten := {name for _, checksums in self._placed.values() for name in checksums.changed()}:
            self._overwritten |= overwritten
            self._placed.clear()
            del vars(self)["original"]
        if (device, frozen_dtype) not in self._placed:
            frozen = (weight for weight in self.original.parameters() if not weight.requires_grad)
            if device == HOST or any(_is_rounded(weight, frozen_dtype) for weight in frozen):
                self._leave_gpu()
            placed = self._place(device, frozen_dtype)
            self._placed[device, frozen_dtype] = placed, FrozenChecksums(placed)
        placed, _ = self._placed[device, frozen_dtype]
        weights = dict(placed.named_parameters())
        written = [weights[name] for name in matching_names(weights, {*changing, *self._overwritten})]
        return copy_module(placed, converted_weights(placed, written, Tensor.clone))

    def _leave_gpu(self) -> None:
        """Move the frozen weights of `original` to the host, as they would stay on a GPU beside those in use."""
        if any(not weight.is_cpu for weight in self.original.parameters()):
            vars(self)["original"] = self._place(HOST, torch.float32)
            free_unused_models()

    def _place(self, device: torch.device, frozen_dtype: torch.dtype) -> nn.Module:
        def convert(weight: Tensor) -> Tensor:
            return to_device_once(weight.to(frozen_dtype) if _is_rounded(weight, frozen_dtype) else weight, device)

        frozen = [weight for weight in self.original.parameters() if not weight.requires_grad]
        quantised = [weight for weight in frozen if is_from_package("bitsandbytes", weight)]
        plain = [weight for weight in frozen if not is_from_package("bitsandbytes", weight)]
        weights = converted_weights(self.original, quantised, partial(to_device_once, device=device))
        return copy_module(self.original, weights | converted_weights(self.original, plain, convert))


def _is_rounded(weight: Tensor, frozen_dtype: torch.dtype) -> bool:
    return frozen_dtype not in (torch.float32, weight.dtype) and weight.is_floating_point() and weight.dim() > 1


class MadeAhead:
    """A factory that has already made one module, which it returns if torch's generator has the same state again."""

    def __init__(self, make: Callable[[], nn.Module], module: nn.Module, before: Tensor, after: Tensor) -> None:
        self._make = make
        self._module: nn.Module | None = module
        self._before = before
        self._after = after

    def __call__(self) -> nn.Module:
        module = self._module
        if module is None or not torch.equal(torch.get_rng_state(), self._before):
            return self._make()
        self._module = None
        torch.set_rng_state(self._after)
        return module
