"""What the two halves of a gossip round share: `peer_training.py` and `peer_merging.py`.

A table is a tensor with one row per peer. On a cluster, it is `Sharded`: its rows lie on the nodes of their peers. A
plan is a list of blocks that one task of a worker computes, which saves calls when blocks are small.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from fedgen.clients.peer_tasks import MODEL
from fedgen.clients.peers import Messages
from fedgen.clients.remote import move_tensor
from fedgen.clients.sharded import Sharded, prune_pages, select_rows
from fedgen.contracts import Aggregation, Inbox
from fedgen.federation.components import Components
from fedgen.machine.device import place_rows
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure, Item, Placed, Result
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.peer_storage import LocalTables
from fedgen.server.rounds.plans import Plan, run_plans

SEEN_PREFIX = "seen."


class PeerTables:
    """Tables {name: [N, ...]} that are filled block by block. Other rows are as in `initial`, or else `fill_value`."""

    def __init__(self, peers: int, initial: Tensors | None = None, fill_value: float = 0.0) -> None:
        self.peers = peers
        self.fill_value = fill_value
        self.tensors = {name: value.clone() for name, value in (initial or {}).items()}

    def write(self, peers: Tensor, values: Tensors) -> None:
        """Write values {name: [n, ...]} into the rows of peers[n]."""
        for name, rows in values.items():
            if name not in self.tensors:
                self.tensors[name] = rows.new_full((self.peers, *rows.shape[1:]), self.fill_value)
            place_rows(self.tensors[name], peers, rows)


def copy_table(tables: LocalTables, table: Tensor) -> Tensor:
    """Return a table whose rows can be replaced without changing the original. A sharded one copies no values."""
    if isinstance(table, Sharded):
        return prune_pages(table)
    return tables.blank(table).copy_(table)


def widen_rows(tables: LocalTables, models: Tensor, peers: Tensor, size: int, tails: Tensor | None = None) -> Tensor:
    """Extend the rows of peers[n] in models[N, d] to the `size` of a message, with their tails[N, ...] or zeros."""
    rows = select_rows(models, peers)
    if size == models.shape[1]:
        return rows
    if tails is None:
        return tables.compute(partial(_pad_rows, size), peers, rows)[MODEL]
    return tables.compute(_concatenate_rows, peers, rows, select_rows(tails, peers))[MODEL]


def _pad_rows(size: int, components: Components, peers: Tensor, rows: Tensor) -> Tensors:
    return {MODEL: torch.nn.functional.pad(rows, (0, size - rows.shape[1]))}


def _concatenate_rows(components: Components, peers: Tensor, left: Tensor, right: Tensor) -> Tensors:
    return {MODEL: torch.cat([left, right.to(left)], dim=1)}


def place_plans(
    session: Session, plans: list[Plan], blocks: list[Tensor], make_input: Callable[[Tensor, list[int]], Item]
) -> Placed[Item]:
    """Assign each plan to the node of its peers, with the input make_input(all its peers, the sizes of its blocks)."""
    peers_of_plans = [torch.cat([blocks[block] for block in plan]) for plan in plans]

    def make_item(index: int) -> Item:
        block_sizes = [len(blocks[block]) for block in plans[index]]
        return make_input(peers_of_plans[index], block_sizes)

    nodes = [session.node_of(peers) for peers in peers_of_plans]
    sizes = [len(peers) for peers in peers_of_plans]
    return Placed(len(plans), make_item, nodes, sizes)


def run_blocks(
    plans: list[Plan], run: Callable[[list[Plan]], Iterator[list[Result] | BlockFailure]]
) -> dict[int, Result | BlockFailure]:
    """Run the plans, and return the result of each block by its number."""
    results: dict[int, Result | BlockFailure] = {}
    for plan, result in run_plans(plans, run):
        if isinstance(result, BlockFailure):  # `run_plans` has narrowed a failure down to one block
            (block,) = plan
            results[block] = result
        else:
            results.update(zip(plan, result, strict=True))
    return results


def inbox_of_all(senders: Tensor) -> Inbox:
    """Build an inbox that only names all senders of a round, for privacy accounting. Peers merge their own inboxes."""

    def combine() -> Aggregation:
        raise NotImplementedError("peers merge their own inboxes")

    weights = torch.ones(len(senders), dtype=torch.float64)
    return Inbox(clients=senders, weights=weights, updates=None, combine=combine)


def pack_messages(messages: Messages) -> Tensors:
    """Convert messages to tensors for a checkpoint."""
    return {
        "senders": torch.from_numpy(messages.senders),
        "weights": torch.from_numpy(messages.weights),
        "models": messages.models,
        **{SEEN_PREFIX + name: value for name, value in messages.seen.items()},
    }


def unpack_messages(tensors: Tensors, device: torch.device) -> Messages:
    return Messages(
        models=move_tensor(tensors["models"], device),
        senders=tensors["senders"].numpy(),
        weights=tensors["weights"].numpy(),
        seen={name.removeprefix(SEEN_PREFIX): value for name, value in tensors.items() if name.startswith(SEEN_PREFIX)},
    )
