"""Finds the target that the loss of `training.compute_loss` ignores, so that metrics leave it out too.

That target is the *padding*. Unless `model.ignored_target` names it, it is the `ignore_index` that the user's function
has passed to torch's cross-entropy in a trial. The autograd graph of the loss records that argument; without gradients,
`WatchedCalls` does. `IGNORED` is torch's default, which metrics always leave out.
"""

import ctypes
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.contracts.outputs import OutputForm
from fedgen.contracts.targets import IGNORED, GivenLabels
from fedgen.federation.trials.watched_calls import WatchedCalls
from fedgen.models.custom_task import TaskFindings
from fedgen.models.inspection.autograd_graph import graph_nodes
from fedgen.settings.sections import ModelSection


def with_padding(
    findings: TaskFindings, section: ModelSection, result: Mapping[str, Any], calls: WatchedCalls
) -> TaskFindings:
    """Add the padding to the findings of the trial. `result` is what the function has returned in training mode."""
    form = findings.form  # what the outputs predict; None if no built-in metric reads them
    setting = section.ignored_target
    if form is None or setting == "none":
        return findings
    padding = setting if isinstance(setting, int) else _find_ignore_index(result["loss"], result.get("targets"), calls)
    notes = _padding_notes(section, form, padding, result)
    if padding is not None and form.targets.kind == "classes":
        # In a classification, the padding marks whole samples as unlabelled.
        partly_labelled = replace(form.targets, given=GivenLabels(ignore_index=padding))
        form = replace(form, targets=partly_labelled)
    return replace(findings, form=form, padding=padding, notes=tuple(notes))


def _padding_notes(
    section: ModelSection, form: OutputForm, padding: int | None, result: Mapping[str, Any]
) -> list[str]:
    """Report a padding that the trial has found, or warn if the loss seems to have one that was not found."""
    has_custom_padding = padding not in (None, IGNORED)
    if has_custom_padding and section.ignored_target == "auto":
        note = (
            f"built-in metrics leave out the target {padding} as padding, because the loss ignores it; to weight the "
            "reported loss by the other targets, set training.batch_weight"
        )
        return [note]
    may_have_unknown_padding = form.targets.kind == "tokens" and not has_custom_padding
    if may_have_unknown_padding and _loss_skips_positions(result["loss"], result.get("outputs"), result.get("targets")):
        warning = Topic.METRICS.warning(
            "metrics of tokens count positions that the loss leaves out; set model.ignored_target to the padding "
            f'token, or return {IGNORED} for it in "targets"'
        )
        return [warning]
    return []


def _find_ignore_index(loss: Tensor, targets: object, calls: WatchedCalls) -> int | None:
    """Return the `ignore_index` with which torch's cross-entropy got these targets, if it did."""
    if not isinstance(targets, Tensor):
        return None
    ignore_indices = calls.ignore_indices(targets)
    for node in graph_nodes(loss):
        with suppress(AttributeError, RuntimeError):  # another operation, or targets that were changed in place
            if torch.equal(node._saved_target.flatten(), targets.flatten()):
                ignore_indices.add(ctypes.c_int64(node._saved_ignore_index).value)  # torch returns it unsigned
    return ignore_indices.pop() if len(ignore_indices) == 1 else None


def _loss_skips_positions(loss: Tensor, outputs: object, targets: object) -> bool:
    """Return whether the loss has no gradient for the outputs[b, t, c] of some targets[b, t] other than IGNORED."""
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)):
        return False
    try:
        (gradient,) = torch.autograd.grad(loss, outputs)
        is_skipped = ~gradient.any(-1)
        return bool((is_skipped & (targets != IGNORED)).any())
    except RuntimeError:  # the loss does not come from these outputs
        return False
