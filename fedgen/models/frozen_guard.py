"""Detects writes to frozen parameters, whose memory all copies of a module share."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from fedgen.errors import FedgenError

SAMPLED_WORDS = 64

MAKE_TRAINABLE = "leave it unchanged, or make it trainable in the model and in model.trained"


def checksum(weight: Tensor) -> Tensor:
    """Return the wrapping sum of a tensor's words, and some of the words, which show changes that keep the sum.

    Unlike torch's version counter, it sees writes through `.data` or NumPy, and ignores loading the same values again.
    """
    word = {1: torch.int8, 2: torch.int16}.get(weight.itemsize, torch.int32)
    words = (weight if weight.layout == torch.strided else weight.to_dense()).reshape(-1).contiguous().view(word)
    return torch.cat([words.sum(dtype=word)[None], words[:: len(words) // SAMPLED_WORDS + 1]])


class FrozenChecksums:
    """The checksums of a module's frozen parameters at one moment, besides those that `may_change`."""

    def __init__(self, module: nn.Module, may_change: Collection[str] = ()) -> None:
        self._module = module
        frozen = {name: each for name, each in module.named_parameters() if not each.requires_grad}
        self._weights = {name: each.detach() for name, each in frozen.items() if name not in may_change}
        self._checksums = {name: checksum(weight) for name, weight in self._weights.items()}

    def changed(self) -> list[str]:
        """Return the names of the frozen parameters that were overwritten or replaced by other values."""
        current = dict(self._module.named_parameters()) if self._weights else {}
        differences = {}
        for name, weight in self._weights.items():
            replacement = current.get(name, weight).detach()
            differences[name] = checksum(weight) != self._checksums[name]
            if replacement.shape != weight.shape:
                differences[name].fill_(True)
            elif replacement.device != weight.device or not replacement.is_set_to(weight):
                differences[name] |= checksum(replacement.to(weight)) != self._checksums[name]
        return names_with_any(differences)

    def first_changed(self) -> str:
        return next(iter(self.changed()), "")


def names_with_any(masks: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the masks with a true entry. A GPU is waited for only once."""
    flags = torch.stack([mask.any() for mask in masks.values()]).tolist() if masks else []
    return [name for name, flag in zip(masks, flags, strict=True) if flag]


@contextmanager
def guard_frozen(
    writer: str, *modules: nn.Module, may_change: Collection[str] = (), remedy: str = MAKE_TRAINABLE
) -> Iterator[None]:
    """Raise FedgenError that names the writer if the body changes a frozen parameter, even if it then fails."""
    before = [FrozenChecksums(module, may_change) for module in dict.fromkeys(modules)]
    try:
        yield
    finally:
        for checksums in before:
            if name := checksums.first_changed():
                raise FedgenError(f"{writer} changed the frozen parameter {name!r}, which is never sent; {remedy}")
