"""Evaluates the server's model, or those of all N gossip peers, on the server's held-out sets.

A held-out set is named by its number in `Federation.evaluations`, where the test set is 0. Each function cuts the work
into requests, runs these on the workers, and joins the results.

A *measure* is a loss or a metric function, which gives values for each sample. A *tally* is a sum of such values that
the report shows, such as a confusion matrix. A method may also have an *evaluator* of its own, as for a generator.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from fedgen.clients.evaluate import (
    EvaluationTarget,
    PeersToEvaluate,
    SampleRange,
    call_state_evaluator,
    evaluate_peers,
    evaluate_state,
)
from fedgen.contracts.method import CLIENT
from fedgen.evaluation.measure import BLOCK, finish_metric, tally_of
from fedgen.evaluation.scalars import leaves_out_batches
from fedgen.federation import Federation
from fedgen.federation.evaluation_sets import Evaluation, with_domain_means
from fedgen.parameters import Tensors
from fedgen.rows import columns_of
from fedgen.server.metric_directions import directions, worst_case_names
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.honest_clients import honest_participants
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit
from fedgen.server.rounds.undefined import SOME_BATCHES, SOME_MODELS, may_be_undefined, note_undefined
from fedgen.server.store.client_store import PIECE_BYTES
from fedgen.tracking.record import Metrics

PEERS_PER_TASK = 64
"""The number of peers that one task evaluates on a set of up to `BLOCK` samples."""


def evaluate_server(session: Session, state: Tensors) -> Metrics:
    """Metrics of a server's state. The samples are measured in blocks and put together in their order."""
    evaluations = session.federation.evaluations
    requests = []
    for number, evaluation in enumerate(evaluations):
        for samples in session.federation.evaluation_blocks(len(evaluation.y)):
            requests.append(SampleRange(number, samples, session.run_state.round))
    measures = session.federation.measures
    blocks_by_set: list[list[Tensors]] = [[] for _ in evaluations]
    for request, measured in zip(requests, session.run_evaluation(evaluate_state, requests, state), strict=True):
        blocks_by_set[request.set_number].append(measured)
        incomplete = [name for name, values in measured.items() if leaves_out_batches(measures.get(name), values)]
        note_undefined(session, map(evaluations[request.set_number].report_name, incomplete), SOME_BATCHES)
    session.tallies = {}
    # Only the test set has tallies. They get their own copy of the values, as a custom measure may work in place.
    for name, values in _join_blocks(blocks_by_set[0]).items():
        tally = tally_of(measures.get(name), values)
        if tally is not None:
            session.tallies[name] = tally
    return reduce_to_metrics(session.federation, lambda number, _: blocks_by_set[number])


def reduce_to_metrics(federation: Federation, measure: Callable[[int, Evaluation], Iterable[Tensors]]) -> Metrics:
    """Compute the metrics of all held-out sets. measure(number, set) gives the values per sample, in blocks."""
    measures = federation.measures
    metrics: dict[str, float] = {}
    for number, evaluation in enumerate(federation.evaluations):
        for name, values in _join_blocks(list(measure(number, evaluation))).items():
            metrics[evaluation.report_name(name)] = finish_metric(measures.get(name), values, evaluation.y)
    return {**with_domain_means(federation.evaluations, metrics)}


def _join_blocks(blocks: Sequence[Tensors]) -> Tensors:
    return {name: torch.cat([block[name] for block in blocks]) for name in blocks[0]}


def evaluate_all_peers(
    session: Session, state: Tensors, counted: Tensor, pending_states: Sequence[PendingState] = ()
) -> Tensors:
    """Return {metric: float64[N]} of every peer, and sum the tallies of the peers counted[k] in the session."""
    federation = session.federation
    has_local_statistics = bool(federation.learner.model.local_statistics)
    peer_count = len(state["model"])
    everyone = torch.arange(peer_count)
    state_of_peers = {name: value for name, value in state.items() if name not in federation.common_state}
    requests = []
    for number, evaluation in enumerate(federation.evaluations):
        max_peers = PEERS_PER_TASK * BLOCK // max(BLOCK, len(evaluation.y))  # fewer for a larger set
        for peer_range in columns_of(peer_count, _rows_per_task(state["model"], max_peers)):
            request = PeersToEvaluate(
                set_number=number,
                peers=peer_range,
                tallied_positions=_positions_within(counted, peer_range) if number == 0 else counted[:0],
                state=session.select_peer_state(state_of_peers, everyone[peer_range]),
                client_state=client_state_after_commit(session, everyone[peer_range], pending_states)
                if has_local_statistics
                else {},
                round=session.run_state.round,
            )
            requests.append(request)
    items = TaskItems.of(requests, [session.node_of(everyone[request.peers]) for request in requests])
    results = session.run_evaluation(evaluate_peers, items, session.shared_state(state_of_peers))
    session.tallies = {}
    metrics: Tensors = {}
    for request, result in zip(requests, results, strict=True):
        for name, values in result.metrics.items():
            metrics.setdefault(name, torch.zeros(peer_count, dtype=torch.float64))[request.peers] = values
        note_undefined(session, result.incomplete, SOME_BATCHES)
        for name, tally in result.tallies.items():
            session.tallies[name] = session.tallies.get(name, 0) + tally
    return metrics


def _rows_per_task(models: Tensor, max_rows: int) -> int:
    """Return how many rows of models[N, d] to process together: `max_rows`, or fewer if they are large."""
    return max(1, min(max_rows, PIECE_BYTES // max(1, models.shape[1] * models.itemsize)))


def _positions_within(peers: Tensor, part: slice) -> Tensor:
    """Return the positions of these peers within a slice."""
    return torch.isin(torch.arange(part.start, part.stop), peers).nonzero().flatten()


def run_method_evaluator(session: Session, state: Tensors, pending_states: Sequence[PendingState]) -> Metrics:
    """Return the method's evaluation of a server's state, given the client state that the round will commit."""
    federation = session.federation
    if federation.method.state_evaluator() is None:
        return {}
    clients = honest_participants(session.federation, session.run_state.round)
    targets = [_evaluation_target(session, number, clients, pending_states) for number in _find_whole_sets(session)]
    metrics: Metrics = {}
    for result in session.run_evaluation(call_state_evaluator, targets, state):
        metrics |= result
    return metrics


def run_method_evaluator_on_peers(session: Session, state: Tensors, pending_states: Sequence[PendingState]) -> Tensors:
    """Return the method's evaluation {metric: float64[N]} of every peer's state {name: [N, ...]}."""
    if session.federation.method.state_evaluator() is None:
        return {}
    peer_count = session.federation.experiment.data.clients
    targets = []
    for number in _find_whole_sets(session):
        for peer, as_block in enumerate(torch.arange(peer_count).split(1)):
            target = _evaluation_target(session, number, as_block, pending_states)
            targets.append(replace(target, peer=peer, state=session.select_peer_state(state, as_block)))
    items = TaskItems.of(targets, [session.node_of(torch.tensor([target.peer])) for target in targets])
    results = session.run_evaluation(call_state_evaluator, items, session.shared_state(state))
    metrics: Tensors = {}
    for target, result in zip(targets, results, strict=True):
        for name, value in result.items():
            values = metrics.setdefault(name, torch.full((peer_count,), torch.nan, dtype=torch.float64))
            values[target.peer] = value
    return metrics


def _find_whole_sets(session: Session) -> list[int]:
    """Return the numbers of the test set and the validation set, without their variants by domain or with a trigger."""
    return [
        number for number, evaluation in enumerate(session.federation.evaluations) if evaluation.variant_metrics is None
    ]


def _evaluation_target(
    session: Session, number: int, clients: Tensor, pending_states: Sequence[PendingState]
) -> EvaluationTarget:
    """Return the input of the method's evaluator for one held-out set, with the client state that it asks for."""
    needed_names = session.federation.evaluator_client_state
    state = (
        {**client_state_after_commit(session, clients, pending_states, needed_names), CLIENT: clients}
        if needed_names
        else {}
    )
    return EvaluationTarget(number, state)


def average_over_peers(session: Session, by_peer: Tensors, peers: Tensor) -> Metrics:
    """Average {metric: [N]} over these peers. If it is known which values are better, add the low end of the range."""
    lower_is_better = directions(session.federation)
    metrics: dict[str, float] = {}
    for name, values in by_peer.items():
        counted_values = values[peers]
        is_defined = ~counted_values.isnan()
        if is_defined.any() and not is_defined.all() and may_be_undefined(session.federation, name):
            note_undefined(session, [name], SOME_MODELS)
            counted_values = counted_values[is_defined]
        metrics[name] = float(counted_values.mean())
        spread_names = worst_case_names(name)
        if name in lower_is_better and spread_names:
            p10_name, worst_name = spread_names
            sign = -1 if lower_is_better[name] else 1
            metrics[p10_name] = sign * float((sign * counted_values).quantile(0.1))
            metrics[worst_name] = sign * float((sign * counted_values).min())
    return {**with_domain_means(session.federation.evaluations, metrics)}
