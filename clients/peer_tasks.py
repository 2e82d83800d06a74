"""The tasks of gossip peers for workers, whose results do not pass through the coordinator.

A worker that shares memory with the coordinator writes its rows into the table of all peers; a block that is computed
again writes the same rows. A worker on a node leaves its rows there as pages.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, in_sequence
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
    """The inputs of training. The table into[N, d] takes the trained models, or None leaves them on the node."""

    inputs: ExchangeInputs
    paging: Paging
    into: Tensor | None


@dataclass(frozen=True)
class PagedPeers:
    """`TrainedPeers` whose models and client state are in pages."""

    report: BlockReport
    models: Models
    own: tuple[Page, ...]
    sent: tuple[Page, ...]
    client_state: tuple[Page, ...]

    def whole(self, fetch: Fetch) -> tuple[BlockReport, Models]:
        """Return the results, with remote tensors for what is in pages."""
        report = replace(self.report, client_state=join_pages(self.client_state, fetch))
        own = join_pages(self.own, fetch).get(MODEL, self.models.own)
        models = replace(self.models, own=own, sent=join_pages(self.sent, fetch).get(MODEL, self.models.sent))
        return report, models


def train_on_worker(
    federation: Federation, shared: PeerTraining, plan: tuple[BlockClients, list[int]]
) -> list[PagedPeers]:
    """Train consecutive blocks of these sizes, and leave their large results with the worker."""
    members, sizes = plan
    blocks = (with_leaves(members, Tensor, partial(_part, rows)) for rows in _ranges(sizes))
    return [_train_block(federation, shared, block) for block in in_sequence(blocks)]


def _ranges(sizes: list[int]) -> list[slice]:
    return [slice(stop - size, stop) for size, stop in zip(sizes, accumulate(sizes), strict=True)]


def _part(rows: slice, table: Tensor) -> Tensor:
    return canonical(table[rows])


def _train_block(federation: Federation, shared: PeerTraining, block_clients: BlockClients) -> PagedPeers:
    trained = train_peers(federation, shared.inputs, block_clients)
    models = trained.models.value
    report = trained.report
    own_pages: tuple[Page, ...] = ()
    sent: tuple[Page, ...] = ()
    if shared.into is not None:
        place_rows(shared.into, report.clients, models.own)
    else:
        own_pages = shared.paging.split({MODEL: models.own})
        if models.sent is not None:
            sent = shared.paging.split({MODEL: models.sent})
            models = replace(models, sent=None)
    client_state = shared.paging.split(report.client_state)
    models = replace(models, own=models.own.new_empty(0))
    return PagedPeers(replace(report, client_state={}), models, own_pages, sent, client_state)


@dataclass(frozen=True)
class MergeInPlace:
    """A merge, with the tables into {name: [N, ...]} that take the state after it."""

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
        large = {} if self.memories is None else self.memories.tensors(fetch)
        memories: Memories = with_leaves(self.report.memories, Stub, lambda stub: large[stub.key])
        return replace(self.report, state=join_pages(self.state, fetch), memories=memories)


@dataclass(frozen=True)
class Stub:
    """A placeholder for the tensor with this key in a page."""

    key: str


def merge_on_node(
    components: Components, paging: Paging, plan: tuple[MergeInputs, Delivery, list[int]]
) -> list[PagedMerge]:
    """Merge consecutive blocks of these sizes, and leave their large results on the node."""
    merge, delivery, sizes = plan
    if len(sizes) == 1:
        return [_to_pages(paging, merge_block(components, merge, delivery))]
    blocks = (restrict_inputs(merge, delivery, torch.arange(rows.start, rows.stop)) for rows in _ranges(sizes))
    return [_to_pages(paging, merge_block(components, *block)) for block in blocks]


def restrict_inputs(merge: MergeInputs, delivery: Delivery, places: Tensor) -> tuple[MergeInputs, Delivery]:
    """The inputs of the receivers at places[k]: their own rows, and the models of their neighbours only."""
    delivery = delivery.select(places)
    mail = Mail(merge.messages, delivery.received).received_only()
    return replace(merge.select(places), messages=mail.messages), replace(delivery, received=mail.received)


def _to_pages(paging: Paging, report: MergeReport) -> PagedMerge:
    large: Tensors = {}

    def set_aside(tensor: Tensor) -> Tensor | Stub:
        if tensor.nbytes < OWN_PAGE_BYTES:
            return tensor
        large[key := str(len(large))] = tensor
        return Stub(key)

    rest = replace(report, state={}, memories=with_leaves(report.memories, Tensor, set_aside))
    return PagedMerge(rest, paging.split(report.state), Page.of(large) if large else None)


RowFunction = Callable[..., Tensors]
"""(agreement, peers[n], rows[n, ...] of each table) -> {name: [n, ...]}."""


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
    return paging.split({name: table for name, table in result.items() if name not in numbers}), numbers
