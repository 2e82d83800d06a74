"""The tasks in which workers train and merge gossip peers, without sending the models to the coordinator.

A table is a tensor [N, ...] with one row for each peer. A worker that shares memory with the coordinator writes its
rows into that table; a block that is computed again writes the same rows. A worker on a node of a cluster leaves its
rows there as pages: groups of consecutive rows, to which the coordinator holds only references. A plan is
several blocks that a worker computes in one call.
"""

from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from fedgen.basics.leaves import with_leaves
from fedgen.clients.cohort import BlockClients, BlockReport, ExchangeInputs, link_following_blocks
from fedgen.clients.gossip.merge_records import BlockInboxes, Memories, MergeInputs, MergeReport
from fedgen.clients.gossip.merging import merge_block, merge_peers
from fedgen.clients.gossip.training import Mail, Models, train_peers
from fedgen.clients.remote_tensors import Fetch, Page
from fedgen.clients.sharded_tables import OWN_PAGE_BYTES, Paging, join_pages
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import place_rows
from fedgen.parameters import Tensors, canonical

MODEL = "model"

TrainingPlan = tuple[BlockClients, list[int]]
"""The peers of all blocks of a plan, one block after another, and the size of each block."""

MergePlan = tuple[MergeInputs, BlockInboxes, list[int]]
"""The models and inboxes of all blocks of a plan, one block after another, and the size of each block."""


@dataclass(frozen=True)
class PeerTraining:
    """The inputs of training. Models are written into output_table[N, d], or stay on the node if it is None."""

    inputs: ExchangeInputs
    paging: Paging
    output_table: Tensor | None


@dataclass(frozen=True)
class PagedPeers:
    """`TrainedPeers` whose large tensors are in pages: the peers' `own` models, those `sent`, and the client state."""

    report: BlockReport
    models: Models
    own: tuple[Page, ...]
    sent: tuple[Page, ...]
    client_state: tuple[Page, ...]

    def join(self, fetch: Fetch) -> tuple[BlockReport, Models]:
        """Return the results, with remote tensors for what is in pages."""
        report = replace(self.report, client_state=join_pages(self.client_state, fetch))
        own_models = join_pages(self.own, fetch).get(MODEL, self.models.own)
        sent_models = join_pages(self.sent, fetch).get(MODEL, self.models.sent)
        return report, replace(self.models, own=own_models, sent=sent_models)


def train_on_worker(federation: Federation, training: PeerTraining, plan: TrainingPlan) -> list[PagedPeers]:
    """Train the blocks of a plan, and leave their large results with the worker."""
    all_peers, block_sizes = plan
    blocks = (with_leaves(all_peers, Tensor, partial(_select_rows, rows)) for rows in _cut_into_slices(block_sizes))
    return [_train_block(federation, training, block) for block in link_following_blocks(blocks)]


def _cut_into_slices(sizes: list[int]) -> list[slice]:
    return [slice(stop - size, stop) for size, stop in zip(sizes, accumulate(sizes), strict=True)]


def _select_rows(rows: slice, table: Tensor) -> Tensor:
    return canonical(table[rows])


def _train_block(federation: Federation, training: PeerTraining, block_clients: BlockClients) -> PagedPeers:
    trained = train_peers(federation, training.inputs, block_clients)
    models = trained.models.value
    report = trained.report
    own_pages: tuple[Page, ...] = ()
    sent_pages: tuple[Page, ...] = ()
    if training.output_table is not None:
        place_rows(training.output_table, report.clients, models.own)
    else:
        own_pages = training.paging.split({MODEL: models.own})
        if models.sent is not None:
            sent_pages = training.paging.split({MODEL: models.sent})
            models = replace(models, sent=None)
    return PagedPeers(
        report=replace(report, client_state={}),
        models=replace(models, own=models.own.new_empty(0)),
        own=own_pages,
        sent=sent_pages,
        client_state=training.paging.split(report.client_state),
    )


@dataclass(frozen=True)
class MergeInPlace:
    """The inputs of a merge whose new state is written into the tables `into` {name: [N, ...]}."""

    merge: MergeInputs
    into: Tensors


def merge_in_place(components: Components, task_inputs: MergeInPlace, delivery: BlockInboxes) -> MergeReport:
    """Merge the peers, and report only the state that `into` does not take."""
    report = merge_peers(components, task_inputs.merge, delivery)
    for name in report.state.keys() & task_inputs.into.keys():
        place_rows(task_inputs.into[name], report.receivers, report.state[name])
    return replace(report, state={name: rows for name, rows in report.state.items() if name not in task_inputs.into})


@dataclass(frozen=True)
class PagedMerge:
    """A `MergeReport` whose large tensors have stayed on the node.

    Attributes:
        report: The report without the peers' state, and with references for the tensors in `memories`.
        state: The pages of the peers' new state.
        memories: A page with the large tensors that the rule or the attack remembers for each inbox, if there are any.
    """

    report: MergeReport
    state: tuple[Page, ...]
    memories: Page | None

    def join(self, fetch: Fetch) -> MergeReport:
        """Return the report, with remote tensors for what is in pages."""
        large_tensors = {} if self.memories is None else self.memories.tensors(fetch)
        memories: Memories = with_leaves(
            self.report.memories, PageReference, lambda reference: large_tensors[reference.key]
        )
        return replace(self.report, state=join_pages(self.state, fetch), memories=memories)


@dataclass(frozen=True)
class PageReference:
    """Stands for the tensor that `PagedMerge.memories` has under this key."""

    key: str


def merge_on_node(components: Components, paging: Paging, plan: MergePlan) -> list[PagedMerge]:
    """Merge the blocks of a plan, and leave their large results on the node."""
    merge, delivery, block_sizes = plan
    if len(block_sizes) == 1:
        return [_move_to_pages(paging, merge_block(components, merge, delivery))]
    results = []
    for rows in _cut_into_slices(block_sizes):
        block_merge, block_delivery = restrict_inputs(merge, delivery, torch.arange(rows.start, rows.stop))
        results.append(_move_to_pages(paging, merge_block(components, block_merge, block_delivery)))
    return results


def restrict_inputs(merge: MergeInputs, delivery: BlockInboxes, positions: Tensor) -> tuple[MergeInputs, BlockInboxes]:
    """Return the inputs of the receivers at positions[k]: their own rows, and the models of their neighbours only."""
    delivery = delivery.select(positions)
    mail = Mail(merge.messages, delivery.received).received_only()
    return replace(merge.select(positions), messages=mail.messages), replace(delivery, received=mail.received)


def _move_to_pages(paging: Paging, report: MergeReport) -> PagedMerge:
    large_tensors: Tensors = {}

    def set_aside(tensor: Tensor) -> Tensor | PageReference:
        if tensor.nbytes < OWN_PAGE_BYTES:
            return tensor
        key = str(len(large_tensors))
        large_tensors[key] = tensor
        return PageReference(key)

    memories_with_references = with_leaves(report.memories, Tensor, set_aside)
    return PagedMerge(
        report=replace(report, state={}, memories=memories_with_references),
        state=paging.split(report.state),
        memories=Page.of(large_tensors) if large_tensors else None,
    )
