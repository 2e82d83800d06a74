"""What the two halves of a gossip round share: `peer_training.py` and `peer_merging.py`.

A *table* is a tensor with one row per peer, which a `PeerStorage` holds. On a cluster, a table is `Sharded`: it only
refers to pages of rows on the nodes. A *plan* is a list of blocks that one task of a worker computes, which saves calls
when blocks are small.
"""

from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from fedgen.clients.gossip.peer_tasks import MODEL
from fedgen.clients.sharded_tables import Sharded, select_rows
from fedgen.contracts import Aggregation, Inbox
from fedgen.federation.components import Components
from fedgen.machine.device import place_rows
from fedgen.parameters import Tensors
from fedgen.server.pools.pool import BlockFailure, FindPrefetches, TaskItems
from fedgen.server.rounds.block_plans import Plan, run_plans
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.storage.peer_storage import PeerStorage


class TableBuilder:
    """Fills local tables {name: [N, ...]} block by block. Other rows are as in `initial`, or else `fill_value`."""

    def __init__(self, peer_count: int, initial: Tensors | None = None, fill_value: float = 0.0) -> None:
        self.peer_count = peer_count
        self.fill_value = fill_value
        self.tensors = {name: value.clone() for name, value in (initial or {}).items()}

    def write(self, peers: Tensor, values: Tensors) -> None:
        """Write values {name: [n, ...]} into the rows of peers[n]."""
        for name, rows in values.items():
            if name not in self.tensors:
                self.tensors[name] = rows.new_full((self.peer_count, *rows.shape[1:]), self.fill_value)
            place_rows(self.tensors[name], peers, rows)


def copy_table(storage: PeerStorage, table: Tensor) -> Tensor:
    """Return a table whose rows can be replaced without changing the original."""
    if isinstance(table, Sharded):
        return table.copy_references()
    return storage.create_table(table).copy_(table)


def models_as_messages(
    storage: PeerStorage, models: Tensor, peers: Tensor, message_size: int, last_updates: Tensor | None = None
) -> Tensor:
    """Return the messages [n, message_size] that carry the rows of peers[n] in models[N, d].

    Usually a message is just the model. For a rule with `sends_change`, the peer's last local update follows it. That
    is its row of last_updates[N, ...], or else zeros.
    """
    rows = select_rows(models, peers)
    if message_size == models.shape[1]:
        return rows
    if last_updates is None:
        messages = storage.transform(partial(_append_zeros, message_size), peers, rows)
    else:
        messages = storage.transform(_append_updates, peers, rows, select_rows(last_updates, peers))
    return messages[MODEL]


# The next two have the signature of a `RowFunction`, which `PeerStorage.transform` runs where the rows are.


def _append_zeros(message_size: int, components: Components, peers: Tensor, models: Tensor) -> Tensors:
    return {MODEL: torch.nn.functional.pad(models, (0, message_size - models.shape[1]))}


def _append_updates(components: Components, peers: Tensor, models: Tensor, updates: Tensor) -> Tensors:
    return {MODEL: torch.cat([models, updates.to(models)], dim=1)}


def build_plan_items[Item](
    session: Session,
    plans: list[Plan],
    blocks: list[Tensor],
    make_input: Callable[[Tensor, list[int]], Item],
    find_prefetches: FindPrefetches | None = None,
) -> TaskItems[Item]:
    """Return the items of a call to the pool: one for each plan, to be computed on the node of its peers.

    An item is built only when it is sent, as make_input(all peers of the plan, the sizes of its blocks).
    """
    peers_of_plans = [torch.cat([blocks[block] for block in plan]) for plan in plans]

    def make_item(index: int) -> Item:
        block_sizes = [len(blocks[block]) for block in plans[index]]
        return make_input(peers_of_plans[index], block_sizes)

    nodes = [session.node_of(peers) for peers in peers_of_plans]
    sizes = [len(peers) for peers in peers_of_plans]
    return TaskItems(count=len(plans), make=make_item, nodes=nodes, sizes=sizes, find_prefetches=find_prefetches)


def run_plans_by_block[Result](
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


def build_accounting_inbox(senders: Tensor) -> Inbox:
    """Build an inbox that only names all senders of a round, for privacy accounting. Peers merge their own inboxes."""

    def combine() -> Aggregation:
        raise NotImplementedError("peers merge their own inboxes")

    weights = torch.ones(len(senders), dtype=torch.float64)
    return Inbox(clients=senders, weights=weights, updates=None, combine=combine)
