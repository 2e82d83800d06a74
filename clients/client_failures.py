"""Calls the method for the clients of a block, so that a client that raises an exception fails alone."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from fedgen.aggregation.admission import (
    check_update,
)
from fedgen.basics.debugging import raise_if_debugging
from fedgen.basics.leaves import with_leaves
from fedgen.contracts import Block, Broadcast, Method, Update
from fedgen.contracts.exchange import NOT_REPORTED
from fedgen.contracts.reply import to_private_form
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.return_checks import check_return_type
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.federation.poisoning_check import poison_mixes_clients
from fedgen.machine.device import HOST, download, gpu_errors, on_host
from fedgen.machine_faults import check_machine
from fedgen.parameters import Tensors
from fedgen.privacy.release import apply_to_sent, private_parts


def train_survivors(
    federation: Federation, broadcast: Broadcast, block: Block
) -> tuple[Update, Block, dict[int, str], int]:
    """Train a block, and leave out the clients that fail.

    Usually the clients train together. If that raises an exception, they train one by one, and those that raise again
    have failed. Errors of the experiment or the machine are not attributed to a client: they end or repeat the block.

    Returns:
        The update and the block of the surviving clients, {failed client: reason}, and the number of DP-SGD steps that
        a client has taken. Those of a discarded attempt do not count. The update's metrics may still be on a GPU.
    """
    earlier_steps = federation.dp_sgd_steps_so_far
    try:
        with gpu_errors():
            # A custom attack may poison a client's samples depending on the other clients of its block. The result must
            # not depend on the blocks, so such clients train one by one too.
            can_train_together = not poison_mixes_clients(federation, block, part_of=_select_clients)
            if can_train_together:
                update = _compute_update(federation, broadcast, block)
                return update, block, {}, federation.dp_sgd_steps_so_far - earlier_steps
    except FedgenError:
        raise
    except Exception as error:
        raise_if_bug()  # in tests, a bug of fedgen's own is not taken for a client's failure
        raise_if_debugging(error)  # a debugger should stop at the first exception
    return _train_one_by_one(federation, broadcast, block)


def read_results[Results](federation: Federation, results: Results) -> Results:
    """Move the small results of local training to the host. The wait for a GPU counts as training time."""
    if federation.learner.device == HOST:
        return results
    with federation.readers.training(), gpu_errors():
        return download(results)


def _train_one_by_one(
    federation: Federation, broadcast: Broadcast, block: Block
) -> tuple[Update, Block, dict[int, str], int]:
    updates = []
    surviving_positions = []
    failed = {}
    steps_per_client = 0
    for position, client in enumerate(block.clients.tolist()):
        client_block = _select_clients(block, torch.tensor([position]))
        earlier_steps = federation.dp_sgd_steps_so_far
        try:
            with gpu_errors():
                updates.append(_compute_update(federation, broadcast, client_block))
            surviving_positions.append(position)
        except FedgenError:
            raise
        except Exception as error:
            raise_if_bug()
            check_machine(error)  # raises if this machine lacks a package or a file, which is not the client's fault
            failed[client] = format_exception(error)
        steps_per_client = max(steps_per_client, federation.dp_sgd_steps_so_far - earlier_steps)
    survivors = _select_clients(block, torch.tensor(surviving_positions, dtype=torch.int64))
    if updates:
        return _join_updates(updates), survivors, failed, steps_per_client
    layout = broadcast.reply_layout
    no_rows = torch.empty(0, layout.size, dtype=layout.dtype, device=block.start.device)
    return Update(rows=no_rows, weights=torch.empty(0, dtype=torch.float64)), survivors, failed, steps_per_client


def _compute_update(federation: Federation, broadcast: Broadcast, block: Block) -> Update:
    """Return the clients' update after any privacy mechanism, with its weights on the host."""
    with federation.readers.training():
        update = _call_method(federation, broadcast, block)
    weights = on_host(update.weights)
    mechanism_context = federation.mechanism_context(
        block.clients, weights, broadcast.reply_layout, block.round, broadcast.everyone, broadcast.reduce
    )
    rows = to_private_form(update.rows, private_parts(broadcast, federation.run_info, federation.method.layout))
    return replace(update, rows=apply_to_sent(federation.privacy_mechanism, rows, mechanism_context), weights=weights)


def _call_method(federation: Federation, broadcast: Broadcast, block: Block) -> Update:
    """Call the method. If Byzantine clients have one of their own, they and the honest ones train separately."""

    def train(method: Method, clients_block: Block) -> Update:
        poisoned_block = federation.poisoned(clients_block)
        with federation.guard_frozen():
            result = method.client_update(broadcast, poisoned_block)
            update = check_return_type(result, Update, method, "client_update")
        check_update(update, broadcast.reply_layout, len(clients_block.clients))
        return update

    is_byzantine = federation.byzantine_among(block.clients, block.round)
    if federation.attackers_method is federation.method or not is_byzantine.any():
        return train(federation.method, block)
    if is_byzantine.all():
        return train(federation.attackers_method, block)
    honest_positions = (~is_byzantine).nonzero().flatten()
    attacker_positions = is_byzantine.nonzero().flatten()
    honest_update = train(federation.method, _select_clients(block, honest_positions))
    attacker_update = train(federation.attackers_method, _select_clients(block, attacker_positions))
    block_order = torch.cat([honest_positions, attacker_positions]).argsort()
    return with_leaves(_join_updates([honest_update, attacker_update]), Tensor, lambda values: values[block_order])


def _select_clients(block: Block, positions: Tensor) -> Block:
    return replace(
        block,
        clients=block.clients[positions],
        start=block.start[positions],
        samples=replace(block.samples, index=block.samples.index[positions]),
        counts=block.counts[positions],
        client_state={name: value[positions] for name, value in block.client_state.items()},
    )


def _join_updates(updates: Sequence[Update]) -> Update:
    client_counts = [len(update.rows) for update in updates]
    return Update(
        rows=torch.cat([update.rows for update in updates]),
        weights=torch.cat([update.weights for update in updates]),
        client_state=_join_by_name([update.client_state for update in updates], client_counts, fill_value=0),
        metrics=_join_by_name([update.metrics for update in updates], client_counts, fill_value=NOT_REPORTED),
        extras={client: data for update in updates for client, data in update.extras.items()},
    )


def _join_by_name(groups: Sequence[Tensors], client_counts: Sequence[int], fill_value: float) -> Tensors:
    """Concatenate the {name: [clients, ...]} of groups of clients. A group that lacks a name gets `fill_value`."""
    examples = {name: value for group in groups for name, value in group.items()}
    joined = {}
    for name, example in examples.items():
        values = []
        for group, client_count in zip(groups, client_counts, strict=True):
            if name in group:
                values.append(group[name])
            else:
                values.append(example.new_full((client_count, *example.shape[1:]), fill_value))
        joined[name] = torch.cat(values)
    return joined
