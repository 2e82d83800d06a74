"""The commands with which the coordinator runs rounds on the collective transport, and reads their results.

With this transport, every worker, or *rank*, runs each round on its own copy of the run's state, which it has received
in `rank_loading.py`. Each command is called on all ranks, and the coordinator receives the result of rank 0.

Between commands, a rank keeps a `RankContext`. It has the loop and the session, whose `run_state` is the rank's copy.
`context.clients` is the same store as `run_state.clients`, and notes which clients have changed.

Only the coordinator writes files. A rank's journal therefore records the *calls* of its methods, such as `event`, and
the coordinator repeats them on the run's real journal.

`run_round` reports the new *state tree*: all tensors that a round replaces, in nested dictionaries. In that report, a
large tensor is only a placeholder with its number in the tree. The `read_` commands fetch the values when the
coordinator needs them, as for a checkpoint.

A `Remote` tensor refers to values that are not at hand. Its subclasses `Sharded` and `NodeTensor` refer to rows that
only one rank keeps, such as the models of gossip peers.
"""

import pickle
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.leaves import extract_leaves, restore_leaves, with_leaves
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.remote_tensors import NodeTensor, Remote, fetch_remote, portable, resolve_remote
from fedgen.clients.sharded_tables import Sharded, form_of, select_rows
from fedgen.machine.device import HOST, on_host
from fedgen.privacy.ledger import Ledger
from fedgen.server.early_stopping import Stopping
from fedgen.server.pools.collective.rank import Rank
from fedgen.server.pools.collective.rank_messages import INLINE_BYTES
from fedgen.server.pools.pool import WorkLost
from fedgen.server.rounds.collective.checksums import compute_checksums
from fedgen.server.rounds.collective.rank_records import (
    JournalCalls,
    RankContext,
    RoundReport,
    TensorPlaceholder,
)
from fedgen.server.rounds.exchange.server_tasks import call_on_worker_gpu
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
    context: RankContext = rank.context
    session = context.session
    run_state = session.run_state
    if allow_nondeterminism:
        torch.use_deterministic_algorithms(True, warn_only=True)
    session.attempts = attempts
    session.stopping = stopping
    context.journal.calls = []
    context.clients.changed = {}
    previous_ledger = run_state.ledger

    record = context.loop.run_round(session, evaluate)
    context.journal.commit()
    rank.checksums = compute_checksums(run_state)  # the ranks compare these at the end of the command
    if not _is_first(rank):
        return None
    return _report_round(context, record, previous_ledger)


def _is_first(rank: Rank) -> bool:
    rank_number = rank.link.rank
    return rank_number == 0


def _run_state_of(rank: Rank) -> RunState:
    context: RankContext = rank.context
    return context.session.run_state


def _report_round(context: RankContext, record: RoundRecord, previous_ledger: Ledger) -> RoundReport:
    session = context.session
    run_state = session.run_state
    structure, tensors = extract_leaves(run_state.state_tree, Tensor)
    reported_tensors = [_prepare_for_report(tensor_number, tensor) for tensor_number, tensor in enumerate(tensors)]
    metric_tallies = session.tallies if record.evaluated else {}  # such as a confusion matrix
    is_on_gpu = session.federation.learner.device != HOST
    report = RoundReport(
        record=record,
        journal_calls=context.journal.calls,
        state_tree=restore_leaves(structure, reported_tensors),
        changed_clients=context.clients.changed,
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
    """Return the calls that the journal has recorded in a round that failed."""
    context: RankContext = rank.context
    return context.journal.calls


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

    A *recipe* names the parts of a remote tensor, and says how to build it from them.
    """
    recipe = portable(tensor)  # making it can change the state, which has to stay equal on all ranks
    if not _is_first(rank):
        _exchange_parts(rank, wanted=None)
        return None
    recipe_with_parts = _exchange_parts(rank, wanted=recipe)
    built_tensor: Tensor = resolve_remote(recipe_with_parts, rank.pool.federation)
    return on_host(built_tensor)


def _exchange_parts(rank: Rank, wanted: Any) -> Any:
    """Send the parts that other ranks want, and return the wanted recipe with its parts. All ranks must call this."""
    return rank.pool.localise(wanted)


def read_model(rank: Rank) -> Tensor:
    """Return the model [d] that the run would save now."""
    context: RankContext = rank.context
    return on_host(context.loop.current_model(context.session))


def call_on_gpu(rank: Rank, pickled_call: bytes) -> Any:
    """Run a pickled (function, tensors) on the GPU of one rank, and return its result on the host."""
    context: RankContext = rank.context
    function, tensors = pickle.loads(pickled_call)
    return with_leaves(call_on_worker_gpu(context.session, function, tensors), Tensor, on_host)


def read_whole_state(rank: Rank, round: int) -> Any:
    """Rescue the state tree before `round` after another rank has died. Return None if parts of it were on others."""
    if rank.context is None:
        return None
    run_state = _run_state_of(rank)
    has_client_state = run_state.clients.is_remote or run_state.clients.row_bytes > 0
    _, spread_tensors = extract_leaves(run_state.state_tree, (Sharded, NodeTensor))
    if run_state.round != round or has_client_state or spread_tensors:
        return None
    tree_with_values = fetch_remote(run_state.state_tree)  # the remaining remote tensors need no other rank
    return with_leaves(tree_with_values, Tensor, on_host)
