"""The client state that a round has computed, but not yet committed.

A round that fails must change nothing, so it commits at its end. Its evaluation needs the new state before that.

On a cluster, a tensor of client state may be `Sharded`: it then only refers to rows that stay on the nodes.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.sharded_tables import Sharded, as_sharded, select_rows, write_rows
from fedgen.machine.device import HOST, on_host
from fedgen.parameters import Tensors
from fedgen.server.rounds.session import Session
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True)
class PendingState:
    """The new client state of one block of n clients, of which k were admitted.

    Attributes:
        clients: [k], the admitted clients.
        rows: [k], their rows in `state`.
        state: {name: [n, ...]}, the state of the whole block.
    """

    clients: Tensor
    rows: Tensor
    state: Tensors

    @classmethod
    def of(cls, report: BlockReport, admitted: Tensor) -> PendingState:
        """Select the admitted clients of a block."""
        rows = torch.isin(report.clients, admitted).nonzero().flatten()
        return cls(report.clients[rows], rows, report.client_state)

    def locate(self, clients: Tensor) -> tuple[Tensor, Tensor]:
        """Find those of `clients` that this block has admitted. Return their positions in `clients` and in `state`."""
        _, among_clients, among_admitted = np.intersect1d(clients.numpy(), self.clients.numpy(), return_indices=True)
        return torch.from_numpy(among_clients), self.rows[among_admitted]


def commit_clients(run_state: RunState, reports: list[BlockReport], admitted: Tensor | None = None) -> None:
    """Move the client state from these reports into the run state: that of the `admitted` clients, or else of all.

    Each report in the list is replaced by one without state, which frees a block's copy before the next one is made.
    """
    for number, report in enumerate(reports):
        state = report.client_state
        if not state:
            continue
        if admitted is None:
            is_admitted = torch.ones_like(report.clients, dtype=torch.bool)
        else:
            is_admitted = torch.isin(report.clients, admitted)
        if not is_admitted.all():
            admitted_rows = is_admitted.nonzero().flatten()
            state = {name: select_rows(value, admitted_rows) for name, value in state.items()}
        run_state.clients.commit(report.clients[is_admitted], state)
        reports[number] = replace(report, client_state={})


def client_state_after_commit(
    session: Session, clients: Tensor, pending_states: Sequence[PendingState], names: Collection[str] | None = None
) -> Tensors:
    """Return the state {name: [k, ...]} that clients[k] will have after the commit; zeros if they have none.

    Each tensor is where the store keeps it: on the nodes, on the GPU or on the host.
    """
    stored = session.run_state.clients.handles(clients, names)  # rows on the nodes are not fetched
    state = {name: _copy_rows(value) for name, value in stored.items()}
    for pending in pending_states:
        target_rows, source_rows = pending.locate(clients)
        for name, value in pending.state.items():
            if names is not None and name not in names:
                continue
            if name not in state:
                state[name] = _zero_rows(len(clients), like=value)
            elif isinstance(value, Sharded):  # only a sharded tensor can take these rows without fetching them
                state[name] = as_sharded(state[name])
            rows = select_rows(value, source_rows)
            write_rows(state[name], target_rows, on_host(rows) if state[name].device == HOST else rows)
    return state


def _copy_rows(rows: Tensor) -> Tensor:
    return rows.copy_references() if isinstance(rows, Sharded) else rows.clone()


def _zero_rows(count: int, like: Tensor) -> Tensor:
    shape = (count, *like.shape[1:])
    if isinstance(like, Sharded):
        return Sharded.zeros((shape, like.dtype))
    return torch.zeros(shape, dtype=like.dtype)
