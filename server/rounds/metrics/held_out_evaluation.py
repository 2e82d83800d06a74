"""Evaluates the server's model, or those of all N gossip peers, on the server's held-out sets.

A held-out set is named by its number in `Federation.evaluations`. Each function cuts the work into requests, runs these
on the workers, and joins the results.

A *measure* is a loss or a metric function, which gives values for each sample. A *tally* is a sum of such values that
the report shows, such as a confusion matrix. Only the test set has tallies.
"""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from fedgen.clients.evaluate import PeersMetrics, PeersToEvaluate, SampleRange, evaluate_peers, evaluate_state, state_of
from fedgen.evaluation.measure import BLOCK, finish_metric, tally_of
from fedgen.evaluation.metric_names import MetricName
from fedgen.evaluation.scalars import leaves_out_batches
from fedgen.federation import Federation
from fedgen.federation.data.evaluation_sets import Evaluation, with_domain_means
from fedgen.parameters import Tensors, canonical
from fedgen.server.metric_directions import directions, worst_case_names
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.metrics.undefined_metrics import (
    FOR_SOME_BATCHES,
    FOR_SOME_PARTICIPANTS,
    may_be_undefined,
    note_undefined,
)
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit
from fedgen.server.rounds.session import Session
from fedgen.server.store.per_client.client_store import PIECE_BYTES
from fedgen.tracking.record import Metrics

PEERS_PER_TASK = 64
"""The number of peers that one task evaluates on a set of up to `BLOCK` samples."""

TEST_SET = 0
"""The number of the test set."""


def evaluate_server(session: Session, state: Tensors) -> Metrics:
    """Return the metrics of a server's state, and keep its tallies in the session."""
    blocks_by_set = _measure_samples(session, state)
    session.tallies = {}
    # `_join_blocks` copies. The tallies and the metrics each call it, as a custom measure may change its input.
    for name, values in _join_blocks(blocks_by_set[TEST_SET]).items():
        tally = tally_of(session.federation.measures.get(name), values)
        if tally is not None:
            session.tallies[name] = tally
    return reduce_to_metrics(session.federation, blocks_of_set=lambda set_number, _: blocks_by_set[set_number])


def evaluate_mean_model(session: Session, state: Tensors, peers: Tensor) -> Metrics:
    """Return the metrics of the mean of these peers' models."""
    from fedgen.server.rounds.gossip.peer_statistics import mean_row

    federation = session.federation
    models = federation.for_evaluation(state)["model"]
    mean = session.peer_storage.to_rows(models, peers).map(mean_row).collect()[0]
    tables = {
        name: value for name, value in state.items() if name not in ("model", federation.method_traits.running_mean)
    }
    mean_state = {**state_of(federation, tables, int(peers[0])), "model": canonical(mean)}
    blocks_by_set = _measure_samples(session, mean_state)
    metrics = reduce_to_metrics(federation, blocks_of_set=lambda set_number, _: blocks_by_set[set_number])
    return {str(MetricName.of(name).over("mean_model")): value for name, value in metrics.items()}


def _measure_samples(session: Session, state: Tensors) -> list[list[Tensors]]:
    """Return {measure: its value for each sample}, indexed by the held-out set and then by the block of its samples."""
    evaluations = session.federation.evaluations
    requests = []
    for set_number, evaluation in enumerate(evaluations):
        for samples in session.federation.evaluation_blocks(len(evaluation.y)):
            requests.append(SampleRange(set_number, samples, session.run_state.round))
    measures = session.federation.measures
    blocks_by_set: list[list[Tensors]] = [[] for _ in evaluations]
    for request, measured in zip(requests, session.run_evaluation(evaluate_state, requests, state), strict=True):
        blocks_by_set[request.set_number].append(measured)
        # Warn of the metrics that were undefined for some batches.
        incomplete = [name for name, values in measured.items() if leaves_out_batches(measures.get(name), values)]
        reported_names = [evaluations[request.set_number].report_name(name) for name in incomplete]
        note_undefined(session, reported_names, FOR_SOME_BATCHES)
    return blocks_by_set


def reduce_to_metrics(federation: Federation, blocks_of_set: Callable[[int, Evaluation], Iterable[Tensors]]) -> Metrics:
    """Compute the metrics of all held-out sets.

    blocks_of_set(number, set) gives {measure: its value for each sample} for each block of that set's samples.
    """
    measures = federation.measures
    metrics: dict[str, float] = {}
    for set_number, evaluation in enumerate(federation.evaluations):
        for name, values in _join_blocks(list(blocks_of_set(set_number, evaluation))).items():
            metrics[evaluation.report_name(name)] = finish_metric(measures.get(name), values, evaluation.y)
    return {**with_domain_means(federation.evaluations, metrics)}


def _join_blocks(blocks: Sequence[Tensors]) -> Tensors:
    return {name: torch.cat([block[name] for block in blocks]) for name in blocks[0]}


def evaluate_all_peers(
    session: Session, state: Tensors, tallied_peers: Tensor, pending_states: Sequence[PendingState] = ()
) -> Tensors:
    """Return {metric: float64[N]} of every peer, and keep the sum of some peers' tallies in the session.

    Args:
        session: The running federation.
        state: The state of all peers.
        tallied_peers: int64[k], the indices of the peers whose tallies the report shows.
        pending_states: The client state that the round will commit.
    """
    federation = session.federation
    peer_count = len(state["model"])
    # Evaluation needs only the tables, which are the tensors with a row per peer. A table in this process is sent whole
    # to every worker. Of one that is spread over a cluster, each request carries the rows of its own peers.
    tables = {name: value for name, value in state.items() if name not in federation.common_state}
    whole_tables = session.shared_state(tables)
    requests = _build_peer_requests(session, tables, tallied_peers, pending_states)
    everyone = torch.arange(peer_count)
    blocks = [everyone[request.peers] for request in requests]
    items = TaskItems.of(requests, nodes=[session.node_of(peers) for peers in blocks])
    results = session.run_evaluation(evaluate_peers, items, whole_tables)
    return join_peer_metrics(session, blocks, results, peer_count)


def _build_peer_requests(
    session: Session, tables: Tensors, tallied_peers: Tensor, pending_states: Sequence[PendingState]
) -> list[PeersToEvaluate]:
    """Return one request for each held-out set and each range of peers."""
    federation = session.federation
    has_local_statistics = bool(federation.learner.model.local_statistics)
    peer_count = len(tables["model"])
    everyone = torch.arange(peer_count)
    nobody = everyone[:0]
    requests = []
    for set_number, evaluation in enumerate(federation.evaluations):
        peers_per_task = _choose_peers_per_task(tables["model"], sample_count=len(evaluation.y))
        tallied_on_set = tallied_peers if set_number == TEST_SET else nobody
        for first in range(0, peer_count, peers_per_task):
            peer_range = slice(first, min(first + peers_per_task, peer_count))
            peers = everyone[peer_range]
            request = PeersToEvaluate(
                set_number=set_number,
                peers=peer_range,
                tallied_positions=torch.isin(peers, tallied_on_set).nonzero().flatten(),
                state=session.select_peer_state(tables, peers),
                client_state=client_state_after_commit(session, peers, pending_states) if has_local_statistics else {},
                round=session.run_state.round,
            )
            requests.append(request)
    return requests


def join_peer_metrics(session: Session, blocks: list[Tensor], results: list[PeersMetrics], peer_count: int) -> Tensors:
    """Return {metric: float64[N]}, with 0 for peers outside the blocks, and sum the tallies in the session."""
    by_peer: Tensors = {}
    session.tallies = {}
    for peers, result in zip(blocks, results, strict=True):
        for name, values in result.metrics.items():
            if name not in by_peer:
                by_peer[name] = torch.zeros(peer_count, dtype=torch.float64)
            by_peer[name][peers] = values
        note_undefined(session, result.incomplete, FOR_SOME_BATCHES)
        for name, tally in result.tallies.items():
            session.tallies[name] = session.tallies.get(name, 0) + tally
    return by_peer


def _choose_peers_per_task(models: Tensor, sample_count: int) -> int:
    """Return how many of models[N, d] a task evaluates: `PEERS_PER_TASK`, or fewer for a large set or large models."""
    limit_by_samples = PEERS_PER_TASK * BLOCK // max(BLOCK, sample_count)
    model_bytes = models.shape[1] * models.itemsize
    limit_by_memory = PIECE_BYTES // max(1, model_bytes)
    return max(1, min(limit_by_samples, limit_by_memory))


def average_over_peers(session: Session, by_peer: Tensors, peers: Tensor) -> Metrics:
    """Average {metric: [N]} over these peers. If the direction is known, add the worst and the percentiles."""
    lower_is_better = directions(session.federation)
    metrics: dict[str, float] = {}
    for name, values in by_peer.items():
        counted_values = values[peers]
        is_defined = ~counted_values.isnan()
        if is_defined.any() and not is_defined.all() and may_be_undefined(session.federation, name):
            note_undefined(session, [name], FOR_SOME_PARTICIPANTS)
            counted_values = counted_values[is_defined]
        metrics[name] = float(counted_values.mean())
        further_names = worst_case_names(name)  # such as "p10_accuracy" and "worst_accuracy"; none for a loss
        if name in lower_is_better and further_names:
            p10_name, worst_name = further_names
            sign = -1 if lower_is_better[name] else 1
            scores = sign * counted_values  # a higher score is always better
            metrics[p10_name] = float(counted_values.quantile(0.1))
            if lower_is_better[name]:
                metrics[str(MetricName.of(name).over("p90"))] = float(counted_values.quantile(0.9))
            metrics[worst_name] = sign * float(scores.min())
    return {**with_domain_means(session.federation.evaluations, metrics)}
