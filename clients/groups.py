"""Tasks that train several blocks on one worker and reduce their sums on the nodes.

The sums of the blocks are the leaves of one `TreeSum`. A worker adds the blocks of a plan, which is a subtree; a node
adds its plans; then each stripe of columns is completed on one node. The tasks are pure.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef, with_leaves
from fedgen.basics.tree_sum import Subtree, TreeSum
from fedgen.clients.cohort import (
    BlockClients,
    BlockReport,
    ExchangeInputs,
    TrainedBlock,
    link_following_blocks,
    train_block,
)
from fedgen.clients.reduction import Sum
from fedgen.clients.remote_tensors import Page
from fedgen.clients.sharded_tables import Paging
from fedgen.contracts import Columns
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.machine.device import HOST, on_host
from fedgen.privacy.fixed_point import off_grid
from fedgen.rows import GPU_WIDE, SLICE, columns_of


def leaf_of_sum(inputs: ExchangeInputs, trained: TrainedBlock) -> Tensor | None:
    """Return a block's leaf [k, d] of the reduction tree, or None if it has no sum."""
    if trained.total is None:
        return None
    assert isinstance(inputs.reduction, Sum)
    return inputs.reduction.leaf(trained.total, trained.honest)


@dataclass(frozen=True)
class StripeSums:
    """The aggregate[c] of some columns, and the weighted sum honest[c] of the honest updates if any are Byzantine."""

    aggregate: Tensor
    honest: Tensor | None

    @classmethod
    def of(cls, total: Tensor, weight: float | None) -> StripeSums:
        """Convert the tree's root total[k, c] to the mean in float32 or, without a weight, to the sum in float64."""

        def wide(part: Tensor) -> Tensor:
            return part.double() if part.is_floating_point() else off_grid(part)

        honest = None if len(total) == 1 else total[1] if total.is_floating_point() else off_grid(total[1])
        if weight is None:
            return cls(wide(total[0]), honest)
        parts = total[0].split(SLICE if total.device == HOST else GPU_WIDE)  # whose float64 copies stay small
        return cls(torch.cat([(wide(part) / weight).float() for part in parts]), honest)

    @classmethod
    def joined(cls, stripes: Sequence[StripeSums]) -> StripeSums:
        honest = [stripe.honest for stripe in stripes if stripe.honest is not None]
        return cls(torch.cat([stripe.aggregate for stripe in stripes]), torch.cat(honest) if honest else None)


@dataclass(frozen=True)
class SharedPlanInputs:
    """The inputs common to the plans of an exchange with `blocks` blocks.

    `paging` leaves client state on the node, and None returns it. The flags say whether the sum or the rows stay there,
    and whether they stay in the memory of the device.
    """

    inputs: ExchangeInputs
    blocks: int
    paging: Paging | None
    leaves_sum_on_node: bool
    leaves_rows_on_node: bool
    keeps_on_device: bool = False


@dataclass(frozen=True)
class PlanInputs:
    """The blocks of one plan, by their number. If they are summed, they are those of a subtree."""

    members: dict[int, BlockClients]


@dataclass(frozen=True)
class TrainedPlan:
    """The reports of a plan's blocks, the pages of their client state, and their sum or one chunk per stripe."""

    reports: dict[int, BlockReport]
    client_state: dict[int, tuple[Page, ...]]
    chunks: list[Any]
    total: RemoteRef[Tensor] | Tensor | None


def train_plan(federation: Federation, shared: SharedPlanInputs, plan: PlanInputs) -> TrainedPlan:
    """Train the blocks of a plan one after another, and add their sums."""
    tree = TreeSum(shared.blocks)
    result = TrainedPlan({}, {}, [], None)
    chunks = []
    for number, members in zip(plan.members, link_following_blocks(plan.members.values()), strict=True):
        trained = train_block(federation, shared.inputs, members)
        tree.add(Subtree(0, number), leaf_of_sum(shared.inputs, trained))
        chunks.append([chunk.value for chunk in trained.chunks] if shared.keeps_on_device else _on_host(trained.chunks))
        result.reports[number] = trained.report
        if shared.paging is not None and trained.report.client_state:
            pages = shared.paging.split(trained.report.client_state)
            # Client state may be many times as large as a GPU, and a view would keep its whole block alive.
            result.client_state[number] = with_leaves(pages, Tensor, _host_copy) if shared.keeps_on_device else pages
            result.reports[number] = replace(trained.report, client_state={})
    for stripe in zip(*chunks, strict=True):
        chunk = torch.cat(stripe) if len(stripe) > 1 else stripe[0]
        result.chunks.append(RemoteRef(chunk) if shared.leaves_rows_on_node else chunk)
    total = tree.total()
    total = total if total is None or shared.keeps_on_device else on_host(total)
    return replace(result, total=RemoteRef(total) if shared.leaves_sum_on_node and total is not None else total)


def _host_copy(tensor: Tensor) -> Tensor:
    return tensor.to(HOST, copy=True)


def _on_host(chunks: tuple[RemoteRef[Tensor], ...]) -> Sequence[Tensor]:
    """Copy updates off the GPU at once. Nodes reduce them on the host, as each pass would upload them again."""
    values = [chunk.value for chunk in chunks]
    if not values or values[0].device == HOST:
        return values
    return torch.split(on_host(torch.cat(values, dim=1)), [value.shape[1] for value in values], dim=1)


PartialSums = dict[Subtree, Tensor | None]


@dataclass(frozen=True)
class Summation:
    """A reduction tree over `blocks` blocks, in stripes of `width` columns. `weight` is as in `StripeSums.of`."""

    blocks: int
    size: int
    weight: float | None
    width: int = SLICE

    @property
    def stripes(self) -> list[Columns]:
        return columns_of(self.size, self.width)


def add_on_node(
    components: Components, summation: Summation, plan_sums: dict[Subtree, RemoteRef[Tensor] | None]
) -> tuple[RemoteRef[PartialSums], ...]:
    """Add the sums of the plans of one node as far as the tree allows, and cut the result into stripes."""
    tree = TreeSum(summation.blocks)
    for subtree, total in plan_sums.items():
        tree.add(subtree, None if total is None else total.value)
    sums = tree.partial_sums
    return tuple(
        RemoteRef({subtree: None if total is None else total[:, stripe] for subtree, total in sums.items()})
        for stripe in summation.stripes
    )


def add_stripe(
    components: Components, summation: Summation, nodes: Sequence[RemoteRef[PartialSums]]
) -> tuple[RemoteRef[Tensor], Tensor | None]:
    """Complete the tree for one stripe, from the partial sums of all nodes; returns the fields of `StripeSums`."""
    tree = TreeSum(summation.blocks)
    for sums in nodes:
        for subtree, total in sums.value.items():
            tree.add(subtree, total)
    root = tree.total()
    assert root is not None
    result = StripeSums.of(root, summation.weight)
    return RemoteRef(result.aggregate), result.honest
