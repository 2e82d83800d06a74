"""Notices that training has made a model worse, which a learning rate that is too high does.

A run has diverged in any of these cases:

- The last loss is not finite, or all last updates were too large.
- The training loss and the test loss have both risen by half. Without gradients, one suffices.
- The cross-entropy has `EXPLODED` and ends above that of a uniform guess, unless the model makes `FEW_ERRORS`.
- A discriminator's loss ends above `DISCRIMINATOR_LIMIT` times the largest weight of its terms, and for a custom
  objective also as many times its first value.
"""

from collections.abc import Sequence
from math import isfinite, log

from fedgen.basics.notes import Topic
from fedgen.evaluation.torch_losses import CROSS_ENTROPY_LOSSES, TorchLoss
from fedgen.federation import Federation
from fedgen.federation.measures import find_measure
from fedgen.server.run.notes.input_scale import advise_standardising
from fedgen.settings.sections import AggregationSection, FederationSection
from fedgen.tracking.record import Metrics, RoundRecord, final_metrics

LOWER_RATE = "lower training.optimizer.lr, such as to a tenth"

DIVERGED = 0.5
"""The rise of the loss, relative to its first value, from which a run has diverged."""

EXPLODED = 2
"""The multiple of the cross-entropy of a uniform guess that no stable training reaches."""

FEW_ERRORS = 0.25
"""The fraction of the majority class's error rate below which a model predicts well, whatever its loss."""

TEST_ALONE = 5
"""The rise of the test loss from which a run without a training loss has diverged, rather than overfitted."""

DISCRIMINATOR_LIMIT = 100
"""The loss from which a discriminator has diverged. A guess has at most about 20, even for a thousand classes."""

ROUNDING = 1e-4


def describe_divergence(federation: Federation, records: Sequence[RoundRecord], initial: Metrics | None) -> str:
    """Say that the run has diverged, or ends worse than the given model with the `initial` metrics; else ""."""
    finding = _overflow(federation, records)
    if not finding and federation.alternates:
        finding = _of_discriminator(federation, records)
    if not finding and federation.method_traits.predicts:
        given = (initial or {}).get("loss")
        has_gradients = federation.method_traits.gradients
        finding = _with_gradients(federation, records, given) if has_gradients else _without_gradients(records, given)
    if not finding:
        return ""
    advice = advise_standardising(federation) if federation.method_traits.predicts else ""
    return Topic.DIVERGED.warning(f"{finding}; {_remedy(federation)}" + (f"; also, {advice}" if advice else ""))


def _remedy(federation: Federation) -> str:
    experiment = federation.experiment
    remedy = LOWER_RATE
    if experiment.training.fit or federation.method_traits.own_data:
        remedy = "lower the learning rate of your training code"
    if experiment.federation.server_optimizer != FederationSection().server_optimizer:
        remedy += ", or the rate of federation.server_optimizer"
    if experiment.byzantine.has_attack:
        attack = experiment.byzantine.attack.name
        return f"if the attack {attack!r} is the cause, try another aggregation.rule; otherwise {remedy}"
    return f"{remedy}, unless the privacy noise is the cause" if federation.run_info.private else remedy


def _series(records: Sequence[RoundRecord], name: str) -> list[float]:
    return [value for record in records if (value := record.metrics.get(name)) is not None]


def _overflow(federation: Federation, records: Sequence[RoundRecord]) -> str:
    has_usual_limit = federation.experiment.aggregation.norm_limit == AggregationSection().norm_limit
    may_be_malformed = "training.method" in federation.custom_components or federation.method_traits.own_data
    if records[-1].all_rejected and has_usual_limit and not may_be_malformed and not federation.run_info.cross_silo:
        return "the run has diverged, as all its last updates were too large or not finite"
    losses = [value for name, value in final_metrics(records).items() if name.endswith("loss") and value is not None]
    return "" if all(map(isfinite, losses)) else "the run has diverged, as its loss is not finite"


def _of_discriminator(federation: Federation, records: Sequence[RoundRecord]) -> str:
    """The losses of a healthy GAN rise and fall, so only their size counts. A custom objective has its own scale."""
    losses = _series(records, "train_discriminator_loss")
    objective = federation.experiment.model.model_dump().get("objective")
    if not losses or not isinstance(objective, dict):
        return ""
    term_weights = [value for value in objective.values() if isinstance(value, float)]
    custom_scale = abs(losses[0]) if ":" in objective["name"] else 0.0
    if losses[-1] <= DISCRIMINATOR_LIMIT * max([1.0, custom_scale, *term_weights]):
        return ""
    return f"the run has diverged, as the loss of its discriminator is {losses[-1]:.3g}"


def _has_risen(before: float, after: float, tolerance: float = DIVERGED) -> bool:
    return isfinite(before) and after > before + tolerance * abs(before)


def _describe_rise(name: str, before: float, after: float) -> str:
    outcome = "the run has diverged" if _has_risen(before, after) else "the model is worse than the given one"
    digits = 5 if f"{before:.3g}" == f"{after:.3g}" else 3
    return f"{outcome}, as its {name} has risen from {before:.{digits}g} to {after:.{digits}g}"


def _without_gradients(records: Sequence[RoundRecord], given: float | None) -> str:
    training, test = _series(records, "train_loss"), _series(records, "loss")
    if not training:
        return ""
    if given is not None and test:
        return _describe_rise("test loss", given, test[-1]) if _has_risen(given, test[-1], ROUNDING) else ""
    return _describe_rise("training loss", training[0], training[-1]) if _has_risen(training[0], training[-1]) else ""


def _with_gradients(federation: Federation, records: Sequence[RoundRecord], given: float | None) -> str:
    """Both losses must agree: the test loss alone also rises by overfitting, and the training loss with the cohort."""
    training, test = _series(records, "train_loss"), _series(records, "loss")
    if not test:
        return ""
    first_test = test[0] if given is None else given
    if not training:  # custom training code need not report it
        return _describe_rise("test loss", first_test, test[-1]) if _has_risen(first_test, test[-1], TEST_ALONE) else ""
    if given is not None and _has_risen(given, min(training[-1], test[-1])):
        return _describe_rise("test loss", given, test[-1])
    if _has_risen(training[0], training[-1]) and _has_risen(first_test if test[1:] else training[0], test[-1]):
        return _describe_rise("training loss", training[0], training[-1])
    # The local steps of the first round can diverge, so that no later loss is higher.
    guess = loss_of_guess(federation)
    has_exploded = guess > 0 and max(training) > EXPLODED * max(guess, given or 0.0)
    if has_exploded and min(training[-1], test[-1]) > guess and not _is_accurate(federation, records):
        return f"the run has diverged, as its training loss reached {max(training):.3g}, and a guess has {guess:.3g}"
    return ""


def _is_accurate(federation: Federation, records: Sequence[RoundRecord]) -> bool:
    """Return whether the model predicts well. A large rate may only scale its logits, and with them its loss."""
    accuracy, baseline = final_metrics(records).get("accuracy"), federation.dataset.baseline
    return accuracy is not None and baseline is not None and 0 <= 1 - accuracy < FEW_ERRORS * (1 - baseline)


def loss_of_guess(federation: Federation) -> float:
    """Return the cross-entropy of a uniform prediction, or 0 for another loss."""
    experiment = federation.experiment
    if experiment.training.compute_loss or federation.method_traits.own_data:
        return 0.0
    loss = find_measure("loss", experiment.model.loss)
    is_from_torch = isinstance(loss, TorchLoss) and loss.function in CROSS_ENTROPY_LOSSES and loss.reduction == "mean"
    if not is_from_torch and experiment.model.loss_name != "cross_entropy":
        return 0.0
    return log(max(1, len(federation.dataset.classes)))
