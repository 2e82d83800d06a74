"""Builds the model of a run with `training.compute_loss`, and tries that function on one batch.

A *task* is that function together with the way in which samples are collated for it. The function returns a dictionary
with the "loss", and perhaps with further *scalars* to report, and with "outputs" and "targets" for `model.metrics`. The
trial records what it returns as `TaskFindings`, from which `task_metrics.py` builds the metrics.

If the samples are objects of the user's own, they are in the store `task.samples`, and x has only their indices.
"""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.custom.device_transfer import criterion_on
from fedgen.custom.tracebacks import format_exception
from fedgen.data.torch_sets.custom_samples import CustomSamples
from fedgen.errors import FedgenError, SettingError
from fedgen.evaluation.metric_names import MetricName
from fedgen.federation.custom_training import load_task_functions
from fedgen.federation.trials.model_checks import first_samples
from fedgen.federation.trials.task_metrics import add_output_metrics, with_findings
from fedgen.federation.trials.watched_calls import WatchedCalls
from fedgen.machine.random_generator import isolated_rng, seed_rng
from fedgen.models.custom_task import CustomTask, TaskFindings, TaskModel, scalar_names
from fedgen.models.model import Model
from fedgen.models.weights_on_demand import SavedModel, SavedTaskModel
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection
from fedgen.training.engines.obstacles import TRIAL_SAMPLES
from fedgen.training.engines.stacking_trial import probe_training

TEST_LOOP_ADVICE = "; to evaluate in another way than you train, name a test loop as training.evaluate"


def as_task_model(experiment: Experiment, dataset: Dataset, model: Model) -> Model:
    training = experiment.training
    compute_loss, collate = load_task_functions(training, experiment.data.collate)
    batch_size = training.batch_size
    if dataset.kind == "tokens":  # the logits of a whole batch may not fit in evaluation either
        batch_size = min(batch_size, training.micro_batch_size or batch_size)
    task = CustomTask(
        criterion_on(compute_loss, model.device),
        collate,
        dataset.samples,
        batch_size,
        training.batch_weight,
        has_test_loop=training.evaluate is not None,
        unlabelled=dataset.samples.unlabelled if isinstance(dataset.samples, CustomSamples) else "",
        row_ends=model.row_ends,
    )
    return model.as_a(SavedTaskModel if isinstance(model, SavedModel) else TaskModel, task=task)


@dataclass(frozen=True)
class _CachedSamples:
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
    batch_size = model.task.batch_size
    if micro_batch_size:
        batch_size = min(batch_size, micro_batch_size)
    x, y = first_samples(dataset, model, first_batch_size(dataset, batch_size))
    trial_task = _with_samples_read_once(model.task, x)
    findings = _inspect_results(model, trial_task, section, dataset, x, y)

    trial_model = with_findings(model.replace(task=trial_task), section, findings)
    model.drop_module()  # frees its memory for the next trial
    probed = probe_training(trial_model, x[:TRIAL_SAMPLES], y[:TRIAL_SAMPLES])
    # The run needs the task with all samples. Only the user's code knows the inputs, so their memory format stays.
    return probed.replace(task=model.task, channels_last=False)


def _inspect_results(
    model: TaskModel, task: CustomTask, section: ModelSection, dataset: Dataset, x: Tensor, y: Tensor
) -> TaskFindings:
    """Find what the task returns for a batch in training, and in evaluation unless `training.evaluate` does that."""
    # The autograd graph shows how the loss was computed. Without gradients, the calls to torch are recorded instead.
    calls = WatchedCalls()
    with nullcontext() if model.has_gradients else calls:
        training_result = _try_batch(model, task, x.clone(), y, training=True)
    evaluation_result: Mapping[str, Any] = {}
    if not task.has_test_loop:
        evaluation_result = _try_batch(model, task, x.clone(), y, training=False)
        _check_held_out_batches(model, dataset)
    findings = TaskFindings(trained=scalar_names(training_result), evaluated=scalar_names(evaluation_result))
    _check_scalars(findings, task.batch_weight)
    if task.has_test_loop:
        return findings
    return add_output_metrics(findings, section, training_result, evaluation_result, len(y), calls)


def _check_scalars(findings: TaskFindings, batch_weight: str | None) -> None:
    for name in (*findings.trained, *findings.evaluated):
        is_string_without_prefix = bool(name) and MetricName.of(str(name)).measure == name
        if not is_string_without_prefix:
            raise SettingError(
                f"training.compute_loss returns the scalar {name!r}; name it by a string without a prefix such as "
                "train_, validation_ or client_, which fedgen adds itself"
            )
    if batch_weight is not None and batch_weight not in findings.evaluated:
        raise SettingError(
            f"training.batch_weight = {batch_weight!r}: training.compute_loss returns no such scalar in "
            f'evaluation; return it, as in {{"loss": loss, "{batch_weight}": (targets != 0).sum()}}'
        )


def _with_samples_read_once(task: CustomTask, x: Tensor) -> CustomTask:
    """Read these samples ahead, unless their data set returns whole batches."""
    store = task.samples
    if store is None:
        return task
    indices = x.tolist()
    if task.collate and isinstance(store, CustomSamples) and store.returns_batch(indices):
        return task
    samples = dict(zip(indices, store.read(indices, seed=0), strict=True))
    return replace(task, samples=_CachedSamples(samples))


def _check_held_out_batches(model: TaskModel, dataset: Dataset) -> None:
    """Raise SettingError if a given test or validation set cannot be collated, as with scans of different sizes."""
    if model.task.samples is None or model.task.batch_size == 1:
        return
    validation_size = dataset.validation  # the data set ends with so many validation samples
    given_validation = dataset.x[len(dataset.x) - validation_size :]
    for split, indices in (("test", dataset.test_x), ("validation", given_validation)):
        batch = indices[: model.task.batch_size]
        if not len(batch):
            continue
        try:
            with isolated_rng():
                model.task.batch(x=batch, y=batch)  # y only supplies the device
        except FedgenError:
            raise
        except Exception as error:
            raise SettingError(
                f"{len(batch)} {split} samples cannot be collated to a batch ({format_exception(error)})"
                f"{TEST_LOOP_ADVICE}"
            ) from error


def _try_batch(model: TaskModel, task: CustomTask, x: Tensor, y: Tensor, training: bool) -> Mapping[str, Any]:
    """Return the result of `compute_loss` in training or evaluation mode. Raises SettingError if it fails."""
    differentiates = training and model.has_gradients
    advice = "" if training else TEST_LOOP_ADVICE

    with model.trial_module() as module, isolated_rng(), torch.set_grad_enabled(differentiates):
        seed_rng(model.seed)

        # The batch is first collated on its own, so that a failure there is not blamed on `compute_loss`.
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
