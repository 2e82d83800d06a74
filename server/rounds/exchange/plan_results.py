"""Decides which results of a plan stay on its worker's node, instead of returning to the coordinator.

A *plan* is a list of blocks that one worker trains in one call. The coordinator gets a reference to each of these:

- The sum of the plan's updates, if the rule needs no more than that and the transport adds sums on the nodes.
- The updates themselves, the *rows*, if the rule needs them. They are cut by columns into *chunks*, one for each
  *stripe*, which is the range of columns that one worker will aggregate.
- The clients' new state, if it is large. It is cut into *pages* of a few clients, which later rounds can read singly.
"""

import torch
from torch import Tensor

from fedgen.clients.cohort import ExchangeInputs
from fedgen.clients.groups import SharedPlanInputs
from fedgen.clients.sharded_tables import OWN_PAGE_BYTES, Paging
from fedgen.rows import columns_of
from fedgen.server.pools.placement import (
    round_robin,
)
from fedgen.server.pools.pool import FindPrefetches
from fedgen.server.rounds.session import Session
from fedgen.server.store.per_client.client_store import IN_MEMORY_BYTES

TINY_ROW_BYTES = 256
"""Rows up to this size, such as those of SPSA, are smaller than a reference and return to the coordinator."""

MIN_PREFETCH_BYTES = 1 << 18
"""Smaller chunks are not worth sending before they are needed."""


def build_shared_inputs(session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> SharedPlanInputs:
    """Return the inputs that all plans share, which tell the workers what to leave on their nodes."""
    return SharedPlanInputs(
        inputs=inputs,
        blocks=len(blocks),
        paging=_choose_paging(session, inputs, blocks),
        leaves_sum_on_node=inputs.summed and session.transport.leaves_sum_on_node(inputs.broadcast.reply_layout.size),
        leaves_rows_on_node=leaves_rows_on_node(inputs),
        keeps_on_device=session.transport.keeps_on_device,
    )


def leaves_rows_on_node(inputs: ExchangeInputs) -> bool:
    return not inputs.summed and count_row_bytes(inputs) > TINY_ROW_BYTES


def count_row_bytes(inputs: ExchangeInputs) -> int:
    layout = inputs.broadcast.reply_layout
    return layout.size * layout.dtype.itemsize


def _choose_paging(session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> Paging | None:
    """Return how client state is cut into pages, or None if it returns. It is assumed to have the size of the model."""
    federation = session.federation
    model_bytes = federation.method.layout.size * federation.method.layout.dtype.itemsize
    block_sizes = [block.numel() for block in blocks]

    keeps_whole_models = federation.method.kept_rows > 0  # as SCAFFOLD and Ditto do
    may_have_large_optimizer_state = count_row_bytes(inputs) > TINY_ROW_BYTES  # that state is as large as an update
    if keeps_whole_models or may_have_large_optimizer_state:
        # A page that several clients share is of use to the next round only if they train together again.
        has_page_per_client = model_bytes >= OWN_PAGE_BYTES
        has_same_blocks_every_round = sum(block_sizes) == federation.experiment.data.clients
        if has_page_per_client or has_same_blocks_every_round:
            return Paging.of(blocks, model_bytes)

    # The collective transport copies returned state to every worker. If that is too much, each client gets a page.
    is_collective_transport = session.transport.keeps_on_device
    if is_collective_transport and federation.run_info.clients * model_bytes > IN_MEMORY_BYTES:
        return Paging(rows_per_page=1, pages_per_block=max(block_sizes, default=1))
    return None


def count_references(shared: SharedPlanInputs, block_count: int) -> int:
    """Return the most values that a plan of so many blocks leaves on its node. The pool needs this before the call."""
    count = 0
    if shared.leaves_sum_on_node:
        count += 1
    if shared.leaves_rows_on_node:
        count += _count_stripes(shared.inputs)
    if shared.paging:
        count += shared.paging.pages_per_block * block_count
    return count


def choose_prefetches(session: Session, inputs: ExchangeInputs, clients_per_plan: int) -> FindPrefetches | None:
    """Return a function that pairs a plan's chunks with the nodes that will aggregate them, if they are large.

    The pool then sends each chunk there while other plans still train.
    """
    chunk_bytes = clients_per_plan * inputs.stripe_width * torch.float32.itemsize
    if not leaves_rows_on_node(inputs) or chunk_bytes < MIN_PREFETCH_BYTES:
        return None
    stripe_nodes = round_robin(_count_stripes(inputs), session.pool.nodes)
    return lambda result: zip(result.chunks, stripe_nodes, strict=True)


def _count_stripes(inputs: ExchangeInputs) -> int:
    return len(columns_of(inputs.broadcast.reply_layout.size, inputs.stripe_width))
