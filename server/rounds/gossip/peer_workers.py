"""Runs the local training of blocks of gossip peers on the pool, without copying large models between processes.

Peers are grouped in three ways:

- A *block* is the unit of computation: its peers train together, and fail together.
- A *plan* is the unit of scheduling: the blocks that a worker gets in one call. The plan [0, 2] has the first and
  the third block.
- A *page* is the unit of transfer on a cluster: a few rows of a block's result, which stay on the worker's node.

The trained models take one of three ways into the table [N, d] of all peers:

- In this process, and for small models, each block returns them.
- Worker processes on this machine run plans, and write into the table, which is then in shared memory.
- Workers on a cluster run plans, and return references to pages.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.basics.leaves import RemoteRef
from fedgen.clients.cohort import BlockReport, ExchangeInputs
from fedgen.clients.gossip.peer_tasks import MODEL, PagedPeers, PeerTraining, TrainingPlan, train_on_worker
from fedgen.clients.gossip.training import Models, train_peers
from fedgen.clients.sharded_tables import Paging
from fedgen.contracts import Broadcast
from fedgen.parameters import Tensors
from fedgen.server.pools.local.shared_memory import is_in_shared_memory
from fedgen.server.pools.pool import BlockFailure, FindPrefetches
from fedgen.server.rounds.block_plans import Plan
from fedgen.server.rounds.exchange.client_failures import find_earlier_failures
from fedgen.server.rounds.exchange.collect_results import map_blocks
from fedgen.server.rounds.gossip.peers import build_plan_items, run_plans_by_block
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.storage.node_storage import NodePeerStorage

BlockResult = tuple[BlockReport, Models] | BlockFailure


def train_blocks(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], output_table: Tensor
) -> Iterator[BlockResult]:
    """Yield each block's result. Its models have no rows if a worker has written them into output_table[N, d]."""
    inputs = ExchangeInputs(session.run_state.round, broadcast)
    if session.pool.remote or is_in_shared_memory(output_table):
        return _train_in_plans(session, inputs, blocks, output_table)
    return _train_block_by_block(session, inputs, blocks)


def _train_block_by_block(session: Session, inputs: ExchangeInputs, blocks: list[Tensor]) -> Iterator[BlockResult]:
    # Each result has one reference, to its models, which are fetched one block at a time.
    for result in map_blocks(session, train_peers, inputs, blocks, session.build_block_inputs, max_references=1):
        if isinstance(result, BlockFailure):
            yield result
        else:
            yield result.report, session.pool.fetch(result.models)


def _train_in_plans(
    session: Session, inputs: ExchangeInputs, blocks: list[Tensor], output_table: Tensor
) -> Iterator[BlockResult]:
    # 1. The blocks are grouped into plans. Those that failed before the run was resumed count as failed again.
    earlier_failures = find_earlier_failures(session, blocks)
    remaining_blocks = {number: peers for number, peers in enumerate(blocks) if number not in earlier_failures}
    row_bytes = output_table.nbytes // len(output_table)
    bytes_per_peer = row_bytes + session.run_state.clients.row_bytes
    plans = session.peer_storage.make_plans(remaining_blocks, bytes_per_peer)

    # 2. The workers run them. On a cluster, the shared broadcast has no models, as each plan gets those of its peers.
    paging = Paging.of(blocks, row_bytes)
    if session.pool.remote:
        without_models = replace(inputs, broadcast=replace(inputs.broadcast, start=torch.empty(0)))
        training = PeerTraining(without_models, paging, output_table=None)
    else:
        training = PeerTraining(inputs, paging, output_table=output_table)
    sender = _PlanSender(session, training, start_models=inputs.broadcast.start, blocks=blocks)
    results = run_plans_by_block(plans, sender.send)

    # 3. The results follow in the order of the blocks.
    for _, result in sorted((earlier_failures | results).items()):
        if isinstance(result, BlockFailure):
            yield result
        else:
            yield result.join(session.pool.fetch)  # as tensors that refer to the pages, and fetch them only if read


@dataclass(frozen=True)
class _PlanSender:
    """Sends plans to the workers, which all receive `training`. The peers train from start_models[N, d]."""

    session: Session
    training: PeerTraining
    start_models: Tensor
    blocks: list[Tensor]

    def send(self, plans: list[Plan]) -> Iterator[list[PagedPeers] | BlockFailure]:
        """Run `train_on_worker` for each plan, which gives a result for each of its blocks."""
        session = self.session
        paging = self.training.paging
        items = build_plan_items(session, plans, self.blocks, self._build_input, _choose_prefetches(session, paging))
        max_pages = _count_pages_per_block(session, paging) * max(len(plan) for plan in plans)
        return session.transport.broadcast(train_on_worker, items, shared=self.training, max_references=max_pages)

    def _build_input(self, peers: Tensor, block_sizes: list[int]) -> TrainingPlan:
        # Without a cluster this is None, as the broadcast has all models.
        models_of_plan = self.session.select_peer_state({MODEL: self.start_models}, peers)
        peers_with_state = replace(self.session.build_block_inputs(peers), state=models_of_plan)
        return peers_with_state, block_sizes


def _count_pages_per_block(session: Session, paging: Paging) -> int:
    """Return the most pages that a block leaves on its node. The pool has to know this before the call."""
    experiment = session.federation.experiment
    table_count = 2  # the models and the client state
    if experiment.compresses or experiment.byzantine.clients:
        table_count += 1  # the messages, which may differ from the models
    return paging.pages_per_block * table_count


def _choose_prefetches(session: Session, paging: Paging) -> FindPrefetches | None:
    """Return a function that pairs a plan's messages with their receivers' nodes, or None if that is of no use.

    The pool then sends each message there while other peers still train.
    """
    federation = session.federation
    storage = session.peer_storage
    has_page_per_model = paging.rows_per_page == 1  # small models share a page, and are not worth sending early
    is_synchronous = federation.experiment.gossip.clock == "rounds"
    are_messages_final = not federation.attack.omniscient
    if not (isinstance(storage, NodePeerStorage) and has_page_per_model and is_synchronous and are_messages_final):
        return None
    edges_by_sender = federation.network.graph(session.run_state.round).in_weights.tocsc()
    home_nodes = storage.home_nodes

    def find_receiving_nodes(sender: int) -> set[str]:
        column = slice(edges_by_sender.indptr[sender], edges_by_sender.indptr[sender + 1])  # of the sparse matrix
        receivers = edges_by_sender.indices[column].tolist()
        return {home_nodes[receiver] for receiver in receivers}

    def find_prefetches(block_results: list[PagedPeers]) -> Iterator[tuple[RemoteRef[Tensors], str]]:
        for result in block_results:
            message_pages = result.sent or result.own  # `sent` is empty if the messages are the models
            for peer, page in zip(result.report.clients.tolist(), message_pages, strict=True):
                for node in find_receiving_nodes(peer):
                    yield page.ref, node

    return find_prefetches
