"""The commands that the coordinator sends to the workers, or ranks, with the collective transport.

With this transport, every rank runs each round on its own copy of the run's state, and the coordinator only gives
commands. Each command is called on all ranks, and the coordinator receives the result of rank 0:

1. `begin` creates an empty session.
2. `load_piece`, `load_clients` and `load_state` fill it with the initial state, or with that of a checkpoint.
3. `run_round` runs a round. Its report has a `TensorPlaceholder` in place of each large tensor of the new state.
4. The `read_` commands fetch such tensors when the coordinator needs them, as for a checkpoint.

The *state tree*, `RunState.state_tree`, is all tensors that a round replaces, in nested dictionaries: the method's
state, the memories of the rule and the attack, and the messages in flight. Assigning to it sets these fields.

Most tensors are copied to every rank. Those with a row for each gossip peer or client are too large for that. The
models of all peers, for example, are loaded from a checkpoint as follows:

- The coordinator sends them in *pieces*, which limit the size of a command. Every rank receives every piece.
- The ranks cut each piece into *pages* of a few rows. One rank keeps a page, and all get a `NodeTensor` that refers to
  it. Together, these references form a `Sharded` tensor. Both classes are kinds of `Remote` tensor.
- The state tree arrives last, with a placeholder for the models, which `load_state` replaces by the sharded tensor.
  Unlike a remote tensor, a placeholder cannot fetch values, and only names a tensor by its number in the tree.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import extract_leaves, restore_leaves, with_leaves
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.remote import NodeTensor, Remote, fetch_remote, portable, resolve_remote
from fedgen.clients.sharded import OWN_PAGE_BYTES, Sharded, concat_rows, form_of, select_rows
from fedgen.machine.device import HOST, on_host
from fedgen.privacy.ledger import Ledger
from fedgen.server.early_stopping import Stopping
from fedgen.server.pools.pool import WorkLost
from fedgen.server.pools.rank import Rank
from fedgen.server.pools.rank_messages import INLINE_BYTES
from fedgen.server.pools.rank_pool import CollectiveTransport, RankPool
from fedgen.server.rounds.checksums import compute_checksums
from fedgen.server.rounds.loop import Loop
from fedgen.server.rounds.rank_records import (
    JournalCalls,
    RankClients,
    RankJournal,
    RankState,
    RoundReport,
    TensorPlaceholder,
)
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import RoundRecord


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
    journal: Any = RankJournal(bytearray(log))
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
    rank.state = RankState(loop=loop, session=session, journal=journal, clients=clients)


def load_piece(rank: Rank, tensor_number: int, rows: Tensor) -> None:
    """Receive the next rows of a sharded tensor in the state tree."""
    rank.state.loaded_pieces[tensor_number].append(_distribute_rows(rank, rows))


def load_clients(rank: Rank, name: str, clients: Tensor, rows: Tensor) -> None:
    """Receive one tensor of the state of some clients."""
    rank.state.clients.commit(clients, {name: _distribute_rows(rank, rows)})
    rank.state.clients.changed.clear()  # the coordinator knows these values


def _distribute_rows(rank: Rank, rows: Tensor) -> Tensor:
    """Cut rows[n, ...] into pages of a few rows, give these to the ranks in turn, and return the sharded tensor.

    Any rank will do as the owner of a page, since it sends the page to another rank whose task reads it.
    """
    pool = rank.pool
    rank_state: RankState = rank.state
    rows_per_page = max(1, OWN_PAGE_BYTES * len(rows) // max(1, rows.nbytes))
    only_key = ""  # a rank holds dictionaries of tensors, and each of these pages has just one
    remote_pages: list[Tensor] = []
    for page in rows.split(rows_per_page):
        rank_state.page_count += 1
        owner = rank_state.page_count % len(pool.nodes)
        reference = pool.hold({only_key: page.clone()}, owner)  # only the owner keeps the values
        remote_pages.append(NodeTensor.of(reference, only_key, form_of(page), pool.fetch))
    return concat_rows(remote_pages)


def load_state(rank: Rank, state_tree: Any, host_names: tuple[str, ...] = ()) -> None:
    """Receive the state tree, with placeholders for the tensors that came in pieces. None means the initial state.

    `host_names` are the names of the state's tensors that stay on the host in a GPU run.
    """
    rank_state: RankState = rank.state
    session = rank_state.session
    run_state = session.run_state

    def join_pieces(placeholder: TensorPlaceholder) -> Tensor:
        return concat_rows(rank_state.loaded_pieces.pop(placeholder.number))

    # 1. The run state is filled with tensors, some of which may not have their values yet.
    if state_tree is None:
        run_state.state = rank_state.loop.initial_handles(session.federation)
    else:
        copied_tree = with_leaves(state_tree, Tensor, Tensor.clone)  # or each tensor would keep the whole message alive
        run_state.state_tree = with_leaves(copied_tree, TensorPlaceholder, join_pieces)

    # 2. The loop gives this rank the values of the method's state, except that sharded tensors stay distributed.
    run_state.state = rank_state.loop.resident_state(session)

    # 3. The tensors move to the rank's device.
    run_state.on_host = host_names
    session.run_state = run_state.on(session.federation.learner.device)
    rank.checksums = compute_checksums(session.run_state)


def run_round(
    rank: Rank, evaluate: bool, attempts: int, stopping: Stopping, allow_nondeterminism: bool
) -> RoundReport | None:
    """Run the next round, which only rank 0 reports.

    Args:
        rank: This worker.
        evaluate: Whether to evaluate the new state.
        attempts: The number of attempts of this round, each with new privacy noise.
        stopping: The state of early stopping.
        allow_nondeterminism: Whether GPU kernels that are not deterministic are allowed.
    """
    rank_state: RankState = rank.state
    session = rank_state.session
    run_state = session.run_state
    if allow_nondeterminism:
        torch.use_deterministic_algorithms(True, warn_only=True)
    session.attempts = attempts
    session.stopping = stopping
    rank_state.journal.calls = []
    rank_state.clients.changed = {}
    previous_ledger = run_state.ledger

    record = rank_state.loop.run_round(session, evaluate)
    rank_state.journal.commit()
    rank.checksums = compute_checksums(run_state)  # the ranks compare these at the end of the command
    return _report_round(rank_state, record, previous_ledger) if rank.link.rank == 0 else None


def _report_round(rank_state: RankState, record: RoundRecord, previous_ledger: Ledger) -> RoundReport:
    session = rank_state.session
    run_state = session.run_state
    structure, tensors = extract_leaves(run_state.state_tree, Tensor)
    reported_tensors = [_prepare_for_report(tensor_number, tensor) for tensor_number, tensor in enumerate(tensors)]
    tallies = session.tallies if record.evaluated else {}
    is_on_gpu = session.federation.learner.device != HOST
    report = RoundReport(
        record=record,
        calls=rank_state.journal.calls,
        state_tree=restore_leaves(structure, reported_tensors),
        changed_clients=rank_state.clients.changed,
        ledger=None if run_state.ledger is previous_ledger else run_state.ledger,
        tallies={name: on_host(tally) for name, tally in tallies.items()},
        host_names=run_state.host_names() if is_on_gpu else (),
        reading=session.reading,
    )
    session.reading = ReadingReport()  # the time spent waiting for samples is reported only once
    return report


def _prepare_for_report(tensor_number: int, tensor: Tensor) -> Tensor | TensorPlaceholder:
    """Return a small tensor itself, and a placeholder for a large or remote one."""
    if isinstance(tensor, Remote) or tensor.nbytes > INLINE_BYTES:
        return TensorPlaceholder(tensor_number, form_of(tensor), is_sharded=isinstance(tensor, Sharded))
    return on_host(tensor)


def read_unfinished_calls(rank: Rank) -> JournalCalls:
    """Return the journal's entries of a round that failed."""
    rank_state: RankState = rank.state
    return rank_state.journal.calls


def read_tensor(rank: Rank, round: int, tensor_number: int, rows: Tensor | None) -> Tensor | None:
    """Return a tensor of the state tree before `round`, or some of its rows."""
    _, tensors = extract_leaves(_state_before(rank, round).state_tree, Tensor)
    tensor = tensors[tensor_number] if rows is None else select_rows(tensors[tensor_number], rows)
    return _gather_on_first_rank(rank.pool, tensor)


def read_clients(rank: Rank, round: int, name: str, clients: Tensor) -> Tensor | None:
    """Return one tensor of the state that these clients have before `round`."""
    client_state = _state_before(rank, round).clients.handles(clients, {name})
    return _gather_on_first_rank(rank.pool, client_state[name])


def _state_before(rank: Rank, round: int) -> RunState:
    run_state: RunState = rank.state.session.run_state
    if run_state.round != round:
        raise WorkLost("the workers no longer have the state of this round")
    return run_state


def _gather_on_first_rank(pool: RankPool, tensor: Tensor) -> Tensor | None:
    """Return the tensor's values on rank 0, and None on the others, which only contribute their parts."""
    # 1. `portable` lists the parts of the tensor. That may renew the snapshot of SPSA's model, so all ranks call it.
    recipe = portable(tensor)
    # 2. In `localise`, each rank receives the parts that it asks for, and sends those that others ask for.
    recipe_with_parts = pool.localise(recipe if pool.link.rank == 0 else None)
    # 3. Rank 0 joins them.
    values = resolve_remote(recipe_with_parts, pool.federation)
    return None if values is None else on_host(values)


def read_model(rank: Rank) -> Tensor:
    """Return the model [d] that the run would save now."""
    rank_state: RankState = rank.state
    return on_host(rank_state.loop.current_model(rank_state.session))


def read_whole_state(rank: Rank, round: int) -> Any:
    """Rescue the state tree before `round` after another rank has died. Return None if parts of it were on others."""
    if rank.state is None:
        return None
    run_state: RunState = rank.state.session.run_state
    has_client_state = run_state.clients.is_remote or run_state.clients.row_bytes > 0
    _, spread_tensors = extract_leaves(run_state.state_tree, (Sharded, NodeTensor))
    if run_state.round != round or has_client_state or spread_tensors:
        return None
    return with_leaves(fetch_remote(run_state.state_tree), Tensor, on_host)
