"""Chooses the metric that a stress test scores, and its better direction. A request names them as "NAME:min"."""

import re
from collections.abc import Container

from fedgen.basics.notes import Topic, WarningNote
from fedgen.errors import SettingError
from fedgen.evaluation.metric_names import MetricName
from fedgen.evaluation.scalars import find_direction
from fedgen.server.compare.runs import Run
from fedgen.server.formatting import leading_metric
from fedgen.server.store.stored_run import direction_of
from fedgen.server.study.stress_test.suite import Split, StressRequest

LOWER_IS_BETTER = (
    r"\bloss|error|perplexity|\b(err|mae|mape|r?mse|nll|ppl|fid|[cw]er|brier|ece|distance|gap|std|epsilon|asr)\b"
)
HIGHER_IS_BETTER = (
    r"acc(?!e)|auc|f1|precision|recall|dice|iou|bleu|rouge|r2|\b(auroc|mcc|kappa|psnr|ssim|map|ndcg|reward)\d*\b"
)
"""The parts of a name that suggest a direction. A name such as "recall_error" has both kinds."""


def split_direction(requested: str) -> tuple[str, str]:
    """Split a request into the name of a metric, which has a colon if it is custom code, and "min", "max" or "".

    >>> split_direction("mine:hits:max"), split_direction("mine:hits")
    (('mine:hits', 'max'), ('mine:hits', ''))
    """
    name, colon, direction = requested.rpartition(":")
    return (name, direction) if colon and direction in ("min", "max", "") else (requested, "")


def choose_metric(attack_free: Run, request: StressRequest) -> str:
    """Return the requested metric, or else the leading one on the requested split. Raises SettingError."""
    requested, _ = split_direction(request.metric)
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
    known = _known_direction(metric, run, request)
    return _guess_direction(metric, run) if known is None else known


def direction_warnings(metric: str, run: Run, request: StressRequest) -> tuple[WarningNote, ...]:
    """Return a warning if the direction is a guess. The wrong one makes harm look like a gain."""
    if metric not in run.metrics or _known_direction(metric, run, request) is not None:
        return ()
    better = "lower" if _guess_direction(metric, run) else "higher"
    text = (
        f"the metric {metric!r} declares no direction, so all verdicts rest on the guess that {better} values "
        f"are better. Give the metric as {metric}:max or {metric}:min"
    )
    return (Topic.METRICS.warning(text),)


def _known_direction(metric: str, run: Run, request: StressRequest) -> bool | None:
    """Return whether lower is better: as requested, as declared, or as for a built-in metric or a loss."""
    _, requested = split_direction(request.metric)
    if requested:
        return requested == "min"
    if (declared := direction_of(metric, run.directions)) is not None:
        return declared
    name = MetricName.of(metric)
    if name.of_attack or name.statistic == "client_judged":  # these do not share the direction of their measure
        return None
    return find_direction(function=None, name=name.measure)


def _guess_direction(metric: str, attack_free: Run) -> bool:
    """Guess whether lower is better: by the name, or else unless training without an attack has raised the metric."""
    without_module = metric.rpartition(":")[2]
    words = without_module.lower().replace("_", " ")
    if re.search(r"\b(loss|backdoor)\b", words):  # also "dice_loss", and a backdoor's accuracy, which is its success
        return True
    suggests_lower = bool(re.search(LOWER_IS_BETTER, words))
    suggests_higher = bool(re.search(HIGHER_IS_BETTER, words))
    if suggests_lower != suggests_higher:
        return suggests_lower
    values = [value for _, value in attack_free.points.get(metric, [])]
    has_risen = bool(values) and values[-1] > values[0]
    return not has_risen
