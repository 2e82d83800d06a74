"""Summarises the metrics of n clients by their mean and their spread."""

from math import ceil

import torch
from torch import Tensor

from fedgen.evaluation.measure import is_mean
from fedgen.evaluation.metric_names import ALL_CLIENTS, MetricName, Statistic
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.metric_directions import directions
from fedgen.tracking.record import Metrics


def summarise_clients(
    federation: Federation, values: Tensors, weights: Tensor, may_be_undefined: bool = False
) -> Metrics:
    """Return the statistics of {metric: float64[n]} over the clients, whose weights[n] are usually their sample counts.

    Every metric gets its plain and its weighted mean. Except for the loss, it also gets the statistics of its spread,
    if it is known whether lower or higher values are better.

    A metric that is no mean over samples may be NaN for a client, such as the AUC of a client with one class. Such
    clients are left out, and the statistic "client_judged" says how many remain of `ALL_CLIENTS`. With
    `may_be_undefined`, this applies to all metrics, as a site may not answer.
    """
    lower_is_better = directions(federation)
    metrics: Metrics = {}
    for name, by_client in values.items():
        is_defined = torch.ones_like(by_client, dtype=torch.bool)
        if may_be_undefined or not is_mean(federation.measures.get(name)):
            is_defined = ~by_client.isnan()
            metrics[_statistic_name(name, "client_judged")] = float(is_defined.sum())
            metrics[ALL_CLIENTS] = float(len(by_client))
        mean_name = _statistic_name(name, "client")
        weighted_name = _statistic_name(name, "client_sample_weighted")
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
    """Return the statistics of the clients' values[n] besides their means."""
    sign = -1 if lower_is_better else 1
    worst_first = (sign * values).sort().values
    statistics: dict[Statistic, Tensor] = {
        "client_p10": values.quantile(0.1),
        "client_median": values.quantile(0.5),
        "client_p90": values.quantile(0.9),
        "client_worst_tenth": sign * worst_first[: ceil(len(values) / 10)].mean(),
        "client_deviation": values.std(correction=0),
    }
    return {_statistic_name(name, statistic): float(value) for statistic, value in statistics.items()}


def _statistic_name(measure: str, statistic: Statistic) -> str:
    return str(MetricName(measure, statistic=statistic))
