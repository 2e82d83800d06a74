"""Counts the host memory of a model that the experiment holds as an object."""

from dataclasses import dataclass

from torch import nn

from fedgen.basics.amounts import human_bytes
from fedgen.custom import objects
from fedgen.federation import Federation

LARGE_OBJECT_BYTES = 2_000_000_000
"""The size above which a note advises against sending an object to workers."""


@dataclass(frozen=True)
class ObjectCopies:
    """The `size` of the object's weights, which each object store holds, and the bytes of all copies in a process."""

    size: int = 0
    per_process: int = 0

    @classmethod
    def of(cls, federation: Federation) -> ObjectCopies:
        """A process holds the object, and the run's own copy unless that borrows the object's weights."""
        held = objects.lookup(federation.experiment.model.name)
        if held is None or not isinstance(held.value, nn.Module):
            return cls()
        size = sum(weight.numel() * weight.element_size() for weight in held.value.parameters())
        shared = federation.learner.model.shared_weights
        return cls(size, size if shared is not None and shared.is_borrowed else 2 * size)

    @property
    def on_head(self) -> int:
        """The peak while a coordinator sends the object: its own copies, the pickle, and that in the object store."""
        return self.per_process + 2 * self.size

    def notes(self) -> list[str]:
        """Advise against sending a large object to Ray's workers."""
        if self.size <= LARGE_OBJECT_BYTES:
            return []
        return [
            f"model.name is an object of {human_bytes(self.size)}, which is sent to every node, and takes "
            f"{human_bytes(self.per_process)} of host memory in each worker; to save that, give the model's name, or a "
            "function that loads it"
        ]
