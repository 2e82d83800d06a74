"""Tasks that apply a function to some peers' rows on the node that holds them, so that the rows do not travel."""

from collections.abc import Callable

from torch import Tensor

from fedgen.clients.remote_tensors import Page
from fedgen.clients.sharded_tables import Paging
from fedgen.federation.components import Components
from fedgen.parameters import Tensors

RowFunction = Callable[..., Tensors]
"""(components, peers[n], rows[n, ...] of each table) -> {name: [n, ...]}."""


def summarise_rows(components: Components, function: RowFunction, arguments: tuple[Tensor, ...]) -> Tensors:
    """Apply a function with a small result to the rows of some peers."""
    return function(components, *arguments)


def transform_rows(
    components: Components, shared: tuple[RowFunction, Paging], arguments: tuple[Tensor, ...]
) -> tuple[tuple[Page, ...], Tensors]:
    """Apply a function to the rows of some peers. Tables stay on the node, and one number per row is returned."""
    function, paging = shared
    result = function(components, *arguments)
    numbers = {name: value for name, value in result.items() if value.dim() == 1}
    tables = {name: value for name, value in result.items() if name not in numbers}
    return paging.split(tables), numbers
