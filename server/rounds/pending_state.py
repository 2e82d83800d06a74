"""The client state that a round has computed, but not yet committed.

A round that fails must change nothing, so it commits at its end. Its evaluation needs the new state before that.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport
from fedgen.clients.sharded import Sharded, as_sharded, place, prune_pages, select_rows
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors
from fedgen.server.rounds.loop import Session
from fedgen.server.store.checkpoint import RunState


@dataclass(frozen=True)
class PendingState:
    """State that a round will commit: that of clients[k] is in the rows[k] of state {name: [n, ...]}."""

    clients: Tensor
    rows: Tensor
    state: Tensors

    @classmethod
    def of(cls, report: BlockReport, admitted: Tensor) -> PendingState:
        """Select the admitted clients of a block."""
        rows = torch.isin(report.clients, admitted).nonzero().flatten()
        return cls(report.clients[rows], rows, report.client_state)


def commit_clients(run_state: RunState, reports: list[BlockReport], admitted: Tensor | None = None) -> None:
    """Keep the client state of these reports, of admitted clients only if given, and take it out of the reports."""
    for number, report in enumerate(reports):
        state = report.client_state
        if not state:
            continue
        is_admitted = torch.isin(report.clients, report.clients if admitted is None else admitted)
        if not is_admitted.all():
            admitted_rows = is_admitted.nonzero().flatten()
            state = {name: select_rows(value, admitted_rows) for name, value in state.items()}
        run_state.clients.commit(report.clients[is_admitted], state)
        reports[number] = replace(report, client_state={})  # frees it: two copies of one block, not of all


def state_after(
    session: Session, clients: Tensor, block_states: Sequence[PendingState], names: Collection[str] | None = None
) -> Tensors:
    """Return the state {name: [k, ...]} that clients[k] will have after the commit; zeros if they have none."""
    stored = session.run_state.clients.handles(clients, names)
    state = {
        name: prune_pages(value) if isinstance(value, Sharded) else value.clone() for name, value in stored.items()
    }
    for block in block_states:
        _, target_rows, in_block = np.intersect1d(clients.numpy(), block.clients.numpy(), return_indices=True)
        for name, value in block.state.items():
            if names is not None and name not in names:
                continue
            if name not in state:
                state[name] = _zero_rows(len(clients), like=value)
            elif isinstance(value, Sharded):
                state[name] = as_sharded(state[name])
            place(state[name], torch.from_numpy(target_rows), on_host(select_rows(value, block.rows[in_block])))
    return state


def _zero_rows(count: int, like: Tensor) -> Tensor:
    shape = (count, *like.shape[1:])
    if isinstance(like, Sharded):
        return Sharded.zeros((shape, like.dtype))
    return torch.zeros(shape, dtype=like.dtype)
