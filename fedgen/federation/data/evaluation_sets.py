"""The server's held-out sets, on which the models of a run are evaluated.

The test set and the validation set are the *whole* sets. Each can have *variants*: the samples of one domain, and the
samples with a backdoor's trigger, which measure the attack's success. A *measure* is the loss or a metric.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.contracts import Attack
from fedgen.contracts.dataset import Dataset
from fedgen.data.torch_sets.poisoned_samples import SamplePoisoning
from fedgen.evaluation.metric_names import MetricName, Split
from fedgen.federation.data.custom_poisoning import poison_held_out
from fedgen.federation.data.holding_out import shuffle_indices
from fedgen.federation.data.triggered_samples import Trigger, triggered_samples
from fedgen.lazy_samples import on_device, subset
from fedgen.parameters import Tensors
from fedgen.streams import Streams


@dataclass(frozen=True)
class Evaluation:
    """A held-out set of samples, on which models are evaluated.

    Attributes:
        split: "test" or "validation".
        x, y: The inputs and the targets.
        variant_metrics: {measure: the name under which a variant reports it}. None for a whole set, which has all.
        is_domain: Whether it is the variant of one domain. These are averaged into "domain_accuracy".
        is_triggered: Whether it is the variant with a backdoor's trigger.
    """

    split: Split
    x: Tensor
    y: Tensor
    variant_metrics: Mapping[str, str] | None = None
    is_domain: bool = False
    is_triggered: bool = False

    def on(self, device: torch.device) -> Evaluation:
        return replace(self, x=on_device(self.x, device), y=on_device(self.y, device))

    def by_domain(self, domain: Tensor, names: Sequence[str]) -> list[Evaluation]:
        """Split the set by domain, with metrics such as "webcam_accuracy"."""
        sets = []
        for number, name in enumerate(names):
            in_domain = domain == number
            if in_domain.any():
                x = subset(self.x, in_domain)
                variant_metrics = {"accuracy": f"{name}_accuracy"}
                sets.append(Evaluation(self.split, x, self.y[in_domain], variant_metrics, is_domain=True))
        return sets

    def select_reported(self, metrics: Tensors) -> Tensors:
        """Select the metrics that this set reports."""
        return metrics if self.variant_metrics is None else {metric: metrics[metric] for metric in self.variant_metrics}

    def report_name(self, measure: str) -> str:
        name = measure if self.variant_metrics is None else self.variant_metrics[measure]
        return str(MetricName(name, self.split))

    @property
    def domain_mean(self) -> str:
        return str(MetricName("domain_accuracy", self.split))


def mix_classes(indices: Tensor) -> Tensor:
    """Shuffle the indices of held-out samples, alike in all runs. Batch statistics and batch metrics need that."""
    return shuffle_indices("evaluation_order", indices, Streams(0))


def build_evaluations(
    dataset: Dataset,
    validation: Tensor,
    measures: Collection[str],
    attack: Attack,
    trigger: Trigger,
    poisoning: SamplePoisoning,
    shuffles: bool,
) -> list[Evaluation]:
    """Return the test set, the validation set, and their variants per domain and with a backdoor's trigger."""
    test = mix_classes(torch.arange(len(dataset.test_y))) if shuffles else slice(None)
    validation = mix_classes(validation) if shuffles else validation
    test_x = subset(dataset.test_x, test) if shuffles else dataset.test_x
    whole_sets = [Evaluation("test", test_x, subset(dataset.test_y, test))]
    if len(validation):
        whole_sets.append(Evaluation("validation", subset(dataset.x, validation), subset(dataset.y, validation)))
    variants = []
    if "accuracy" in measures and dataset.domain is not None and dataset.test_domain is not None:
        domain_of_samples = {"test": dataset.test_domain[test], "validation": dataset.domain[validation]}
        for whole in whole_sets:
            variants += whole.by_domain(domain_of_samples[whole.split], dataset.domains)
    attack_metrics = _name_attack_metrics(attack, measures, has_custom_samples=dataset.samples is not None)
    if attack_metrics:
        for whole in whole_sets:
            x, y = _apply_trigger(whole, dataset, trigger, poisoning)
            if len(y):
                variants.append(Evaluation(whole.split, x, y, variant_metrics=attack_metrics, is_triggered=True))
    return whole_sets + variants


def _name_attack_metrics(attack: Attack, measures: Collection[str], has_custom_samples: bool) -> dict[str, str]:
    """Return {measure: its name on triggered samples}. The accuracy on them is the attack's success rate."""
    if attack.metric_prefix:
        return {name: attack.metric_prefix + name for name in measures}
    if "accuracy" in measures and not has_custom_samples:
        return {"accuracy": attack.success_metric}
    return {}


def _apply_trigger(
    whole: Evaluation, dataset: Dataset, trigger: Trigger, poisoning: SamplePoisoning
) -> tuple[Tensor, Tensor]:
    """Return x and y of the samples that the attack changes, which are none if it has no trigger."""
    custom_samples = dataset.samples  # those of `training.compute_loss`, which `poisoning` changes as they are read
    if custom_samples is not None:
        return poison_held_out(poisoning, custom_samples, whole.x, whole.y)
    return triggered_samples(trigger, whole.x, whole.y) or (torch.empty(0), torch.empty(0))


def with_domain_means(sets: Sequence[Evaluation], metrics: Mapping[str, float]) -> dict[str, float]:
    """Add the unweighted mean accuracy over the domains, if there are any."""
    accuracies: dict[str, list[float]] = {}
    for evaluation in sets:
        if evaluation.is_domain:
            accuracies.setdefault(evaluation.domain_mean, []).append(metrics[evaluation.report_name("accuracy")])
    return {**metrics, **{name: sum(values) / len(values) for name, values in accuracies.items()}}
