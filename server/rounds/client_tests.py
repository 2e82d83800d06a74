"""Evaluates each client's model on its local test set, and summarises the clients.

There are N clients. Their models are *personalised* if they differ from the global model. Such models are also scored
on their clients' validation samples, and on samples with a backdoor's trigger, which measures the attack's success. The
summaries cover only the *counted* clients.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import (
    CLIENT_WEIGHT,
    StateToEvaluate,
    has_own_models,
    measure_clients,
    personalises_models,
    triggered_sets,
)
from fedgen.evaluation.measure import BLOCK
from fedgen.evaluation.metric_names import PERSONALISED, MetricName, Split
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.metric_directions import MEANS_OVER_CLIENTS
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.client_report import log_clients
from fedgen.server.rounds.client_summary import summarise_clients
from fedgen.server.rounds.honest_clients import honest_participants, without_away
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit
from fedgen.tracking.record import Metrics
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL


def evaluate_clients(
    session: Session,
    state: Tensors,
    pending_states: Sequence[PendingState],
    may_be_undefined: bool = False,
    counted: Tensor | None = None,
) -> Metrics:
    """Evaluate a round's result on each local test set, log the values, and summarise the counted clients.

    Args:
        session: The running federation.
        state: The state of the server or of all peers, which is not committed yet.
        pending_states: The client state that the round will commit.
        may_be_undefined: Whether any metric may be missing for a client, as when a site does not answer.
        counted: The clients that the summaries cover. Default: the honest ones that are present.
    """
    federation = session.federation
    round = session.run_state.round
    if counted is None:
        counted = without_away(federation, honest_participants(federation, round), round)

    # A model is personalised by a custom training loop, by tensors that are never shared, or by method or fine-tuning.
    has_assigned_models = _has_assigned_models(session, pending_states)
    has_local_tensors = bool(federation.experiment.model.local_tensors)
    is_personalised = has_assigned_models or has_local_tensors or personalises_models(federation)
    with_validation = is_personalised and federation.validates_clients
    with_trigger = is_personalised and not federation.run_info.cross_silo and bool(triggered_sets(federation))

    # 1. The workers evaluate the clients that have something to be scored on.
    test_counts = session.local_test_sizes
    validation_counts = torch.zeros_like(test_counts)
    if with_validation:
        validation_counts = torch.tensor([len(samples) for samples in federation.client_validation])
    if with_trigger:  # these samples are common to all clients
        blocks = list(federation.cohort(0, everyone=True))
    else:
        models_differ = has_assigned_models or has_own_models(federation)  # which also holds for gossip peers
        blocks = _group_clients(federation, test_counts + validation_counts, models_differ)
    if not blocks:
        return {}
    metrics_by_client = evaluate_blocks(session, state, pending_states, blocks, with_validation, with_trigger)

    # 2. The summaries: of the attack's success, of the test sets, and of the validation samples.
    metrics = _pop_attack_metrics(federation, metrics_by_client, counted) if with_trigger else {}
    if test_counts.any():
        tested = test_counts.nonzero().flatten()
        is_counted = torch.isin(tested, counted)
        test_values, weights = _select_split(metrics_by_client, "test", test_counts)
        log_clients(session, tested, is_counted, test_values)
        metrics |= _summarise_selected(federation, test_values, weights, tested[is_counted], may_be_undefined)
        if is_personalised:
            metrics[PERSONALISED] = float(is_counted.sum())  # the number of personalised models that were scored
    if validation_counts.any():
        metrics |= _summarise_validation(federation, metrics_by_client, validation_counts, counted, may_be_undefined)
    return metrics


def _summarise_validation(
    federation: Federation, metrics_by_client: Tensors, sample_counts: Tensor, counted: Tensor, may_be_undefined: bool
) -> Metrics:
    """Return the means of the validation metrics, over the counted clients that have validation samples."""
    validation_values, weights = _select_split(metrics_by_client, "validation", sample_counts)
    validated = counted[sample_counts[counted] > 0]
    statistics = _summarise_selected(federation, validation_values, weights, validated, may_be_undefined)
    means: Metrics = {}
    for name, value in statistics.items():
        metric = MetricName.of(name)
        if metric.statistic in MEANS_OVER_CLIENTS:
            means[str(metric.on("validation"))] = value
    return means


def _has_assigned_models(session: Session, pending_states: Sequence[PendingState]) -> bool:
    """Return whether `training.fit` has assigned `context.personal_model`, in this round or before."""
    return HAS_PERSONAL in session.run_state.clients.names or any(
        HAS_PERSONAL in block.state for block in pending_states
    )


def _pop_attack_metrics(federation: Federation, metrics_by_client: Tensors, counted: Tensor) -> Metrics:
    """Take the metrics on triggered samples out of the dictionary, and return their means over the counted clients."""
    means: Metrics = {}
    for number in triggered_sets(federation):
        evaluation = federation.evaluations[number]
        attack_metrics = evaluation.variant_metrics or ()
        for name in map(evaluation.report_name, attack_metrics):
            by_client = metrics_by_client.pop(name)[counted]
            client_mean_name = str(MetricName.of(name).over("client"))
            means[client_mean_name] = float(by_client.mean()) if len(by_client) else None
    return means


def _select_split(metrics_by_client: Tensors, split: Split, sample_counts: Tensor) -> tuple[Tensors, Tensor]:
    """Return the metrics of one split, without its prefix in their names, and the weights [N] of the clients."""
    selected = {}
    for name, by_client in metrics_by_client.items():
        metric = MetricName.of(name)
        if metric.split == split:
            selected[metric.base] = by_client  # "validation_accuracy" becomes "accuracy"
    weights = selected.pop(CLIENT_WEIGHT, sample_counts)  # `training.batch_weight` may replace the sample counts
    return selected, weights


def _summarise_selected(
    federation: Federation, metrics_by_client: Tensors, weights: Tensor, clients: Tensor, may_be_undefined: bool
) -> Metrics:
    selected = {name: by_client[clients] for name, by_client in metrics_by_client.items()}
    return summarise_clients(federation, selected, weights[clients], may_be_undefined)


def evaluate_blocks(
    session: Session,
    state: Tensors,
    pending_states: Sequence[PendingState],
    blocks: list[Tensor],
    with_validation: bool = False,
    with_trigger: bool = False,
) -> Tensors:
    """Return {metric: float64[N]} of the clients' local test sets, with NaN for clients outside the blocks."""
    federation = session.federation
    needs_all_state = personalises_models(federation) or federation.learner.model.local_statistics
    state_names = None if needs_all_state else (PERSONAL, HAS_PERSONAL)  # else only `context.personal_model`

    def build_inputs(clients: Tensor) -> BlockClients:
        client_state = client_state_after_commit(session, clients, pending_states, state_names)
        return BlockClients(clients, client_state, state=session.select_peer_state(state, clients))

    nodes = [session.node_of(clients) for clients in blocks] if session.pool.remote else []
    items = TaskItems.of_blocks(blocks, build_inputs, nodes)
    next_round = session.run_state.round + 1  # the models are those with which the clients would begin it
    metrics_by_client: Tensors = {}
    evaluated = StateToEvaluate(
        next_round, session.shared_state(state), with_validation=with_validation, with_trigger=with_trigger
    )
    results = session.run_evaluation(measure_clients, items, evaluated)
    for clients, metrics in zip(blocks, results, strict=True):
        for name, value in metrics.items():
            if name not in metrics_by_client:
                metrics_by_client[name] = torch.full((federation.run_info.clients,), torch.nan, dtype=torch.float64)
            metrics_by_client[name][clients] = value
    return metrics_by_client


def _group_clients(federation: Federation, counts: Tensor, models_differ: bool) -> list[Tensor]:
    """Cut the clients that have samples, by counts[N], into blocks.

    If their models differ, the blocks are those of training. Otherwise each block has about `BLOCK` samples.
    """
    if models_differ:
        blocks = [clients[counts[clients] > 0] for clients in federation.cohort(0, everyone=True)]
        return [clients for clients in blocks if len(clients)]
    clients = counts.nonzero().flatten()
    block_numbers = counts[clients].cumsum(0) // BLOCK
    _, block_sizes = block_numbers.unique_consecutive(return_counts=True)
    return list(clients.split(block_sizes.tolist())) if len(clients) else []
