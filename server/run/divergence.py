"""Notices that a method without gradients has made its model worse, which a learning rate that is too high does."""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite

from fedgen.basics.notes import Topic, WarningNote
from fedgen.federation import Federation
from fedgen.tracking.record import Metrics, RoundRecord, final_metrics

LOWER_RATE = "lower training.optimizer.lr, such as to a tenth"

DIVERGED = 0.5
"""The rise of the loss, relative to its first value, from which a run has diverged."""

ROUNDING = 1e-4


def describe_divergence(federation: Federation, records: Sequence[RoundRecord], initial: Metrics | None) -> str:
    """Say that the run has diverged, or ends worse than the given model with the `initial` metrics; else ""."""
    traits = federation.declared.traits
    training = [loss for record in records if (loss := record.metrics.get("train_loss")) is not None]
    if traits.gradients or not traits.predicts or not training:
        return ""
    before = (initial or {}).get("loss")
    after = final_metrics(records).get("loss")
    if before is None or after is None:
        name, before, after, tolerance = "training loss", training[0], training[-1], DIVERGED
    else:
        name, tolerance = "test loss", ROUNDING
    if not isfinite(before) or after <= before + tolerance * abs(before):
        return ""
    is_slight = after <= before + DIVERGED * abs(before)
    outcome = "the model is worse than the given one" if is_slight else "the run has diverged"
    attack = federation.experiment.byzantine
    unless = f", unless the attack {attack.attack.name!r} is the cause" if attack.clients else ""
    digits = 5 if f"{before:.3g}" == f"{after:.3g}" else 3
    return WarningNote(
        f"{outcome}, as its {name} has risen from {before:.{digits}g} to {after:.{digits}g}; {LOWER_RATE}{unless}",
        Topic.DIVERGED,
    )
