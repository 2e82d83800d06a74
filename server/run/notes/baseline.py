"""Tests whether a final model is better than its simplest baseline, and names the likely cause if it is not.

One metric must be clearly better than that of the best constant prediction. Accuracy, F1, precision, recall, Dice or
IoU must lead by two standard errors, by `MARGIN`, or by half of the possible gain; without these metrics, the AUC must.
Without any of them, and for tokens, one of the `LOSSES` suffices. A regression needs a smaller error.
"""

from collections.abc import Mapping, Sequence
from math import isfinite, sqrt

import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.basics.verdict import Verdict
from fedgen.contracts.dataset import Dataset
from fedgen.evaluation.constant import class_counts, constant_scores
from fedgen.evaluation.losses import huber
from fedgen.evaluation.metric_names import BASELINES, PERSONALISED, MetricName, baselines_of
from fedgen.federation import Federation
from fedgen.federation.data.scaling_constants import declared_target, declared_target_constants
from fedgen.files.keys import get
from fedgen.server.formatting import format_count, format_metric, human_metric
from fedgen.server.run.notes.divergence import EXPLODED, LOWER_RATE, loss_of_guess
from fedgen.server.run.notes.input_scale import advise_standardising
from fedgen.settings.choice import name_of
from fedgen.tracking.record import RoundRecord, final_metrics

MARGIN = 0.05
"""The largest gain over the baseline that is put down to chance, however small the test set is."""

IMBALANCED = 0.7
"""The share of the majority class from which accuracy says little."""

FEWEST = 5
"""The number of test samples outside the majority class below which no metric shows that a model has learned."""

LOSSES = (
    "binary_cross_entropy",
    "brier_score",
    "cross_entropy",
    "perplexity",
    "token_cross_entropy",
    "token_mean_cross_entropy",
)
"""The measures of predicted probabilities, for which lower is better."""

LOSS_MARGIN = 0.01
"""The fraction by which one of them must be below that of a constant prediction."""

UNFITTED = 0.9
"""The fraction of a constant prediction's loss above which a model has not fitted its training samples."""

WIDE_RANGE, GOOD_FIT = 3.0, 0.9
"""The ratio of a declared range's deviation to the targets' own above which it is named, if R squared is below that."""

CONSTANTS = {
    "classes": "the majority class",
    "numbers": "one number",
    "labels": "the same labels",
    "masks": "one class for all pixels",
    "tokens": "the frequencies of the tokens",
}
"""Kind of targets -> its constant prediction in words."""


def compare_with_baseline(federation: Federation, records: Sequence[RoundRecord], cause: str = "") -> str:
    """Return a remark unless the last evaluation is known to beat a constant prediction, or a Gaussian.

    It names the likely cause, unless a `cause` is known.
    """
    metrics = {name: value for name, value in final_metrics(records).items() if value is not None}

    # 1. A generator is compared with a Gaussian. A model that `alternates` is a GAN.
    if federation.alternates and not getattr(federation.learner.model.skeleton, "conditional", True):
        return ""  # its samples have no labels from which a classifier could learn
    if defeat := describe_gaussian_defeat(metrics):
        remedy = better_generator(federation.experiment.model_dump(), federation.dataset.input_shape)
        return Topic.WEAK_GENERATOR.warning(f"{defeat}; {remedy}")
    if federation.alternates and len(federation.dataset.classes) == 1:  # a GAN on samples without labels
        return ""

    # 2. Choose the targets and metrics. Personalised models are judged on the clients' local test sets, by their
    # metrics under the plain names.
    y = federation.dataset.test_y
    is_personalised = PERSONALISED in metrics and not federation.run_info.cross_silo
    if is_personalised:
        y = _local_test_targets(federation)
        names = {MetricName.of(name): value for name, value in metrics.items()}
        metrics = {
            name.measure: value for name, value in names.items() if name == MetricName(name.measure).personalised
        }

    # The metric "loss" is comparable with a constant's only if it is the standard loss of its name.
    section = federation.experiment.model
    is_loss_modified = (
        section.class_weights is not None or section.label_smoothing or federation.experiment.training.compute_loss
    )
    if federation.custom_evaluation:  # whose metrics may be defined in any way
        return ""
    if "loss" in metrics and not is_loss_modified:
        metrics.setdefault(section.loss_name, metrics["loss"])

    # 3. Compare with the best constant prediction.
    verdict = None if federation.method_traits.own_data else beats_constant(federation.dataset, metrics, y)
    wide_range = _describe_wide_range(federation.dataset)
    if verdict is not None and verdict.holds and wide_range and _explained_share(y, metrics) < GOOD_FIT:
        return Topic.DATA_SCALE.warning(f"the model fits its targets poorly; {wide_range}")
    if verdict is None or verdict.holds:
        return ""
    if verdict.untested:
        return Topic.METRICS.warning(
            f"whether the model has learned anything could not be tested: {verdict.reason}; add more varied "
            "test samples"
        )

    constant = CONSTANTS[federation.dataset.kind]
    scored = "this is each client's own model on its local test set" if is_personalised else ""
    parts = [
        f"the model is no better than always predicting {constant}",
        scored,
        wide_range,
        cause or ("" if wide_range and not federation.run_info.private else _likely_cause(federation, records)),
    ]
    return Topic.NOT_LEARNED.warning("; ".join(filter(None, parts)))


def _local_test_targets(federation: Federation) -> Tensor:
    dataset = federation.dataset
    return (dataset.test_y if federation.client_split.given_tests else dataset.y)[torch.cat(federation.client_tests)]


def describe_gaussian_defeat(metrics: Mapping[str, float]) -> str:
    """Name the metrics in which a generator is worse than its Gaussian baseline; "" if there is none."""
    lost = [
        f"{format_metric(name, value)} against {human_metric(name, gaussian)}"
        for name, value in metrics.items()
        if (gaussian := metrics.get(baselines_of(name).get(BASELINES["gaussian"], ""))) and value < gaussian
    ]
    return f"the generator loses to one Gaussian per class, which needs no training ({', '.join(lost)})" if lost else ""


def better_generator(tables: Mapping[str, object], shape: Sequence[int]) -> str:
    """Advise on a generator with these settings that loses to the Gaussian, for samples of this shape."""
    from fedgen.generative.networks.gaussian_residual import GaussianResidual  # only runs with a generator need it

    if get(tables, "model.name") != "gan":
        return "train it on more samples, or with less noise"
    if name_of(get(tables, "model.networks")) == "gaussian_residual" or not GaussianResidual.supports(tuple(shape)):
        return "try another model.objective or learning rate; longer training need not close the gap"
    instead = " instead of your own networks" if get(tables, "model.generator") else ""
    return (
        f'try model.networks = "gaussian_residual"{instead}, which starts from these Gaussians, but the clients then '
        "send class statistics, and exports contain them"
    )


def beats_constant(dataset: Dataset, metrics: Mapping[str, float], y: Tensor) -> Verdict | None:
    """Test whether a model beats a constant prediction of the targets y. Return None if no metric can show that."""
    if dataset.kind == "numbers":
        return _beats_one_number(y.double().reshape(len(y), -1), metrics)
    if dataset.kind not in CONSTANTS:
        return None
    known = {name: score for name, score in constant_scores(dataset.targets, y).items() if name in metrics}
    if not known:
        return None
    if reason := _why_untested(dataset, y):
        return Verdict("untested", reason)
    # One metric is enough, as class weights trade accuracy for balanced accuracy. A high AUC changes no prediction.
    scores = [name for name in known if name not in (*LOSSES, "auc")] or [name for name in known if name == "auc"]
    margins = {name: min(2 * sqrt(known[name] * (1 - known[name]) / len(y)), MARGIN) for name in scores}
    is_better = any(_exceeds(metrics[name], known[name], margins[name]) for name in scores)
    if not scores or dataset.kind == "tokens":  # where a model learns long before its likeliest token changes
        is_better |= any(metrics[name] < (1 - LOSS_MARGIN) * known[name] for name in known if name in LOSSES)
    return Verdict("holds" if is_better else "fails")


def _why_untested(dataset: Dataset, y: Tensor) -> str:
    """Say why the test targets vary too little to show that a model has learned; "" if they vary enough."""
    if dataset.kind != "labels":
        unit = {"masks": "pixel", "tokens": "token"}.get(dataset.kind, "sample")
        return _too_uniform(class_counts(dataset.targets, y), unit)
    others = len(y) - int(y.unique(dim=0, return_counts=True)[1].max())
    return f"only {format_count(others, 'test sample')} lack the most frequent set of labels" if others < FEWEST else ""


def _too_uniform(counts: Tensor, unit: str) -> str:
    others = int(counts.sum() - counts.max())
    if not others:
        return f"all test {unit}s are of one class"
    return f"the test set has only {format_count(others, unit)} outside its largest class" if others < FEWEST else ""


def _exceeds(score: float, chance: float, margin: float) -> bool:
    return score > chance + min(margin, (1 - chance) / 2)


def beats_chance(y: Tensor, score: float, chance: float, margin: float) -> Verdict:
    """Test whether a score of at most 1 on the labels y[s] exceeds that of a constant prediction by `margin`.

    The margin is limited to half of the possible gain, so that a good score passes however imbalanced the labels are.
    """
    if reason := _too_uniform(y[y >= 0].bincount(), "sample"):
        return Verdict("untested", reason)
    return Verdict("holds" if _exceeds(score, chance, margin) else "fails")


def _errors_of_one_number(y: Tensor) -> dict[str, float]:
    """Return {loss: its value with the best constant prediction of y[s, outputs]}."""
    errors = {"mean_squared_error": y.var(0, correction=0), "absolute_error": (y - y.median(0).values).abs()}
    centres = (y.mean(0), y.median(0).values)  # the best constant for the Huber loss is near one of them
    errors["huber"] = torch.stack([huber(centre.expand_as(y), y).mean() for centre in centres]).min()
    return {name: float(error.mean()) for name, error in errors.items()}


def _beats_one_number(y: Tensor, metrics: Mapping[str, float]) -> Verdict | None:
    gains = [error - metrics[name] for name, error in _errors_of_one_number(y).items() if name in metrics]
    gain = metrics.get("r_squared", max(gains, default=None))
    if gain is None:
        return None
    if (y == y[0]).all():
        return Verdict("untested", "all test samples have the same target")
    if len(y) < FEWEST:
        return Verdict("untested", f"the test set has only {len(y)} samples")
    return Verdict("holds" if gain > 0 else "fails")


def _explained_share(y: Tensor, metrics: Mapping[str, float]) -> float:
    """Return R squared, or else the share of a constant prediction's loss that the model avoids."""
    errors = _errors_of_one_number(y.double().reshape(len(y), -1))
    left = [
        (metrics[name] / error) ** (1 + (name == "absolute_error")) for name, error in errors.items() if name in metrics
    ]
    return metrics.get("r_squared", 1 - min(left, default=0.0))


def _describe_wide_range(dataset: Dataset) -> str:
    """Name the declared range as a cause if it has scaled the targets, and is much wider than their spread."""
    declared, used = declared_target_constants(dataset), dataset.target_scaling
    if not (declared and used and torch.allclose(declared.deviation, used.deviation)):
        return ""
    if declared.deviation <= WIDE_RANGE * dataset.test_y.std(correction=0):
        return ""
    column = declared_target(dataset)
    return (
        f"the declared range of {column.name!r} scales the targets, and is much wider than their spread: "
        f"{'narrow' if column.usual else 'declare'} its `usual` part in the schema"
    )


def _likely_cause(federation: Federation, records: Sequence[RoundRecord]) -> str:
    experiment = federation.experiment
    losses = [loss for record in records if (loss := record.metrics.get("train_loss")) is not None]
    trained = [record for record in records if record.round >= 0]

    # The first cause that applies is named. These causes lie in the setup of the run, whatever its loss did.
    if 2 * (skipped := sum(record.skipped for record in trained)) > len(trained):
        rounds = format_count(len(trained), "round")
        return f"{skipped} of {rounds} had too few updates and changed nothing: see the report for the missing ones"
    if experiment.byzantine.has_attack:
        return f"the attack {experiment.byzantine.attack.name!r} may be the cause: try another aggregation.rule"
    if not trained and not federation.run_info.private:
        return "no round was trained; see the notes on the setup exchange, or raise federation.rounds"
    if federation.method_traits.local and not federation.has_local_tests:
        return "each client has learned only from its own samples, which data.client_test evaluates"
    if federation.method.personal and not federation.has_local_tests:
        return "this is the global model; data.client_test evaluates the clients' personalised models"
    if experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none":
        return "the privacy noise may be too large for this number of clients and samples: add more, or lower the noise"

    if advice := advise_standardising(federation):
        return advice

    # The training has diverged, at its end or on the way.
    if losses and not (isfinite(losses[-1]) and losses[-1] <= 1.5 * losses[0]):
        scale = "" if federation.dataset.is_standardised else ", or scale the inputs"
        return f"the training loss has grown: lower training.optimizer.lr{scale}"
    if losses and 0 < EXPLODED * loss_of_guess(federation) < max(losses):
        return f"the training loss reached {max(losses):.3g}, far above that of a guess: {LOWER_RATE}"

    # A constant prediction is hard to beat on these data.
    if (federation.dataset.baseline or 0) >= IMBALANCED and experiment.model.class_weights is None:
        return "the classes are imbalanced: see the metrics balanced_accuracy and auc, and model.class_weights"
    if _is_sparse(federation.dataset):
        return "most labels or pixels are of one class, which is then a good guess: train longer, or weight the loss"

    # What remains is told apart by how far the training loss has fallen: underfitting, overfitting, or no progress.
    if losses and losses[-1] < 0.7 * losses[0]:
        if _underfits(federation, losses[-1], final_metrics(records).get("loss")):
            scale = "" if federation.dataset.is_standardised else ", or standardise the inputs and numeric targets"
            return f"the training loss has fallen, but it is no better than a constant's either: train longer{scale}"
        return (
            "the training loss has fallen: the clients overfit their own samples, or the test samples differ, so check "
            "that both are prepared alike"
        )
    return "the training loss has hardly fallen: change training.optimizer.lr, or train longer" if losses else ""


def _underfits(federation: Federation, train_loss: float, test_loss: float | None) -> bool:
    """Return whether the training loss is hardly below a constant's, or below the test loss, which is no better."""
    dataset, loss_name = federation.dataset, federation.experiment.model.loss_name
    constant_losses: Mapping[str, float] = {}
    if dataset.kind == "numbers":
        constant_losses = _errors_of_one_number(dataset.y.double().reshape(len(dataset.y), -1))
    elif dataset.kind in CONSTANTS:
        constant_losses = constant_scores(dataset.targets, dataset.y)
    references = (constant_losses.get(loss_name), test_loss)
    return any(loss is not None and train_loss >= UNFITTED * loss for loss in references)


def _is_sparse(dataset: Dataset) -> bool:
    if dataset.kind not in ("labels", "masks"):
        return False
    scores = constant_scores(dataset.targets, dataset.test_y)
    return scores["label_accuracy" if dataset.kind == "labels" else "accuracy"] >= IMBALANCED
