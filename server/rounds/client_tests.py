"""Evaluates each client's model on its local test set, and summarises the clients."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import (
    CLIENT_WEIGHT,
    Measuring,
    has_own_models,
    measure_clients,
    needs_state,
    triggered_sets,
)
from fedgen.evaluation.measure import BLOCK, is_mean
from fedgen.evaluation.metric_names import ALL_CLIENTS, PERSONALISED, MetricName, Split, Statistic
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.metric_directions import MEANS, directions
from fedgen.server.pools.pool import Placed
from fedgen.server.rounds.client_report import log_clients
from fedgen.server.rounds.loop import Session
from fedgen.server.rounds.measures import Metrics, honest_participants, without_absent
from fedgen.server.rounds.pending_state import PendingState, state_after
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL


def evaluate_clients(
    session: Session,
    state: Tensors,
    kept: Sequence[PendingState],
    may_be_undefined: bool = False,
    counted: Tensor | None = None,
) -> Metrics:
    """Evaluate the uncommitted state on each local test set, log the values, and summarise the counted clients.

    Personalised models are evaluated on their clients' validation samples too, and on those with a trigger.
    By default, the honest clients that are present count.
    """
    federation, round = session.federation, session.run_state.round
    if counted is None:
        counted = without_absent(federation, honest_participants(federation, round), round)
    has_assigned_models = _has_assigned_models(session, kept)
    has_local_tensors = bool(federation.experiment.model.local_tensors)
    is_personalised = has_assigned_models or has_local_tensors or needs_state(federation)
    validates = is_personalised and federation.validates_clients
    rates_attack = is_personalised and not federation.run_info.cross_silo and bool(triggered_sets(federation))

    # 1. The workers evaluate the clients that have something to be scored on.
    test_counts = session.held_out
    validation_counts = torch.zeros_like(test_counts)
    if validates:
        validation_counts = torch.tensor([len(samples) for samples in federation.client_validation])
    if rates_attack:
        blocks = list(federation.cohort(0, everyone=True))
    else:
        models_differ = has_assigned_models or has_own_models(federation)
        blocks = _group_clients(federation, test_counts + validation_counts, models_differ)
    if not blocks:
        return {}
    values = evaluate_blocks(session, state, kept, blocks, validates, rates_attack)

    # 2. The summaries: of the attack's success, of the test sets, and of the validation samples.
    metrics = _pop_attack_metrics(federation, values, counted) if rates_attack else {}
    if test_counts.any():
        tested = test_counts.nonzero().flatten()
        is_counted = torch.isin(tested, counted)
        test_values, weights = _select_split(values, "test", test_counts)
        log_clients(session, tested, is_counted, test_values)
        metrics |= _summarise_some(federation, test_values, weights, tested[is_counted], may_be_undefined)
        if is_personalised:
            metrics[PERSONALISED] = float(is_counted.sum())
    if validation_counts.any():
        validation_values, weights = _select_split(values, "validation", validation_counts)
        validated = counted[validation_counts[counted] > 0]
        for name, value in _summarise_some(federation, validation_values, weights, validated, may_be_undefined).items():
            if MetricName.of(name).statistic in MEANS:
                metrics[str(MetricName.of(name).on("validation"))] = value
    return metrics


def _has_assigned_models(session: Session, kept: Sequence[PendingState]) -> bool:
    """Return whether `training.fit` has assigned `context.personal_model`, in this round or before."""
    return HAS_PERSONAL in session.run_state.clients.names or any(HAS_PERSONAL in block.state for block in kept)


def _pop_attack_metrics(federation: Federation, values: Tensors, counted: Tensor) -> Metrics:
    """Take the metrics on triggered samples out of `values`, and return their means over the counted clients."""
    means: Metrics = {}
    for number in triggered_sets(federation):
        evaluation = federation.evaluations[number]
        for name in map(evaluation.report_name, evaluation.only or ()):
            by_client = values.pop(name)[counted]
            means[str(MetricName.of(name).over("client"))] = float(by_client.mean()) if len(by_client) else None
    return means


def _select_split(values: Tensors, split: Split, sample_counts: Tensor) -> tuple[Tensors, Tensor]:
    """Return {metric: float64[N]} of one split, named without it, and the weights [N] of the clients."""
    selected = {MetricName.of(name).base: values[name] for name in values if MetricName.of(name).split == split}
    weights = selected.pop(CLIENT_WEIGHT, sample_counts)
    return selected, weights


def _summarise_some(
    federation: Federation, values: Tensors, weights: Tensor, clients: Tensor, may_be_undefined: bool
) -> Metrics:
    of_clients = {name: by_client[clients] for name, by_client in values.items()}
    return summarise_clients(federation, of_clients, weights[clients], may_be_undefined)


def evaluate_blocks(
    session: Session,
    state: Tensors,
    kept: Sequence[PendingState],
    blocks: list[Tensor],
    validates: bool = False,
    rates_attack: bool = False,
) -> Tensors:
    """Return {metric: float64[N]} of the clients' local test sets, with NaN for clients outside the blocks."""
    federation = session.federation
    needs_all_state = needs_state(federation) or federation.learner.model.local_statistics
    names = None if needs_all_state else (PERSONAL, HAS_PERSONAL)

    def members(clients: Tensor) -> BlockClients:
        return BlockClients(clients, state_after(session, clients, kept, names), session.own_state(state, clients))

    items = Placed.of_blocks(blocks, members, [*map(session.node_of, blocks)] if session.pool.remote else ())
    round = session.run_state.round
    values: Tensors = {}
    measuring = Measuring(round + 1, session.shared_state(state), validates=validates, rates_attack=rates_attack)
    results = session.run_evaluation(measure_clients, items, measuring)
    for clients, metrics in zip(blocks, results, strict=True):
        for name, value in metrics.items():
            blank = torch.full((federation.run_info.clients,), torch.nan, dtype=torch.float64)
            values.setdefault(name, blank)[clients] = value
    return values


def _group_clients(federation: Federation, counts: Tensor, models_differ: bool) -> list[Tensor]:
    """Group the clients with a local test set: as in training if their models differ, else by counts[N]."""
    if models_differ:
        blocks = [clients[counts[clients] > 0] for clients in federation.cohort(0, everyone=True)]
        return [clients for clients in blocks if len(clients)]
    clients = counts.nonzero().flatten()
    block_numbers = counts[clients].cumsum(0) // BLOCK
    _, block_sizes = block_numbers.unique_consecutive(return_counts=True)
    return list(clients.split(block_sizes.tolist())) if len(clients) else []


def summarise_clients(
    federation: Federation, values: Tensors, weights: Tensor, may_be_undefined: bool = False
) -> Metrics:
    """Means, quantiles, mean of the worst tenth, and standard deviation of {metric: float64[n]} with weights[n].

    A metric over whole sets is not defined for every client, such as the AUC of one class; those do not count, and
    another metric says how many are left. `may_be_undefined` treats all metrics so, as a site may not answer.
    """
    lower_is_better = directions(federation)
    metrics: Metrics = {}
    for name, by_client in values.items():
        is_defined = torch.ones_like(by_client, dtype=torch.bool)
        if may_be_undefined or not is_mean(federation.measures.get(name)):
            is_defined = ~by_client.isnan()
            metrics[_of_clients(name, "client_judged")] = float(is_defined.sum())
            metrics[ALL_CLIENTS] = float(len(by_client))
        mean_name = _of_clients(name, "client")
        weighted_name = _of_clients(name, "client_sample_weighted")
        if not is_defined.any():
            metrics |= {mean_name: None, weighted_name: None}
            continue
        defined = by_client[is_defined]
        metrics[mean_name] = float(defined.mean())
        metrics[weighted_name] = float((defined * weights[is_defined]).sum() / weights[is_defined].sum())
        if name != "loss" and mean_name in lower_is_better:
            metrics |= _describe_spread(name, defined, lower_is_better[mean_name])
    return metrics


def _describe_spread(name: str, values: Tensor, lower_is_better: bool) -> Metrics:
    """Return the statistics of the clients' values[n] besides their means. Percentiles count from the worst."""
    sign = -1 if lower_is_better else 1
    worst_first = (sign * values).sort().values
    statistics: dict[Statistic, Tensor] = {
        "client_p10": sign * worst_first.quantile(0.1),
        "client_median": sign * worst_first.quantile(0.5),
        "client_p90": sign * worst_first.quantile(0.9),
        "client_worst_tenth": sign * worst_first[: ceil(len(values) / 10)].mean(),
        "client_deviation": values.std(correction=0),
    }
    return {_of_clients(name, statistic): float(value) for statistic, value in statistics.items()}


def _of_clients(measure: str, statistic: Statistic) -> str:
    return str(MetricName(measure, statistic=statistic))
