"""The interfaces of trained generators: as a run's state holds them, and ready for sampling."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, Self

from torch import Tensor

from fedgen.parameters import Tensors
from fedgen.scaling import Scaling
from fedgen.tables.rules import Condition
from fedgen.tables.schema import Schema

if TYPE_CHECKING:
    from fedgen.models.model import Model


class Ready(ABC):
    """Draws samples without the model and the data of its run.

    output: the range of its numbers, see `Form`.  `law`[classes]: how often it has each label, where it knows.  even:
    whether a number of samples has each label as often as expected, but for one, and not each a label of its own draw.
    """

    output: Literal["unit", "symmetric", "linear"] = "linear"
    law: Tensor | None = None
    even: bool = False

    @property
    @abstractmethod
    def shape(self) -> tuple[int, ...]:
        """Of a sample."""

    @abstractmethod
    def drawn(self, labels: Tensor, seed: int) -> Tensor:
        """x[n, ...] on the host in the data's own units, with exactly these labels int64[n]; the same for the same
        seed."""

    def given(self, conditions: Sequence[Condition]) -> Ready:
        """What draws rows for which these hold more often, up to always; the label distribution is theirs, too."""
        return self


class Learned(ABC):
    """The generators of a state. `law`[classes]: how often the data of all clients have each label, in any unit."""

    law: Tensor

    @property
    @abstractmethod
    def count(self) -> int:
        """How many generators there are."""

    @abstractmethod
    def tensors(self) -> Tensors:
        """What another round changes of them."""

    @abstractmethod
    def holding(self, tensors: Tensors) -> Self:
        """Generators of the same form with the `tensors` of others."""

    @abstractmethod
    def sampler(self, model: Model) -> Ready:
        """These generators, ready to draw; model: that of the experiment."""

    def beside(self, others: Sequence[Self]) -> Self:
        """These and those of other holders as one; by itself it takes all for the same."""
        return self

    def output_schema(self, schema: Schema) -> Schema:
        """Return the part of the data's schema that may be released with the samples."""
        return schema

    def of_data(self, scaling: Scaling | None) -> Self:
        """The same, where the data that they have learned from were scaled so."""
        return self
