"""Warns if `training.evaluate` scores a set of its own, so that the run reports one score under several names."""

from collections.abc import Mapping, Sequence
from math import isclose
from pathlib import Path

from fedgen.basics.notes import Topic
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation import Federation
from fedgen.server.formatting import join_words, numbers
from fedgen.server.store.logs import read_rounds


def ignored_loader_note(federation: Federation, folder: Path) -> str:
    """Warn if the function has not read its loader, and the other held-out sets always had the test set's numbers.

    A function may choose its own samples by its context, but it cannot know those with an attack's trigger.
    """
    custom = federation.custom_evaluation
    if custom is None or not custom.findings.ignores_loader:
        return ""
    history = [numbers(record.metrics) for record in read_rounds(folder) if record.evaluated]
    other_sets = [
        ({measure: each.report_name(measure) for measure in each.variant_metrics or custom.measures}, each.is_triggered)
        for each in federation.evaluations[1:]
    ]
    if not other_sets and federation.has_local_tests:
        other_sets = [({name: str(MetricName(name, statistic="client")) for name in custom.measures}, False)]
    copies = [(names, is_triggered) for names, is_triggered in other_sets if _equals_test_set(names, history)]
    if not copies or (len(copies) < len(other_sets) and not any(is_triggered for _, is_triggered in copies)):
        return ""
    copied = join_words(next(iter(names.values())) for names, _ in copies[:3])
    return Topic.IGNORED_LOADER.warning(
        f"training.evaluate does not read its loader, and the test set's numbers were also reported as {copied}; "
        "evaluate the batches of the argument `loader`"
    )


def _equals_test_set(names: Mapping[str, str], history: Sequence[Mapping[str, float]]) -> bool:
    """Return whether the metrics {name on the test set: name on another set} were equal in every evaluation."""
    pairs = [
        (each[own], each[other]) for each in history for own, other in names.items() if {own, other} <= each.keys()
    ]
    return bool(pairs) and all(isclose(*pair) for pair in pairs)
