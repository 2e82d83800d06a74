"""Builds the model of a run with `training.compute_loss`, and tries that function on one batch."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fedgen import registry
from fedgen.basics.notes import WarningNote
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import KINDS, Targets
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.moving import criterion_on
from fedgen.custom.tracebacks import format_exception
from fedgen.data.custom_samples import CustomSamples
from fedgen.engines.choose import TRIED
from fedgen.engines.trial import measure_model
from fedgen.errors import FedgenError, SettingError
from fedgen.evaluation.adapting import adapted, without_padding
from fedgen.evaluation.measure import Measure, Weigh, declared_traits, finish_metric, is_mean
from fedgen.evaluation.metric_names import MetricName
from fedgen.evaluation.outputs import find_outputs
from fedgen.evaluation.scalars import BatchMetric, SetScalar, WeightedScalar, find_direction
from fedgen.federation.custom_training import function_of
from fedgen.federation.measures import build_measure
from fedgen.federation.model_checks import first_samples
from fedgen.federation.padding import with_padding
from fedgen.federation.watched_calls import WatchedCalls
from fedgen.machine.generator import isolated_rng, seed_rng
from fedgen.models.custom_task import (
    PREDICTIONS,
    BatchScalar,
    CustomTask,
    RowMetric,
    TaskFindings,
    TaskModel,
    predictions_of,
    scalar_names,
)
from fedgen.models.model import Model, PerSample
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection

TEST_LOOP_ADVICE = "; to evaluate in another way than you train, name a test loop as training.evaluate"


def as_task_model(experiment: Experiment, dataset: Dataset, model: Model) -> Model:
    training = experiment.training
    compute_loss = function_of("training.compute_loss", training.compute_loss, "model", "batch")
    collate = function_of("data.collate", experiment.data.collate, "samples")
    assert compute_loss is not None
    task = CustomTask(
        criterion_on(compute_loss, model.device),
        collate,
        dataset.samples,
        training.batch_size,
        training.batch_weight,
        has_test_loop=training.evaluate is not None,
    )
    return model.as_a(TaskModel, task=task)


@dataclass(frozen=True)
class _ReadOnce:
    """A `SampleStore` of a few samples, which trials get as copies."""

    samples: Mapping[int, object]
    sha256: str = ""

    def read(self, numbers: Sequence[int], seed: int) -> list[Any]:
        return [deepcopy(self.samples[number]) for number in numbers]


def first_batch_size(dataset: Dataset, batch_size: int) -> int:
    """Return how many of the first samples form a batch of one client."""
    if dataset.client is None:
        return batch_size
    is_of_first_client = dataset.client[:batch_size] == dataset.client[0]
    return int(is_of_first_client.cumprod(0).sum())  # up to the first sample of another client


def probe_task(model: Model, section: ModelSection, dataset: Dataset, micro_batch_size: int | None = None) -> Model:
    """Find the scalars that `compute_loss` returns and what training changes, from the first client's first batch."""
    assert isinstance(model, TaskModel)
    size = first_batch_size(dataset, min(model.task.batch_size, micro_batch_size or model.task.batch_size))
    x, y = first_samples(dataset, model, size)
    task = _with_samples_read_once(model.task, x)
    calls = WatchedCalls()  # which takes the place of the autograd graph
    with nullcontext() if model.has_gradients else calls:
        training_result = _try_batch(model, task, x.clone(), y, training=True)
    evaluation_result: Mapping[str, Any] = {}
    if not task.has_test_loop:
        evaluation_result = _try_batch(model, task, x.clone(), y, training=False)
        _check_held_out_batches(model, dataset)
    for name in (*scalar_names(training_result), *scalar_names(evaluation_result)):
        if not name or MetricName.of(str(name)).measure != name:
            raise SettingError(
                f"training.compute_loss returns the scalar {name!r}; name it by a string without a prefix such as "
                "train_, validation_ or client_, which fedgen adds itself"
            )
    findings = TaskFindings(scalar_names(training_result), scalar_names(evaluation_result))
    if task.batch_weight not in (None, *findings.evaluated):
        raise SettingError(
            f"training.batch_weight = {task.batch_weight!r}: training.compute_loss returns no such scalar in "
            f'evaluation; return it, as in {{"loss": loss, "{task.batch_weight}": (targets != 0).sum()}}'
        )
    if not task.has_test_loop:
        findings = _with_metrics(findings, section, training_result, evaluation_result, len(y), calls)
    trial_model = with_findings(model.replace(task=task), section, findings)
    model.drop_module()
    return measure_model(trial_model, x[:TRIED], y[:TRIED]).replace(task=model.task, channels_last=False)


def _with_samples_read_once(task: CustomTask, x: Tensor) -> CustomTask:
    """Read these samples ahead, unless their data set returns whole batches. For custom samples, x has indices."""
    store = task.samples
    if store is None:
        return task
    indices = x.tolist()
    if task.collate and isinstance(store, CustomSamples) and store.returns_batch(indices):
        return task
    samples = dict(zip(indices, store.read(indices, 0), strict=True))
    return replace(task, samples=_ReadOnce(samples))


def _check_held_out_batches(model: TaskModel, dataset: Dataset) -> None:
    """Raise SettingError if a given test or validation set cannot be collated, as with scans of different sizes."""
    if model.task.samples is None or model.task.batch_size == 1:
        return
    given_validation = dataset.x[len(dataset.x) - dataset.validation :]
    for split, numbers in (("test", dataset.test_x), ("validation", given_validation)):
        batch = numbers[: model.task.batch_size]
        try:
            with isolated_rng():
                if len(batch):
                    model.task.batch(batch, batch)
        except FedgenError:
            raise
        except Exception as error:
            raise SettingError(
                f"{len(batch)} {split} samples cannot be collated to a batch ({format_exception(error)})"
                f"{TEST_LOOP_ADVICE}"
            ) from error


def with_findings(model: Model, section: ModelSection, findings: TaskFindings) -> Model:
    """Give the model the metrics that the trial has found."""
    assert isinstance(model, TaskModel)
    task = model.task

    def scalar(name: str, lower_is_better: bool | None) -> PerSample:
        is_loss = MetricName(name).is_loss
        if task.batch_weight not in (None, name):
            return WeightedScalar(lower_is_better, is_loss)
        return BatchScalar(lower_is_better) if is_loss else BatchMetric(lower_is_better)

    scalars = {name: scalar(name, find_direction(task.compute_loss, name)) for name in findings.evaluated}
    output_metrics = {name: _metric_of_outputs(section.named_metrics[name], findings) for name in findings.metrics}
    row_metrics = {}
    if findings.has_other_rows:  # the model reduces these itself, and gives each sample the result
        row_metrics = {
            name: RowMetric(metric, partial(finish_metric, metric)) for name, metric in output_metrics.items()
        }
        output_metrics = {
            name: SetScalar(declared_traits(metric).lower_is_better) for name, metric in output_metrics.items()
        }
    return model.replace(
        findings=findings,
        row_metrics=row_metrics,
        loss=scalar("loss", lower_is_better=True),
        metrics={**output_metrics, **scalars},
    )


def _with_metrics(
    findings: TaskFindings,
    section: ModelSection,
    training_result: Mapping[str, Any],
    evaluation_result: Mapping[str, Any],
    batch_size: int,
    calls: WatchedCalls,
) -> TaskFindings:
    """Add the `model.metrics` that are no scalars already. The default, accuracy, is added only if it applies."""
    metrics = {name: metric for name, metric in section.named_metrics.items() if name not in findings.evaluated}
    if not metrics:
        return findings
    try:
        outputs, targets = predictions_of(evaluation_result, None)
        training_outputs = training_result.get("outputs")
        if isinstance(training_outputs, Tensor) and training_outputs.shape == outputs.shape:
            outputs = training_outputs  # whose autograd graph tells a sigmoid from small logits
        traits = [declared_traits(registry.find("metric", metric.name)) for metric in metrics.values()]
        common_kinds = [kind for kind in KINDS if all(kind in each.target_types for each in traits)]
        output_kind = None if section.output_kind == "auto" or section.output_kind == "legacy" else section.output_kind
        needs_target_kind = any(each.target_types != KINDS for each in traits)
        is_bounded = None if calls.is_unused else calls.is_sigmoid(outputs)
        form = find_outputs(outputs, targets, common_kinds, output_kind, is_bounded) if needs_target_kind else None
        found = replace(findings, metrics=tuple(metrics), form=form, has_other_rows=len(outputs) != batch_size)
        if form is not None and form.targets.kind in ("classes", "tokens", "masks"):
            found = with_padding(found, section, training_result, calls)
        for name, chosen in metrics.items():
            metric = _metric_of_outputs(chosen, found)
            values = metric(outputs.detach().clone(), targets.clone()).double()
            if len(values) != len(outputs) or (is_mean(metric) and values.dim() != 1):
                raise SettingError(f"{name!r} must give one number per sample, and gave {[*values.shape]}")
    except Exception as error:
        raise_if_bug()
        why = str(error) if isinstance(error, FedgenError) else format_exception(error)
        if section.metrics != ModelSection(name=section.name).metrics:
            raise SettingError(f"model.metrics = {[*metrics]} cannot be computed: {why}") from error
        is_wanted = "metrics" in section.model_fields_set or bool({*PREDICTIONS, "logits"} & evaluation_result.keys())
        note = WarningNote(
            f"accuracy cannot be computed from the outputs, and is left out: {why}, or set model.metrics = []"
        )
        return replace(findings, notes=(note,) if is_wanted else ())
    return found


def _metric_of_outputs(chosen: Choice, findings: TaskFindings) -> PerSample:
    form = findings.form
    metric: PerSample = build_measure("metric", chosen, Targets("custom", 0) if form is None else form.targets)
    if form is not None:
        metric = without_padding(adapted(metric, form, always=True), findings.padding)
    weigh = declared_traits(metric).weigh
    return metric if weigh is None else _WeightedMean(metric, weigh)


class _WeightedMean(Measure):
    """A metric with sample weights, which it keeps beside its values, as the data set does not know the targets."""

    def __init__(self, metric: PerSample, weigh: Weigh) -> None:
        self._metric, self._weigh = metric, weigh
        vars(self).update(lower_is_better=declared_traits(metric).lower_is_better)

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        weights = self._weigh(targets).double()
        return torch.stack([self._metric(outputs, targets) * weights, weights], dim=-1)

    def finish(self, values: Tensor) -> Tensor:
        return values[:, 0].sum() / values[:, 1].sum()


def _try_batch(model: TaskModel, task: CustomTask, x: Tensor, y: Tensor, training: bool) -> Mapping[str, Any]:
    """Return the result of `compute_loss` in training or evaluation mode. Raises SettingError if it fails."""
    differentiates = training and model.has_gradients
    advice = "" if training else TEST_LOOP_ADVICE
    with model.trial_module() as module, isolated_rng(), torch.set_grad_enabled(differentiates):
        seed_rng(model.seed)
        try:
            task.batch(x, y)
        except Exception as error:
            remedy = "" if task.collate else "; name a function from a list of samples to a batch as data.collate"
            raise SettingError(f"{len(y)} samples cannot be collated ({format_exception(error)}){remedy}") from error
        try:
            result = task(module.train(training), x, y)
        except FedgenError as error:
            raise SettingError(f"{error}{advice}") from error
        except Exception as error:
            mode = "training mode" if training else "evaluation mode"
            if not differentiates:
                mode += ", where gradients are off"
            raise SettingError(
                f"training.compute_loss failed on a batch of {len(y)} samples in {mode} ({format_exception(error)})"
                f"{advice}"
            ) from error
    if differentiates and not result["loss"].requires_grad:
        raise SettingError(
            "training.compute_loss returns a loss without a gradient; compute it with the model that it is given, and "
            'do not detach it, or set training.method = "spsa", which needs none'
        )
    return result
