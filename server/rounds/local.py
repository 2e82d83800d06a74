"""The loop of clients that train alone. It evaluates their own models, as there is no global one."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import Measuring, PeersMetrics, PeersPart, evaluate_peers
from fedgen.federation import Federation
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import Placed
from fedgen.server.rounds.client_tests import evaluate_clients
from fedgen.server.rounds.loop import PendingState, Session, state_after
from fedgen.server.rounds.measures import Metrics, summary
from fedgen.server.rounds.star import StarLoop
from fedgen.server.store.checkpoint import RunState


class LocalLoop(StarLoop):
    """Server-based rounds whose held-out metrics are statistics over the clients' models, as in gossip."""

    def evaluate_state(
        self, session: Session, state: Tensors, kept: Sequence[PendingState], reported: Metrics
    ) -> Metrics:
        federation = session.federation
        scored = federation.cross_evaluated
        blocks = [clients[torch.isin(clients, scored)] for clients in federation.cohort(0, everyone=True)]
        blocks = [clients for clients in blocks if len(clients)]
        items = Placed.of_blocks(
            blocks,
            lambda clients: BlockClients(clients, state_after(session, clients, kept), None),
            [*map(session.node_of, blocks)] if session.pool.remote else (),
        )
        measuring = Measuring(session.run_state.round + 1, session.shared_state(state))
        values: Tensors = {}
        session.tallies = {}
        for clients, result in zip(blocks, session.evaluated(evaluate_own_models, items, measuring), strict=True):
            for name, value in result.metrics.items():
                values.setdefault(name, torch.zeros(federation.run_info.clients, dtype=torch.float64))[clients] = value
            for name, tally in result.tallies.items():
                session.tallies[name] = session.tallies.get(name, 0) + tally
        return summary(session, values, scored) | evaluate_clients(session, state, kept)

    def write_model(self, path: Path, federation: Federation, run_state: RunState, metadata: dict[str, str]) -> None:
        """Write nothing: the clients' models are in the checkpoint."""


def evaluate_own_models(federation: Federation, measuring: Measuring, block_clients: BlockClients) -> PeersMetrics:
    """Evaluate the models of a block of clients on all held-out sets, with the tallies of the test set."""
    block = federation.block(
        block_clients.clients, measuring.state["model"], block_clients.client_state, measuring.round
    )
    models = {"model": canonical(federation.method.personalised_models(block))}
    everyone = torch.arange(len(block_clients.clients))
    results = [
        evaluate_peers(federation, models, PeersPart(number, slice(None), everyone[:0] if number else everyone, models))
        for number in range(len(federation.evaluations))
    ]
    return PeersMetrics({name: value for each in results for name, value in each.metrics.items()}, results[0].tallies)
