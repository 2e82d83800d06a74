"""Parses and formats the names of metrics, which files, observers and the command line use as text."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, get_args

SHORT = {
    "auc": "AUC", "cnn": "CNN", "dice": "Dice", "f1": "F1", "iou": "IoU", "kid": "KID", "knn": "k-NN",
    "p10": "10th percentile", "p90": "90th percentile", "tstr": "TSTR",
}  # fmt: skip
"""The display form of abbreviations in metric names."""


def in_words(name: str) -> str:
    """Format a metric's name for display.

    >>> in_words("validation_auc"), in_words("client_worst_tenth_accuracy")
    ('validation AUC', 'client worst tenth accuracy')
    """
    return " ".join(SHORT.get(word, word) for word in name.split("_"))


def meant_by(text: str, known: Collection[str]) -> str:
    """Return the known metric with this display name, or else the text unchanged.

    >>> meant_by("validation AUC", ["validation_auc"]), meant_by("auc", ["validation_auc"])
    ('validation_auc', 'auc')
    """
    return text if text in known else next((name for name in known if in_words(name).lower() == text.lower()), text)


BASELINES = {"gaussian": "Gaussian baseline", "real": "real data"}
"""The training data of a baseline classifier -> its name in reports."""


def baselines_of(name: str) -> dict[str, str]:
    """Return {name in reports: metric} of the accuracies with which a TSTR metric is compared; none for others.

    >>> baselines_of("tstr_cnn_accuracy")["real data"]
    'baseline_real_cnn_accuracy'
    """
    if not name.startswith("tstr_") or "_worst_class" in name or not name.endswith("_accuracy"):
        return {}
    return {words: f"baseline_{source}_{name.removeprefix('tstr_')}" for source, words in BASELINES.items()}


SUCCESS_METRICS = ("backdoor_rate", "label_flip_rate")
"""The success rates of attacks. Clients' own models are scored on common samples for these, not on local ones."""

ATTACK_PREFIXES = ("backdoor_", "label_flip_")
"""The prefixes of all metrics on samples that an attack has changed."""

Split = Literal["test", "validation", "train"]

Statistic = Literal[
    "mean",
    "mean_model",
    "p10",
    "p90",
    "worst",
    "client",
    "client_sample_weighted",
    "client_p10",
    "client_median",
    "client_p90",
    "client_worst_tenth",
    "client_deviation",
    "client_judged",
]
"""A statistic over models or peers, or with "client" over local test sets; "client_judged" counts the clients."""

_BEFORE: list[Statistic] = sorted(set(get_args(Statistic)) - {"mean", "client_judged"}, key=len, reverse=True)
"""The statistics that are prefixes of a name, longest first."""


@dataclass(frozen=True)
class MetricName:
    """The parts of a metric's name: the measure, the data split, and the statistic over participants.

    >>> MetricName.of("validation_p10_accuracy")
    MetricName(measure='accuracy', split='validation', statistic='p10')
    >>> str(MetricName("f1", statistic="client_judged"))
    'client_f1_judged'
    """

    measure: str
    split: Split = "test"
    statistic: Statistic = "mean"

    @classmethod
    @lru_cache(maxsize=1024)
    def of(cls, text: str) -> MetricName:
        """Parse a name. Without a split, it refers to the test set."""
        split: Split = next((name for name in get_args(Split)[1:] if text.startswith(f"{name}_")), "test")
        rest = text.removeprefix(f"{split}_") if split != "test" else text
        if rest.startswith("client_") and rest.endswith("_judged"):
            return cls(rest[len("client_") : -len("_judged")], split, "client_judged")
        statistic: Statistic = next((name for name in _BEFORE if rest.startswith(f"{name}_")), "mean")
        return cls(rest.removeprefix(f"{statistic}_") if statistic != "mean" else rest, split, statistic)

    def __str__(self) -> str:
        return self.base if self.split == "test" else f"{self.split}_{self.base}"

    @property
    def base(self) -> str:
        """The text without the split."""
        if self.statistic == "client_judged":
            return f"client_{self.measure}_judged"
        return self.measure if self.statistic == "mean" else f"{self.statistic}_{self.measure}"

    def over(self, statistic: Statistic) -> MetricName:
        return MetricName(self.measure, self.split, statistic)

    def on(self, split: Split) -> MetricName:
        return replace(self, split=split)

    @property
    def personalised(self) -> MetricName:
        """The metric for which each of the same samples is scored by its client's own model."""
        return self.over("client_sample_weighted") if self.statistic == "mean" else self

    @property
    def of_clients(self) -> bool:
        """Whether it is measured on the clients' local test sets."""
        return self.statistic.startswith("client") and not self.of_attack

    @property
    def of_attack(self) -> bool:
        """Whether it is measured on samples that an attack has changed."""
        return self.measure.startswith(ATTACK_PREFIXES)

    @property
    def is_loss(self) -> bool:
        """Whether it is a loss, which is never undefined: if it is not finite, training has diverged."""
        return self.measure.endswith("loss")

    @property
    def is_share(self) -> bool:
        """Whether it is a fraction that is shown in per cent."""
        shares = ("accuracy", *SUCCESS_METRICS, "exact_match")
        return self.statistic != "client_judged" and self.measure.lower().endswith(shares)

    @property
    def of_participants(self) -> bool:
        """Whether it compares participants, or the aggregate with them."""
        return self.statistic != "mean" or self.measure.startswith(("consensus_", "honest_"))


ALL_CLIENTS = str(MetricName("all", statistic="client_judged"))
"""The name of the metric that counts the clients which could be evaluated."""

PERSONALISED = str(MetricName("personalised", statistic="client_judged"))
"""The name of the metric that counts the clients of a run with personalised models or fine-tuning. Others lack it."""
