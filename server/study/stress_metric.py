"""Chooses the metric that a stress test scores, and its better direction. A request names them as "NAME:min"."""

from __future__ import annotations

import re
from collections.abc import Container

from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName
from fedgen.server.compare.runs import Run
from fedgen.server.study.stress_suite import Split, StressRequest
from fedgen.server.words import leading_metric

HIGHER_IS_BETTER = "acc|auc|f1|precision|recall|dice|iou|bleu|rouge|r2"
"""Names of metrics that are better when higher, if they declare no direction. Others are taken to be errors."""


def choose_metric(attack_free: Run, request: StressRequest) -> str:
    """Return the requested metric, or else the leading one on the requested split. Raises SettingError."""
    requested = request.metric.partition(":")[0]
    if requested:
        return _require_metric(requested, attack_free)
    task_metrics = [name for name in attack_free.metrics if not re.search("backdoor|label_flip|poison|attack", name)]
    leading = leading_metric(task_metrics, preferred=attack_free.leading)
    if leading:
        return _on_split(leading, request.split, known=attack_free.metrics)
    return _require_metric(str(MetricName("loss", request.split)), attack_free)


def _require_metric(metric: str, run: Run) -> str:
    if run.is_usable and metric not in run.metrics:
        raise SettingError(f"the runs have no metric {metric!r} to score; they have {list(run.metrics)}")
    return metric


def _on_split(metric: str, split: Split, known: Container[str]) -> str:
    """Name a metric on a split, such as "validation_accuracy" for "accuracy". A run that lacks it gets no score."""
    on_split = MetricName.of(metric).on(split)
    if str(on_split) in known:
        return str(on_split)
    if split == "test":
        return metric
    if on_split.of_clients:
        # Under differential privacy, only the global model is validated: "client_f1" becomes "validation_f1".
        return str(on_split.over("mean"))
    return str(on_split)


def is_lower_better(metric: str, run: Run, request: StressRequest) -> bool:
    requested_direction = request.metric.partition(":")[2]
    if requested_direction:
        return requested_direction == "min"
    return run.directions.get(metric, not re.search(HIGHER_IS_BETTER, metric, re.IGNORECASE))
