"""The interfaces that methods, aggregation rules and attacks implement, and the types that they exchange.

A row is what one client sends, flattened: usually its update. Shapes use n for rows or clients, d for columns, N for
all clients, and m for the padded samples of a client; `...` stands for one state or N stacked states. All dataclasses
are frozen: each stage takes values and returns new ones. Components can import every type they need from this package.
"""

from typing import TYPE_CHECKING, Any

from fedgen.contracts.attack import Attack, View
from fedgen.contracts.exchange import Added, Block, Broadcast, Occasion, Reduce, Update
from fedgen.contracts.method import Assessment, Facts, Log, Method, Spent, Traits
from fedgen.contracts.rule import (
    Aggregation,
    BatchedMerge,
    Columns,
    Context,
    Derived,
    Diagnostics,
    GramWeights,
    Inbox,
    Inboxes,
    Mixed,
    Rows,
    Rule,
    SlabFunction,
)
from fedgen.data.dataset import Dataset as Dataset
from fedgen.data.dataset import Samples
from fedgen.data.targets import KINDS as KINDS
from fedgen.data.targets import TargetKind as TargetKind
from fedgen.data.targets import Targets as Targets
from fedgen.exhibits import Exhibit as Exhibit
from fedgen.lazy import lazy_property as lazy_property
from fedgen.old_names import old_functions
from fedgen.parameters import Layout as Layout
from fedgen.parameters import Tensors as Tensors
from fedgen.streams import Streams as Streams

if TYPE_CHECKING:
    from fedgen.generative.sampling import Generators as Generators


def __getattr__(name: str) -> Any:  # which loads the networks of GANs
    if name == "Generators":
        from fedgen.generative.sampling import Generators

        return Generators
    return old_functions(__name__)(name)


__all__ = [
    "Added",
    "Aggregation",
    "Assessment",
    "Attack",
    "BatchedMerge",
    "Block",
    "Broadcast",
    "Columns",
    "Context",
    "Derived",
    "Diagnostics",
    "Facts",
    "GramWeights",
    "Inbox",
    "Inboxes",
    "Log",
    "Method",
    "Mixed",
    "Occasion",
    "Reduce",
    "Rows",
    "Rule",
    "Samples",
    "SlabFunction",
    "Spent",
    "Traits",
    "Update",
    "View",
]
