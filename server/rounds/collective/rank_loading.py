"""The commands that give the workers, or *ranks*, of the collective transport the state from which they start.

The *state tree*, `RunState.state_tree`, is all tensors that a round replaces, in nested dictionaries. Every rank gets a
copy of most of them. Those with a row for each gossip peer are too large for that, and so is the clients' state. Such a
tensor is *sharded*: each *page* of a few rows lies on one rank, and the others have a reference to it.

The coordinator calls each command on all ranks, in this order. A new run needs only the first and the last.

1. `begin` creates an empty session.
2. `load_piece` receives some rows of a sharded tensor of the state tree, as one command cannot carry them all.
3. `load_clients` does the same for the clients' state.
4. `load_state` receives the rest of the state tree, with a placeholder for each tensor of step 2.
"""

from functools import partial
from typing import Any

from torch import Tensor

from fedgen.basics.arrays import Array
from fedgen.basics.leaves import with_leaves
from fedgen.clients.remote_tensors import NodeTensor
from fedgen.clients.sharded_tables import OWN_PAGE_BYTES, concat_rows, form_of
from fedgen.privacy.ledger import Ledger
from fedgen.server.pools.collective.rank import Rank
from fedgen.server.pools.collective.rank_pool import CollectiveTransport
from fedgen.server.rounds.collective.checksums import compute_checksums
from fedgen.server.rounds.collective.rank_records import (
    RankClients,
    RankContext,
    RankJournal,
    TensorPlaceholder,
)
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState


def begin(
    rank: Rank, loop: Loop, round: int, ledger: Ledger, failed_blocks: dict[tuple[int, int], str], log: bytes
) -> None:
    """Create a session without a state.

    Args:
        rank: This worker.
        loop: The round loop of the experiment.
        round: The next round.
        ledger: The privacy that the run has spent so far.
        failed_blocks: (round, block) -> the reason why an earlier process of this run could not compute the block.
        log: The update log so far, for a method that writes one.
    """
    journal: Any = RankJournal(bytearray(log))  # it stands in for a `Journal`, but is no subclass
    clients = RankClients()
    run_state = RunState(round=round, state={}, clients=clients, ledger=ledger)
    pool = loop.wrap_pool(rank.pool)
    make_transport = partial(CollectiveTransport, ranks=rank.pool)
    session = Session(
        federation=rank.pool.federation,
        pool=pool,
        run_state=run_state,
        journal=journal,
        failed_blocks=failed_blocks,
        make_transport=make_transport,
    )
    rank.context = RankContext(loop=loop, session=session, journal=journal, clients=clients)


def load_absences(rank: Rank, returning_rounds: Array) -> None:
    """Receive the absences of the earlier rounds, so that they are not drawn again."""
    session = rank.context.session
    session.federation.participants.churn.remember(session.run_state.round - 1, returning_rounds)


def load_piece(rank: Rank, tensor_number: int, rows: Tensor) -> None:
    """Receive the next rows of a sharded tensor in the state tree."""
    rank.context.loaded_pieces[tensor_number].append(_distribute_rows(rank, rows))


def load_clients(rank: Rank, name: str, clients: Tensor, rows: Tensor) -> None:
    """Receive one tensor of the state of some clients."""
    rank.context.clients.commit(clients, {name: _distribute_rows(rank, rows)})
    rank.context.clients.changed.clear()  # the coordinator knows these values


def _distribute_rows(rank: Rank, rows: Tensor) -> Tensor:
    """Cut rows[n, ...] into pages of a few rows, give these to the ranks in turn, and return the sharded tensor.

    Any rank will do as the owner of a page, since it sends the page to another rank whose task reads it.
    """
    pool = rank.pool
    context: RankContext = rank.context
    total_bytes = max(1, rows.nbytes)
    rows_per_page = max(1, OWN_PAGE_BYTES * len(rows) // total_bytes)  # as many as fit into OWN_PAGE_BYTES
    only_key = ""  # a rank holds dictionaries of tensors, and each of these pages has just one
    remote_pages: list[Tensor] = []
    for page in rows.split(rows_per_page):
        context.page_count += 1
        owner = context.page_count % len(pool.nodes)
        reference = pool.hold({only_key: page.clone()}, owner)  # only the owner keeps the values
        remote_pages.append(NodeTensor.of(reference, only_key, form_of(page), pool.fetch))
    return concat_rows(remote_pages)


def load_state(rank: Rank, state_tree: Any, tensors_on_host: tuple[str, ...] = ()) -> None:
    """Receive the state tree, with placeholders for the tensors that came in pieces. None means the initial state.

    `tensors_on_host` are the names of the state's tensors that stay on the host in a GPU run.
    """
    context: RankContext = rank.context
    session = context.session
    run_state = session.run_state

    def join_pieces(placeholder: TensorPlaceholder) -> Tensor:
        return concat_rows(context.loaded_pieces.pop(placeholder.number))

    # 1. The run state is filled with tensors, some of which may not have their values yet.
    if state_tree is None:
        run_state.state = context.loop.initial_handles(session.federation)  # rows are created when first needed
    else:
        copied_tree = with_leaves(state_tree, Tensor, Tensor.clone)  # or each tensor would keep the whole message alive
        run_state.state_tree = with_leaves(copied_tree, TensorPlaceholder, join_pieces)

    # 2. The loop gives this rank the values of the method's state, except that sharded tensors stay distributed.
    run_state.state = context.loop.resident_state(session)

    # 3. The tensors move to the rank's device.
    run_state.on_host = tensors_on_host
    session.run_state = run_state.on(session.federation.learner.device)
    rank.checksums = compute_checksums(session.run_state)
