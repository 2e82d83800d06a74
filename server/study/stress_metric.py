"""Chooses the metric that a stress test scores, and its better direction. A request names them as "NAME:min"."""

from __future__ import annotations

import re

from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName
from fedgen.server.compare.runs import Run
from fedgen.server.study.stress_suite import StressRequest
from fedgen.server.words import leading_metric

HIGHER_IS_BETTER = "acc|auc|f1|precision|recall|dice|iou|bleu|rouge|r2"
"""Names of metrics that are better when higher, if they declare no direction. Others are taken to be errors."""


def choose_metric(attack_free: Run, request: StressRequest) -> str:
    """Return the requested metric, or else the leading one on the requested split. Raises SettingError."""
    known = attack_free.metrics
    requested = request.metric.partition(":")[0]
    task_metrics = [name for name in known if not re.search("backdoor|label_flip|poison|attack", name)]
    leading = leading_metric(task_metrics, attack_free.leading)
    if requested or not leading:
        metric = requested or str(MetricName("loss", request.split))
        if attack_free.is_usable and metric not in known:
            raise SettingError(f"the runs have no metric {metric!r} to score; they have {list(known)}")
        return metric
    on_split = MetricName.of(leading).on(request.split)
    if str(on_split) in known:
        return str(on_split)
    if request.split == "test":
        return leading
    # Under differential privacy, only the global model has validation metrics.
    return str(on_split.over("mean") if on_split.of_clients else on_split)


def is_lower_better(metric: str, run: Run, request: StressRequest) -> bool:
    requested_direction = request.metric.partition(":")[2]
    if requested_direction:
        return requested_direction == "min"
    return run.directions.get(metric, not re.search(HIGHER_IS_BETTER, metric, re.IGNORECASE))
