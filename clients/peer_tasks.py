"""The tasks of gossip peers for workers, whose results do not pass through the coordinator.

A table is a tensor [N, ...] with one row for each peer. A worker that shares memory with the coordinator writes its
rows into that table; a block that is computed again writes the same rows. A worker on a node of a cluster leaves its
rows there as pages: groups of consecutive rows, to which the coordinator holds only references.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, link_following_blocks
from fedgen.clients.merge_records import Delivery, Memories, MergeInputs, MergeReport
from fedgen.clients.merging import merge_block, merge_peers
from fedgen.clients.peers import Mail, Models, train_peers
from fedgen.clients.remote import Fetch, Page
from fedgen.clients.sharded import OWN_PAGE_BYTES, Paging, join_pages
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import place_rows
from fedgen.parameters import Tensors, canonical

MODEL = "model"


@dataclass(frozen=True)
class PeerTraining:
    """The inputs of training. Models are written into the table `into` [N, d], or stay on the node if it is None."""

    inputs: ExchangeInputs
    paging: Paging
    into: Tensor | None


@dataclass(frozen=True)
class PagedPeers:
    """`TrainedPeers` whose large tensors are in pages: the peers' `own` models, those `sent`, and the client state."""

    report: BlockReport
    models: Models
    own: tuple[Page, ...]
    sent: tuple[Page, ...]
    client_state: tuple[Page, ...]

    def whole(self, fetch: Fetch) -> tuple[BlockReport, Models]:
        """Return the results, with remote tensors for what is in pages."""
        report = replace(self.report, client_state=join_pages(self.client_state, fetch))
        own_models = join_pages(self.own, fetch).get(MODEL, self.models.own)
        sent_models = join_pages(self.sent, fetch).get(MODEL, self.models.sent)
        return report, replace(self.models, own=own_models, sent=sent_models)


def train_on_worker(
    federation: Federation, shared: PeerTraining, plan: tuple[BlockClients, list[int]]
) -> list[PagedPeers]:
    """Train a plan: the peers of several blocks, and the size of each block. Large results stay with the worker."""
    all_peers, block_sizes = plan
    blocks = (with_leaves(all_peers, Tensor, partial(_select_rows, rows)) for rows in _cut_into_slices(block_sizes))
    return [_train_block(federation, shared, block) for block in link_following_blocks(blocks)]


def _cut_into_slices(sizes: list[int]) -> list[slice]:
    return [slice(stop - size, stop) for size, stop in zip(sizes, accumulate(sizes), strict=True)]


def _select_rows(rows: slice, table: Tensor) -> Tensor:
    return canonical(table[rows])


def _train_block(federation: Federation, shared: PeerTraining, block_clients: BlockClients) -> PagedPeers:
    trained = train_peers(federation, shared.inputs, block_clients)
    models = trained.models.value
    report = trained.report
    own_pages: tuple[Page, ...] = ()
    sent_pages: tuple[Page, ...] = ()
    if shared.into is not None:
        place_rows(shared.into, report.clients, models.own)
    else:
        own_pages = shared.paging.split({MODEL: models.own})
        if models.sent is not None:
            sent_pages = shared.paging.split({MODEL: models.sent})
            models = replace(models, sent=None)
    return PagedPeers(
        report=replace(report, client_state={}),
        models=replace(models, own=models.own.new_empty(0)),
        own=own_pages,
        sent=sent_pages,
        client_state=shared.paging.split(report.client_state),
    )


@dataclass(frozen=True)
class MergeInPlace:
    """The inputs of a merge whose new state is written into the tables `into` {name: [N, ...]}."""

    merge: MergeInputs
    into: Tensors


def merge_in_place(components: Components, shared: MergeInPlace, delivery: Delivery) -> MergeReport:
    """Merge the peers, and report only the state that `into` does not take."""
    report = merge_peers(components, shared.merge, delivery)
    for name in report.state.keys() & shared.into.keys():
        place_rows(shared.into[name], report.receivers, report.state[name])
    return replace(report, state={name: rows for name, rows in report.state.items() if name not in shared.into})


@dataclass(frozen=True)
class PagedMerge:
    """A `MergeReport` whose state is in pages, as are the large tensors among the memories of its inboxes."""

    report: MergeReport
    state: tuple[Page, ...]
    memories: Page | None

    def whole(self, fetch: Fetch) -> MergeReport:
        """Return the report, with remote tensors for what is in pages."""
        large_tensors = {} if self.memories is None else self.memories.tensors(fetch)
        memories: Memories = with_leaves(self.report.memories, Stub, lambda stub: large_tensors[stub.key])
        return replace(self.report, state=join_pages(self.state, fetch), memories=memories)


@dataclass(frozen=True)
class Stub:
    """A placeholder for the tensor with this key in a page."""

    key: str


def merge_on_node(
    components: Components, paging: Paging, plan: tuple[MergeInputs, Delivery, list[int]]
) -> list[PagedMerge]:
    """Merge a plan: the inputs of several blocks, and the size of each block. Large results stay on the node."""
    merge, delivery, block_sizes = plan
    if len(block_sizes) == 1:
        return [_move_to_pages(paging, merge_block(components, merge, delivery))]
    results = []
    for rows in _cut_into_slices(block_sizes):
        block_merge, block_delivery = restrict_inputs(merge, delivery, torch.arange(rows.start, rows.stop))
        results.append(_move_to_pages(paging, merge_block(components, block_merge, block_delivery)))
    return results


def restrict_inputs(merge: MergeInputs, delivery: Delivery, positions: Tensor) -> tuple[MergeInputs, Delivery]:
    """Return the inputs of the receivers at positions[k]: their own rows, and the models of their neighbours only."""
    delivery = delivery.select(positions)
    mail = Mail(merge.messages, delivery.received).received_only()
    return replace(merge.select(positions), messages=mail.messages), replace(delivery, received=mail.received)


def _move_to_pages(paging: Paging, report: MergeReport) -> PagedMerge:
    large_tensors: Tensors = {}

    def set_aside(tensor: Tensor) -> Tensor | Stub:
        if tensor.nbytes < OWN_PAGE_BYTES:
            return tensor
        key = str(len(large_tensors))
        large_tensors[key] = tensor
        return Stub(key)

    memories_with_stubs = with_leaves(report.memories, Tensor, set_aside)
    return PagedMerge(
        report=replace(report, state={}, memories=memories_with_stubs),
        state=paging.split(report.state),
        memories=Page.of(large_tensors) if large_tensors else None,
    )


RowFunction = Callable[..., Tensors]
"""(components, peers[n], rows[n, ...] of each table) -> {name: [n, ...]}."""


def measure_rows(components: Components, function: RowFunction, arguments: tuple[Tensor, ...]) -> Tensors:
    """Apply a function with a small result to the rows of some peers."""
    return function(components, *arguments)


def compute_rows(
    components: Components, shared: tuple[RowFunction, Paging], arguments: tuple[Tensor, ...]
) -> tuple[tuple[Page, ...], Tensors]:
    """Apply a function to the rows of some peers. Tables stay on the node, and one number per row is returned."""
    function, paging = shared
    result = function(components, *arguments)
    numbers = {name: value for name, value in result.items() if value.dim() == 1}
    tables = {name: value for name, value in result.items() if name not in numbers}
    return paging.split(tables), numbers
