"""The commands with which the coordinator runs rounds on the collective transport, and reads their results.

With this transport, every worker, or *rank*, runs each round on its own copy of the run's state, which it has received
in `rank_loading.py`. Each command is called on all ranks, and the coordinator receives the result of rank 0.

Between commands, a rank keeps a `RankState` as `rank.state`. It has the loop and the session, whose `run_state` is the
rank's copy.

`run_round` reports the new *state tree*: all tensors that a round replaces, in nested dictionaries. In that report, a
large tensor is only a placeholder with its number in the tree. The `read_` commands fetch the values when the
coordinator needs them, as for a checkpoint.

A `Remote` tensor refers to values that are not at hand. Its subclasses `Sharded` and `NodeTensor` refer to rows that
only one rank keeps, such as the models of gossip peers.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import extract_leaves, restore_leaves, with_leaves
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.remote import NodeTensor, Remote, fetch_remote, portable, resolve_remote
from fedgen.clients.sharded import Sharded, form_of, select_rows
from fedgen.machine.device import HOST, on_host
from fedgen.privacy.ledger import Ledger
from fedgen.server.early_stopping import Stopping
from fedgen.server.pools.pool import WorkLost
from fedgen.server.pools.rank import Rank
from fedgen.server.pools.rank_messages import INLINE_BYTES
from fedgen.server.rounds.checksums import compute_checksums
from fedgen.server.rounds.rank_records import (
    JournalCalls,
    RankState,
    RoundReport,
    TensorPlaceholder,
)
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import RoundRecord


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
    if not _is_first(rank):
        return None
    return _report_round(rank_state, record, previous_ledger)


def _is_first(rank: Rank) -> bool:
    rank_number = rank.link.rank
    return rank_number == 0


def _run_state_of(rank: Rank) -> RunState:
    rank_state: RankState = rank.state
    return rank_state.session.run_state


def _report_round(rank_state: RankState, record: RoundRecord, previous_ledger: Ledger) -> RoundReport:
    session = rank_state.session
    run_state = session.run_state
    structure, tensors = extract_leaves(run_state.state_tree, Tensor)
    reported_tensors = [_prepare_for_report(tensor_number, tensor) for tensor_number, tensor in enumerate(tensors)]
    metric_tallies = session.tallies if record.evaluated else {}  # such as a confusion matrix
    is_on_gpu = session.federation.learner.device != HOST
    report = RoundReport(
        record=record,
        journal_calls=rank_state.journal.calls,
        state_tree=restore_leaves(structure, reported_tensors),
        changed_clients=rank_state.clients.changed,
        ledger=None if run_state.ledger is previous_ledger else run_state.ledger,
        metric_tallies={name: on_host(tally) for name, tally in metric_tallies.items()},
        tensors_on_host=run_state.host_names() if is_on_gpu else (),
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
    return _gather_on_first_rank(rank, tensor)


def read_clients(rank: Rank, round: int, name: str, clients: Tensor) -> Tensor | None:
    """Return one tensor of the state that these clients have before `round`."""
    client_store = _state_before(rank, round).clients
    unfetched_rows = client_store.handles(clients, {name})[name]
    return _gather_on_first_rank(rank, unfetched_rows)


def _state_before(rank: Rank, round: int) -> RunState:
    run_state = _run_state_of(rank)
    if run_state.round != round:
        raise WorkLost("the workers no longer have the state of this round")
    return run_state


def _gather_on_first_rank(rank: Rank, tensor: Tensor) -> Tensor | None:
    """Return the tensor's values on rank 0, and None on the others, which only contribute their parts.

    A *recipe* says how to build a remote tensor from its parts. In `localise`, each rank receives the parts that it
    asks for, and sends those that others ask for.
    """
    recipe = portable(tensor)  # all ranks make it, because that may renew the snapshot of SPSA's model
    if not _is_first(rank):
        rank.pool.localise(None)  # asks for nothing
        return None
    recipe_with_parts = rank.pool.localise(recipe)
    return on_host(resolve_remote(recipe_with_parts, rank.pool.federation))


def read_model(rank: Rank) -> Tensor:
    """Return the model [d] that the run would save now."""
    rank_state: RankState = rank.state
    return on_host(rank_state.loop.current_model(rank_state.session))


def read_whole_state(rank: Rank, round: int) -> Any:
    """Rescue the state tree before `round` after another rank has died. Return None if parts of it were on others."""
    if rank.state is None:
        return None
    run_state = _run_state_of(rank)
    has_client_state = run_state.clients.is_remote or run_state.clients.row_bytes > 0
    _, spread_tensors = extract_leaves(run_state.state_tree, (Sharded, NodeTensor))
    if run_state.round != round or has_client_state or spread_tensors:
        return None
    return with_leaves(fetch_remote(run_state.state_tree), Tensor, on_host)
