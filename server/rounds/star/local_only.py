"""The loop of clients that train alone. It evaluates their own models, as there is no global one.

Each client's model is scored on the server's held-out sets, by the same task as the model of a gossip peer. A *tally*
is a sum behind a metric that the report shows, such as a confusion matrix.
"""

from collections.abc import Sequence
from pathlib import Path

import torch

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import PeersMetrics, PeersToEvaluate, StateToEvaluate, evaluate_peers
from fedgen.federation import Federation
from fedgen.parameters import Tensors, canonical
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.honest_clients import without_away
from fedgen.server.rounds.metrics.client_tests import evaluate_clients
from fedgen.server.rounds.metrics.held_out_evaluation import TEST_SET, average_over_peers, join_peer_metrics
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.store.checkpoint import RunState
from fedgen.tracking.record import Metrics


class LocalLoop(StarLoop):
    """Server-based rounds whose held-out metrics are statistics over the clients' models, as in gossip."""

    def evaluate_state(self, session: Session, state: Tensors, pending_states: Sequence[PendingState]) -> Metrics:
        """Evaluate the clients' models on the workers, with the client state that this round has yet to commit."""
        federation = session.federation
        candidates = federation.cross_evaluated  # all clients, or a sample if scoring all would take too long
        scored_clients = without_away(federation, candidates, session.run_state.round)
        all_blocks = federation.cohort(round=0, everyone=True)  # the same in every round
        blocks = [clients[torch.isin(clients, scored_clients)] for clients in all_blocks]
        blocks = [clients for clients in blocks if len(clients)]

        def with_client_state(clients: torch.Tensor) -> BlockClients:
            return BlockClients(clients, client_state=client_state_after_commit(session, clients, pending_states))

        # On a cluster, each block is evaluated on the node that has its client state.
        nodes = [session.node_of(clients) for clients in blocks] if session.pool.remote else []
        block_inputs = TaskItems.of_blocks(blocks, with_client_state, nodes)
        next_round = session.run_state.round + 1  # the models are those with which the clients would begin it
        shared_inputs = StateToEvaluate(round=next_round, state=session.shared_state(state))
        results = session.run_evaluation(evaluate_own_models, block_inputs, shared_inputs)  # one task for each block
        by_client = join_peer_metrics(session, blocks, results, federation.run_info.clients)
        return average_over_peers(session, by_client, scored_clients) | evaluate_clients(session, state, pending_states)

    def write_model(self, path: Path, federation: Federation, run_state: RunState, metadata: dict[str, str]) -> None:
        """Write nothing: the clients' models are in the checkpoint."""


def evaluate_own_models(
    federation: Federation, evaluated: StateToEvaluate, block_clients: BlockClients
) -> PeersMetrics:
    """Evaluate the models of a block of clients on all held-out sets, with the tallies of the test set."""
    block = federation.block(
        block_clients.clients, evaluated.state["model"], block_clients.client_state, evaluated.round
    )
    models = {"model": canonical(federation.method.personalised_models(block))}
    everyone = torch.arange(len(block_clients.clients))
    nobody = everyone[:0]
    results_by_set = []
    metrics: Tensors = {}
    incomplete: tuple[str, ...] = ()
    for set_number in range(len(federation.evaluations)):
        request = PeersToEvaluate(
            set_number=set_number,
            peers=slice(None),  # all rows of `models`
            tallied_positions=everyone if set_number == TEST_SET else nobody,
            state=models,
            client_state=block.client_state,
            round=evaluated.round - 1,  # the round that has just ended
        )
        result = evaluate_peers(federation, models, request)
        results_by_set.append(result)
        metrics |= result.metrics
        incomplete += result.incomplete
    return PeersMetrics(metrics, results_by_set[TEST_SET].tallies, incomplete)
