"""The server's held-out sets, on which the models of a run are evaluated.

The test set and the validation set are the *whole* sets. Each can have *variants*: the samples of one domain, and the
samples with a backdoor's trigger, which measure the attack's success. A *measure* is the loss or a metric.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.basics.lazy_samples import (
    on_device,
    subset,
)
from fedgen.contracts import Attack
from fedgen.contracts.dataset import Dataset
from fedgen.data.poisoned_samples import SamplePoisoning
from fedgen.evaluation.metric_names import MetricName, Split
from fedgen.federation.custom_poisoning import poison_held_out
from fedgen.federation.triggered import triggered_samples
from fedgen.parameters import Tensors


@dataclass(frozen=True)
class Evaluation:
    """A held-out set of samples, on which models are evaluated.

    Attributes:
        split: "test" or "validation".
        x, y: The inputs and the targets.
        only: For a variant, {measure: the name under which it is reported}. None for a whole set, which has all.
        domain: Whether it is the variant of one domain. These are averaged into "domain_accuracy".
        is_triggered: Whether it is the variant with a backdoor's trigger.
    """

    split: Split
    x: Tensor
    y: Tensor
    only: Mapping[str, str] | None = None
    domain: bool = False
    is_triggered: bool = False

    def on(self, device: torch.device) -> Evaluation:
        return replace(self, x=on_device(self.x, device), y=self.y.to(device))

    def by_domain(self, domain: Tensor, names: Sequence[str]) -> list[Evaluation]:
        """Split the set by domain, with metrics such as "webcam_accuracy"."""
        sets = []
        for number, name in enumerate(names):
            in_domain = domain == number
            if in_domain.any():
                only = {"accuracy": f"{name}_accuracy"}
                sets.append(Evaluation(self.split, subset(self.x, in_domain), self.y[in_domain], only, domain=True))
        return sets

    def wanted(self, metrics: Tensors) -> Tensors:
        """Select the metrics that this set reports."""
        return metrics if self.only is None else {metric: metrics[metric] for metric in self.only}

    def report_name(self, measure: str) -> str:
        return str(MetricName(measure if self.only is None else self.only[measure], self.split))

    @property
    def domain_mean(self) -> str:
        return str(MetricName("domain_accuracy", self.split))


def build_evaluations(
    dataset: Dataset, validation: Tensor, measures: Collection[str], attack: Attack, poisoning: SamplePoisoning
) -> list[Evaluation]:
    """Return the test set, the validation set, and their variants per domain and with a backdoor's trigger."""
    sets = [Evaluation("test", dataset.test_x, dataset.test_y)]
    if len(validation):
        sets.append(Evaluation("validation", subset(dataset.x, validation), dataset.y[validation]))
    whole_sets = tuple(sets)
    if "accuracy" in measures and dataset.domain is not None and dataset.test_domain is not None:
        domains = (dataset.test_domain, dataset.domain[validation])
        for whole, domain in zip(whole_sets, domains, strict=False):
            sets += whole.by_domain(domain, dataset.domains)
    attack_metrics = {}
    if attack.metric_prefix:
        attack_metrics = {name: attack.metric_prefix + name for name in measures}
    elif "accuracy" in measures and dataset.samples is None:
        attack_metrics = {"accuracy": attack.success_metric}
    if not attack_metrics:
        return sets
    for whole in whole_sets:
        if dataset.samples is None:
            triggered = triggered_samples(attack, whole.x, whole.y)
        else:
            triggered = poison_held_out(poisoning, dataset.samples, whole.x, whole.y)
        if triggered is not None and len(triggered[1]):
            sets.append(Evaluation(whole.split, *triggered, only=attack_metrics, is_triggered=True))
    return sets


def with_domain_means(sets: Sequence[Evaluation], metrics: Mapping[str, float]) -> dict[str, float]:
    """Add the unweighted mean accuracy over the domains, if there are any."""
    accuracies: dict[str, list[float]] = {}
    for evaluation in sets:
        if evaluation.domain:
            accuracies.setdefault(evaluation.domain_mean, []).append(metrics[evaluation.report_name("accuracy")])
    return {**metrics, **{name: sum(values) / len(values) for name, values in accuracies.items()}}
