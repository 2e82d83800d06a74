"""The parts of a client's reply. Their kinds decide how compression and privacy mechanisms treat them.

| kind | example | compression | privacy mechanism |
| --- | --- | --- | --- |
| update | the change of a shared parameter | all together | clipped together with all that is sent |
| state | SCAFFOLD's control variate | each by itself | clipped in its unit |
| statistic | a running mean | none | clipped in its unit |
| local | FedRep's head | none | set to zero, so that it is neither clipped nor released |
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from fedgen.parameters import Layout

ReplyPartKind = Literal["update", "state", "statistic", "local"]


@dataclass(frozen=True)
class ReplyPart:
    """One tensor of a reply. A value of `unit` in it corresponds to a change of 1 in a parameter."""

    name: str
    kind: ReplyPartKind
    columns: slice
    unit: float = 1.0


def reply_parts(
    reply: Layout, model: Layout, local: Collection[str] = (), units: Mapping[str, float] | None = None
) -> list[ReplyPart]:
    """Describe the tensors of a reply that are not empty, in row order. `local` and `units` are those of `Broadcast`.

    >>> model = Layout({"body": (2,), "head": (2,), "mean": (1,)}, statistics=frozenset({"mean"}))
    >>> [part.kind for part in reply_parts(model.extended(control=(4,)), model, local={"head"})]
    ['update', 'local', 'statistic', 'state']
    """

    def kind_of(name: str) -> ReplyPartKind:
        if name in local:
            return "local"
        if name in reply.statistics:
            return "statistic"
        return "update" if name in model.shapes else "state"

    units = units or {}
    names = [name for name, size in zip(reply.shapes, reply.sizes, strict=True) if size]
    return [ReplyPart(name, kind_of(name), reply.columns_of(name), units.get(name, 1.0)) for name in names]


def to_private_form(rows: Tensor, parts: Iterable[ReplyPart]) -> Tensor:
    """Return rows[..., d] as a privacy mechanism gets them: each part divided by its unit, and local parts zero."""
    return _convert(rows, parts, exponent=-1)


def from_private_form(rows: Tensor, parts: Iterable[ReplyPart]) -> Tensor:
    """Multiply each part of rows[..., d] by its unit. Local parts hold nothing but noise, and become zero again."""
    return _convert(rows, parts, exponent=1)


def _convert(rows: Tensor, parts: Iterable[ReplyPart], exponent: int) -> Tensor:
    changing = [part for part in parts if part.kind == "local" or part.unit != 1]
    if not changing:
        return rows
    converted = rows.clone()
    for part in changing:
        if part.kind == "local":
            converted[..., part.columns] = 0
        else:
            converted[..., part.columns] *= part.unit**exponent
    return converted
