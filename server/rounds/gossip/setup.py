"""The exchanges that a gossip method needs before round 0, such as GGEUR's exchange of statistics.

Every reply is forwarded through the whole network, so all peers receive the same ones. Such an exchange is therefore
computed once, as if there were a server.
"""

from dataclasses import replace

import torch
from torch import Tensor

from fedgen.clients.remote_tensors import move_tensor
from fedgen.clients.sharded_tables import as_sharded
from fedgen.contracts import Broadcast
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.rounds.end_of_round import RoundResult, finish_round
from fedgen.server.rounds.exchange.exchange import exchange
from fedgen.server.rounds.gossip.peer_clock import PeerClock
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.rounds.loop import Stopwatch
from fedgen.server.rounds.metrics.client_tests import evaluate_clients
from fedgen.server.rounds.metrics.held_out_evaluation import average_over_peers, evaluate_all_peers
from fedgen.server.rounds.metrics.training_metrics import average_training_metrics
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import Metrics, RoundRecord, Traffic


def run_setup_exchange(
    session: Session, broadcast: Broadcast, blocks: list[Tensor], evaluate: bool, stopwatch: Stopwatch
) -> RoundRecord:
    """Run and commit one exchange with the peers of `blocks`."""
    if not blocks:
        raise FedgenError("all peers are away during the setup; let faults.churn_rounds begin at 0 or later")
    federation = session.federation
    run_state = session.run_state
    model_of_first_peer = broadcast.start[0]  # stands in for the global model
    outcome = exchange(session, replace(broadcast, start=model_of_first_peer), blocks)
    stopwatch.lap("train")
    updated = federation.method.server_update(run_state.state, outcome.inbox, run_state.round)
    # The tensors stay on their devices, and only get the standard memory layout.
    state = {name: move_tensor(value, value.device) for name, value in updated.items()}
    if session.pool.remote:
        state = shard_state(federation, state)
    stopwatch.lap("aggregate")

    def measure(state: Tensors) -> tuple[Metrics, Tensors]:
        honest = honest_participants(federation, run_state.round)
        by_peer = evaluate_all_peers(session, state, honest, outcome.pending_states)
        metrics = average_over_peers(session, by_peer, honest)
        metrics |= evaluate_clients(session, state, outcome.pending_states)
        recorded_by_peer: Tensors = {}  # the record of a setup exchange lists no single peers
        return metrics, recorded_by_peer

    result = RoundResult(
        state=state,
        broadcast=broadcast,
        inbox=outcome.inbox,
        asked=torch.cat(blocks),
        reports=outcome.reports,
        counts=outcome.counts,
        metrics=average_training_metrics(session, outcome.reports, weighted=True),
        commit=outcome.commit,
    )
    # Every reply crosses every edge once.
    reply_bytes = broadcast.reply_layout.size * broadcast.reply_layout.dtype.itemsize
    replies = outcome.counts["admitted"] + outcome.counts["rejected"]
    edge_count = federation.network.graph(0).in_weights.nnz
    messages = replies * edge_count
    traffic = Traffic(up=reply_bytes * messages, down=reply_bytes * messages)
    record = finish_round(session, result, measure, stopwatch, is_due=evaluate, bytes=traffic, messages=messages)
    simulated_clock = PeerClock(session)
    simulated_clock.wait_for_setup(reply_bytes * replies)
    return simulated_clock.commit(record)


def shard_state(federation: Federation, state: Tensors) -> Tensors:
    """Convert a state to the form for a cluster, in which the peers' rows may lie on different nodes."""
    return {name: value if name in federation.common_state else as_sharded(value) for name, value in state.items()}
