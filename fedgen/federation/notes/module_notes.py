"""Notes on the parts of a user's module, loss and optimiser that do not train as in a plain loop.

Those on buffers and other state are in `state_notes.py`. The model's `reach` has the result of a trial step: the
parameters that got no gradient (`unused`), and the tensors `outside` the model that got one.
"""

from torch import Tensor

from fedgen.basics.debugging import is_debugging
from fedgen.basics.notes import Topic, topic_of
from fedgen.custom.module_copy import describe_dropped_hooks
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.custom_training import load_fit
from fedgen.federation.model.module_factory import build_module_factory
from fedgen.federation.notes import state_notes
from fedgen.federation.notes.state_notes import list_names
from fedgen.federation.trials.head_choice import depends_on_head, has_local_head, leaves_no_body
from fedgen.federation.trials.head_trial import head_trial, trace_head
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.custom_task import TaskModel
from fedgen.settings.choice import LANGUAGE_METRICS
from fedgen.settings.sections import ModelSection, TrainingSection
from fedgen.training.engines.reached_tensors import parameters_named_by
from fedgen.training.torch_optimizers import TorchOptimizer


def module_notes(federation: Federation) -> list[str]:
    checks = [
        _lightning_note,
        _dropped_hooks_note,
        _parameter_groups_note,
        _fit_parameters_note,
        _fit_targets_note,
        _metrics_note,
        state_notes.initial_statistics_note,
        state_notes.trained_local_note,
        _head_note,
        state_notes.boost_note,
    ]
    if not is_debugging():  # these need a trial step of the module, which debug mode skips
        checks = [
            state_notes.aggregated_buffers_note,
            state_notes.frozen_batch_norm_note,
            state_notes.local_buffers_note,
            state_notes.changed_attribute_note,
            _outside_parameters_note,
            _weight_decay_note,
            *checks,
        ]
    model = federation.learner.model
    custom_loss_notes = model.findings.notes if isinstance(model, TaskModel) else ()
    results = [check(federation) for check in checks]
    return [*filter(None, results), *custom_loss_notes]


def requested_accuracy_note(federation: Federation) -> str:
    """Warn if the user has asked for accuracy, and `training.compute_loss` returns nothing to compute it from."""
    section, model = federation.unresolved.model, federation.learner.model
    is_requested = "metrics" in section.model_fields_set and "accuracy" in section.metric_names
    if not is_requested or not isinstance(model, TaskModel) or model.task.has_test_loop or "accuracy" in model.metrics:
        return ""
    if any(topic_of(note) == Topic.METRICS for note in model.findings.notes):  # the trial has said why
        return ""
    return Topic.METRICS.warning(
        'accuracy cannot be computed, and is left out; let training.compute_loss return "outputs" and "targets" too, '
        "or set model.metrics = []"
    )


def _head_note(federation: Federation) -> str:
    """Warn if the head is not what the module uses last: in a stored run, or because FedRep needs a body."""
    experiment = federation.experiment
    setting = experiment.model.head
    may_differ = setting == "legacy" or (setting == "auto" and has_local_head(experiment))
    if not (may_differ and depends_on_head(experiment)):
        return ""
    try:
        with isolated_rng():
            make_module = build_module_factory(experiment, federation.dataset)
            module = make_module()
            used_last = trace_head(head_trial(experiment, federation.dataset), module)
    except SettingError:
        return ""
    head = federation.learner.model.last_layer
    if not used_last or used_last == head:
        return ""
    if setting == "auto" or (has_local_head(experiment) and leaves_no_body(module, used_last)):
        return Topic.HEAD.warning(
            f"the module uses its trained layers side by side, so FedRep guesses that {list_names(sorted(head))} are "
            "the head; name it in model.head"
        )
    return Topic.LEGACY.warning(
        f'model.head = "legacy" takes {list_names(sorted(head))} for the head, as earlier versions did, but '
        f"the module uses {list_names(sorted(used_last))} last; repeat the run in a new folder without that setting"
    )


def _outside_parameters_note(federation: Federation) -> str:
    names = federation.learner.model.reach.outside
    if not names:
        return ""
    return Topic.UNTRAINED.warning(
        f"the loss has a gradient for {list_names(names)}, outside the model that a client trains, so they are neither "
        "trained nor sent; make them parameters of the model, and use the copy that your function is given, or freeze "
        "them with requires_grad_(False)"
    )


def _fit_parameters_note(federation: Federation) -> str:
    fit = load_fit(federation.experiment)
    names = parameters_named_by(fit.function) if fit else []
    if not names:
        return ""
    return Topic.UNTRAINED.warning(
        f"training.fit refers to {list_names(names)}, outside the model that a client trains, so they are not sent; "
        "train the copy that your function is given, and freeze the others with requires_grad_(False)"
    )


def _weight_decay_note(federation: Federation) -> str:
    """torch's optimisers skip parameters without a gradient, whereas fedgen's take that gradient as zero."""
    experiment = federation.experiment
    names = federation.learner.model.reach.unused
    optimizer = federation.learner.trainer.optimizer
    decays_unused = not isinstance(optimizer, TorchOptimizer) and bool(getattr(optimizer, "weight_decay", 0))
    if experiment.training.fit or not names or not decays_unused:
        return ""
    return Topic.UNTRAINED.warning(
        f"model.name {experiment.model.name!r}: {len(names)} parameters, such as {names[0]!r}, got no gradient in a "
        "trial step, but weight decay still shrinks them; an optimiser of torch.optim skips them, and "
        "requires_grad_(False) freezes them"
    )


def _parameter_groups_note(federation: Federation) -> str:
    optimizer = federation.learner.trainer.optimizer
    if not isinstance(optimizer, TorchOptimizer):
        return ""
    problems = [f"its parameter group {number} is empty" for number in optimizer.empty_groups]
    if optimizer.left_out:
        problems.append(f"it leaves out {list_names(optimizer.left_out)}")
    if not problems:
        return ""
    return Topic.UNTRAINED.warning(
        f"training.optimizer {federation.experiment.training.optimizer.name!r}: {' and '.join(problems)}; it gets a "
        "client's copies of the trained parameters, in the order of model.parameters(), so choose them by position or "
        "shape rather than by identity"
    )


def _fit_targets_note(federation: Federation) -> str:
    """Say that a custom loop gets its targets with another dtype or shape than the user's data set has."""
    dataset = federation.dataset
    training = federation.experiment.training
    if not training.fit or training.compute_loss:
        return ""
    if dataset.given_y is None or dataset.raw_test is None:  # the data set or the module is built in
        return ""
    placeholder_x = dataset.y[:1]  # only the targets of this batch are read
    _, y = federation.learner.model.batch_of(placeholder_x, dataset.y[:1])
    original = _describe_target(dataset.given_y)
    converted = _describe_target(y)
    if original == converted:
        return ""
    return (
        f"training.fit gets each target as {converted}, the form of {dataset.kind}, and the data set has {original}; "
        "to get them unchanged, set training.compute_loss too"
    )


def _describe_target(targets: Tensor) -> str:
    """Return the dtype and shape of one target of a batch, such as "float32[1]"."""
    dtype = str(targets.dtype).removeprefix("torch.")
    return f"{dtype}{list(targets.shape[1:])}"


def _metrics_note(federation: Federation) -> str:
    """Name the requested metrics of a run that trains no predictor, such as a GAN."""
    section = federation.experiment.model
    names = [name for name in section.named_metrics if name not in federation.measures]
    if not names or section.metrics in (ModelSection.model_fields["metrics"].default, LANGUAGE_METRICS):
        return ""
    if federation.custom_evaluation:
        return Topic.METRICS.warning(f"training.evaluate replaces model.metrics; compute {list_names(names)} there")
    method = federation.experiment.training.method.name
    return Topic.METRICS.warning(
        f"model.metrics {list_names(names)} cannot be computed, as training.method {method!r} trains no predictor; "
        "leave them out"
    )


def _dropped_hooks_note(federation: Federation) -> str:
    return describe_dropped_hooks(federation.learner.model.skeleton)


def _lightning_note(federation: Federation) -> str:
    """Name the methods of a LightningModule that fedgen's own loop does not call."""
    experiment = federation.experiment
    module = federation.learner.model.skeleton
    if experiment.training.fit or federation.method_traits.own_data:
        return ""
    remedies = {}
    if experiment.training.optimizer == TrainingSection().optimizer:
        remedies["configure_optimizers"] = "set training.optimizer"
    if not experiment.training.compute_loss:
        remedies["training_step"] = "set training.compute_loss = lambda model, batch: model.training_step(batch, 0)"
    ignored = {name: remedy for name, remedy in remedies.items() if callable(getattr(module, name, None))}
    if not ignored:
        return ""
    return Topic.UNTRAINED.warning(
        f"model.name {experiment.model.name!r} has {' and '.join(ignored)}, which fedgen does not call; "
        f"{' and '.join(ignored.values())}, or train in training.fit"
    )
