"""What the reader of a user's data set asks about the user's module and loss, which receive its samples."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from fedgen.contracts.targets import TargetKind
from fedgen.contracts.text_model import TextModel
from fedgen.lazy_samples import ByteForm


@dataclass(frozen=True)
class Numbering:
    """How integer labels become targets.

    Attributes:
        labels: The label that each class stands for, in the order of the outputs; empty for a regression.
        ignore_index: The label of the samples that have no class.
        renumbers: Whether the user's code gets each class's index in place of its label, as for a built-in model.
        remarks: Notes on what differs from plain PyTorch.
    """

    labels: tuple[int, ...] = ()
    ignore_index: int | None = None
    renumbers: bool = False
    remarks: tuple[str, ...] = ()


@dataclass(frozen=True)
class RecordUse:
    """What an experiment does with the records of a tokenizer.

    Attributes:
        describe_model: Returns the model, or None if it is not one of transformers. It may have to load it.
        loss_types: The kinds of targets that the loss supports.
        has_default_loss: Whether the loss is that of transformers, which takes no labels but the next tokens.
        ignored_label: The label that the loss leaves out, if the settings name one.
    """

    describe_model: Callable[[], TextModel | None]
    loss_types: Collection[TargetKind]
    has_default_loss: bool
    ignored_label: int | None


class Receiver(Protocol):
    """The user's module and loss. `remarks` are notes on the form of the bytes, once that has been asked for."""

    remarks: tuple[str, ...]

    def byte_form(self, x: Tensor) -> ByteForm:
        """Return the form in which the module gets samples like x uint8[b, ...]. The answer never changes."""

    def numbering(self, x: Tensor, labels: tuple[int, ...]) -> Numbering | None:
        """Interpret the sorted labels that occur, given samples x[b, ...]; None if fedgen sizes the outputs."""

    def takes_numbers(self, values: tuple[int, ...]) -> bool:
        """Return whether targets of several integers each, among which these sorted values occur, are a regression."""
