"""Detects writes to frozen parameters, whose memory all copies of a module share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from fedgen.errors import FedgenError

SAMPLED_WORDS = 64


def checksum(weight: Tensor) -> Tensor:
    """Return the wrapping sum of a tensor's words, and some of the words, which show changes that keep the sum.

    Unlike torch's version counter, it sees writes through `.data` or NumPy, and ignores loading the same values again.
    """
    word = {1: torch.int8, 2: torch.int16}.get(weight.itemsize, torch.int32)
    words = (weight if weight.layout == torch.strided else weight.to_dense()).reshape(-1).contiguous().view(word)
    return torch.cat([words.sum(dtype=word)[None], words[:: len(words) // SAMPLED_WORDS + 1]])


class FrozenChecksums:
    """The checksums of a module's frozen parameters at one moment."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._weights = {name: each.detach() for name, each in module.named_parameters() if not each.requires_grad}
        self._checksums = {name: checksum(weight) for name, weight in self._weights.items()}

    def first_changed(self) -> str:
        """Return the name of a frozen parameter that was overwritten or replaced by other values, or ""."""
        current = dict(self._module.named_parameters())
        for name, weight in self._weights.items():
            replacement = current.get(name, weight).detach()
            tensors = [weight] if replacement.is_set_to(weight) else [weight, replacement.to(weight)]
            if not all(torch.equal(checksum(each), self._checksums[name]) for each in tensors):
                return name
        return ""


@contextmanager
def guard_frozen(writer: str, *modules: nn.Module) -> Iterator[None]:
    """Raise FedgenError that names the writer if the body changes a frozen parameter, even if it then fails."""
    before = [FrozenChecksums(module) for module in dict.fromkeys(modules)]
    try:
        yield
    finally:
        for checksums in before:
            if name := checksums.first_changed():
                raise FedgenError(
                    f"{writer} changed the frozen parameter {name!r}, which is never sent; leave it unchanged, or "
                    "make it trainable in the model and in model.trained"
                )
