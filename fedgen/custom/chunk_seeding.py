"""Seeds the *chunk functions* that a custom rule or attack passes to `Rows.map`.

Such a function is applied to each range of columns of the updates. That may happen on another worker, and after the
component's method (its *hook*) has returned, so the function carries the seed that `seeding.py` gave to the hook.
"""

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from fedgen.custom.origin import is_custom
from fedgen.custom.seeding import active_call, seeded

ChunkFunction = Callable[[Tensor, slice], Tensor]


@dataclass(frozen=True)
class SeededChunks:
    """A chunk function that draws the same numbers for a slice of columns in every pass and on every worker."""

    function: ChunkFunction
    hook_seed: int
    number: int  # among the chunk functions of that call of the hook

    def __call__(self, chunk: Tensor, columns: slice) -> Tensor:
        with seeded("chunk", self.hook_seed, self.number, columns.start):
            return self.function(chunk, columns)


def with_chunk_seeding(function: ChunkFunction) -> ChunkFunction:
    """Wrap a chunk function if it has custom code and a seeded hook is running. Return any other as it is."""
    active = active_call()
    if active is None:
        return function
    attributes = getattr(function, "__dict__", {}).values()  # a built-in object may wrap a custom function
    has_custom_code = any(callable(each) and is_custom(each) for each in (function, *attributes))
    if not has_custom_code:
        return function
    return SeededChunks(function, hook_seed=active.seed, number=next(active.chunk_function_numbers))
