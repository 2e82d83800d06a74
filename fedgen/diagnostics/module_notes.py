"""Notes on the parts of a user's module, loss and optimiser that do not train as in a plain loop.

Most notes report what a trial step has found, which the model records:

- `changed`: the buffers and frozen parameters that change in training, and are aggregated.
- `local_statistics`: those that change, but stay with each client. `policy` decides between the two.
- `remembers`: a plain attribute of the module that changes in training.
- `reach`: the parameters that got no gradient (`unused`), and tensors `outside` the model that got one.

`skeleton` is the model's module, perhaps without its weights.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.debugging import is_debugging
from fedgen.basics.notes import WarningNote
from fedgen.engines.reach import parameters_named_by
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.custom_training import load_fit
from fedgen.federation.head import trace_head
from fedgen.federation.module_factory import build_module_factory
from fedgen.machine.generator import isolated_rng
from fedgen.models.changing import unsaved_buffers
from fedgen.models.custom_task import TaskModel
from fedgen.models.saved import SavedModel
from fedgen.models.tensor_kinds import FROZEN_STATISTICS
from fedgen.settings.conditions import uses_custom_head
from fedgen.settings.sections import ModelSection, TrainingSection
from fedgen.training.torch_optimizers import TorchOptimizer

LISTED_NAMES = 3
"""The number of tensors that a note names."""


def module_notes(federation: Federation) -> list[str]:
    checks = [
        _lightning_note,
        _parameter_groups_note,
        _fit_parameters_note,
        _fit_targets_note,
        _metrics_note,
        _initial_statistics_note,
        _trained_local_note,
        _legacy_head_note,
        _boost_note,
    ]
    if not is_debugging():  # these need a trial step of the module, which debug mode skips
        checks = [
            _aggregated_buffers_note,
            _frozen_batch_norm_note,
            _local_buffers_note,
            _changed_attribute_note,
            _outside_parameters_note,
            _weight_decay_note,
            *checks,
        ]
    model = federation.learner.model
    custom_loss_notes = model.findings.notes if isinstance(model, TaskModel) else ()
    results = [check(federation) for check in checks]
    return [*filter(None, results), *custom_loss_notes]


def attribute_note(name: str) -> str:
    return WarningNote(
        f"training changes the module's attribute {name!r}, which is not in its state_dict(), so every client starts "
        "with its initial value in every round; to keep it, register it as a buffer"
    )


def list_names(names: Sequence[str]) -> str:
    if len(names) <= LISTED_NAMES + 1:
        return ", ".join(map(repr, names))
    return f"{', '.join(map(repr, names[:LISTED_NAMES]))} and {len(names) - LISTED_NAMES} others"


def _aggregated_buffers_note(federation: Federation) -> str:
    names = [*federation.learner.model.changed]
    if not names:
        return ""
    return (
        f"the buffers or frozen parameters {list_names(names)} change in training, and are aggregated like running "
        "statistics; to keep one with its client, list it in model.local_tensors"
    )


def _frozen_batch_norm_note(federation: Federation) -> str:
    """Name the BatchNorm layers that count as frozen, although training changes their weights."""
    model = federation.learner.model
    layers = {name.rpartition(".")[0] for name in model.changed}
    names = [
        path for path, part in model.skeleton.named_modules() if path in layers and hasattr(part, FROZEN_STATISTICS)
    ]
    if not names:
        return ""
    return (
        f"the frozen BatchNorm layers {list_names(names)} stay in evaluation mode, although their weights change; to "
        "let them measure statistics as in plain PyTorch, set model.frozen_statistics = false"
    )


def _local_buffers_note(federation: Federation) -> str:
    model = federation.learner.model
    if not model.policy.is_checked:  # only a custom module is watched for changes
        return ""
    names = model.local_statistics
    if not names:
        return ""
    requested = model.policy.local_names(model.skeleton)
    unrequested = {name for name in names if name not in requested}
    if not unrequested:
        why = "as model.local_tensors asks"
    elif unrequested <= unsaved_buffers(model.skeleton):
        why = "as state_dict() leaves them out"
    else:
        why = model.policy.why_local or "as integers do unless model.aggregated_tensors lists them"
    return (
        f"the buffers or frozen parameters {list_names(names)} stay with each client, {why}; each client's own "
        "model is scored with its values, but a global or mean model has their initial values"
    )


def _trained_local_note(federation: Federation) -> str:
    """Say what happens to the trained parameters that `model.local_tensors` matches."""
    model = federation.learner.model
    names = model.policy.local_parameters(model.skeleton) if model.policy.local else []
    why_sent = model.policy.why_sent  # why the run cannot follow that setting, or ""
    clients_send_nothing = federation.method_traits.local
    method_chooses_local_layers = why_sent and federation.method.personal  # as FedRep and FedBN do
    if not names or clients_send_nothing or method_chooses_local_layers:
        return ""
    if why_sent:
        return WarningNote(
            f"model.local_tensors matches the trained parameters {list_names(names)}, which are still aggregated, as "
            f"{why_sent}"
        )
    note = f"the parameters {list_names(names)} stay with each client, and common sets are scored with initial values"
    if federation.run_info.gossip:
        note += ", which also fill their place in a message and count as its bytes"
    if federation.has_local_tests:
        return note
    return WarningNote(f"{note}; to score the clients' own models, give each a test set, or set data.client_test")


def _legacy_head_note(federation: Federation) -> str:
    """Warn if a stored run has taken another layer for the head than a new run would."""
    experiment = federation.experiment
    if experiment.model.head != "legacy" or not uses_custom_head(experiment.model_dump()):
        return ""
    try:
        with isolated_rng():
            make_module = build_module_factory(experiment, federation.dataset)
            used_last = trace_head(experiment, federation.dataset, make_module())
    except SettingError:
        return ""
    legacy_head = federation.learner.model.last_layer
    if not used_last or used_last == legacy_head:
        return ""
    return WarningNote(
        f'model.head = "legacy" takes {list_names(sorted(legacy_head))} for the head, as earlier versions did, but '
        f"the module uses {list_names(sorted(used_last))} last; repeat the run in a new folder without that setting"
    )


def _boost_note(federation: Federation) -> str:
    """Say that model replacement does not replace running statistics."""
    section = federation.experiment.byzantine
    boost = section.attack.params.get("boost")
    is_backdoor = isinstance(federation.attack, registry.declared_class("attack", "backdoor"))
    is_boosted = is_backdoor and isinstance(boost, int | float) and boost > 1
    if not (section.clients and is_boosted and federation.learner.model.layout.statistics):
        return ""
    return (
        f"byzantine.attack.boost = {boost} scales only trained parameters, and leaves running statistics such as "
        "BatchNorm's honest; the global model then has the attackers' weights with mostly honest statistics, which "
        "costs accuracy, so the attack may look easier to detect than it is"
    )


def _initial_statistics_note(federation: Federation) -> str:
    """Name the BatchNorm layers that have measured nothing, and never will under a method without gradients."""
    model = federation.learner.model
    traits = federation.method_traits
    is_pretrained = isinstance(model, SavedModel)
    if traits.gradients or not traits.predicts or is_pretrained:
        return ""
    names = [path for path, part in model.skeleton.named_modules() if _has_initial_statistics(part)]
    if not names:
        return ""
    return WarningNote(
        f"the BatchNorm layers {list_names(names)} have their initial statistics and normalise nothing, as "
        f"training.method {federation.experiment.training.method.name!r} runs the model in evaluation mode; start from "
        "trained weights, or use GroupNorm or track_running_stats=False"
    )


def _has_initial_statistics(layer: nn.Module) -> bool:
    if not isinstance(layer, nn.modules.batchnorm._BatchNorm) or layer.running_var is None:
        return False
    return bool((layer.running_var == 1).all())


def _changed_attribute_note(federation: Federation) -> str:
    model = federation.learner.model
    return attribute_note(model.remembers) if model.remembers and model.policy.is_checked else ""


def _outside_parameters_note(federation: Federation) -> str:
    names = federation.learner.model.reach.outside
    if not names:
        return ""
    return WarningNote(
        f"the loss has a gradient for {list_names(names)}, outside the model that a client trains, so they are neither "
        "trained nor sent; make them parameters of the model, and use the copy that your function is given, or freeze "
        "them with requires_grad_(False)"
    )


def _fit_parameters_note(federation: Federation) -> str:
    fit = load_fit(federation.experiment)
    names = parameters_named_by(fit.function) if fit else []
    if not names:
        return ""
    return WarningNote(
        f"training.fit refers to {list_names(names)}, outside the model that a client trains, so they are not sent; "
        "train the copy that your function is given, and freeze the others with requires_grad_(False)"
    )


def _weight_decay_note(federation: Federation) -> str:
    """torch's optimisers skip parameters without a gradient, whereas fedgen's take that gradient as zero."""
    experiment = federation.experiment
    names = federation.learner.model.reach.unused
    optimizer = federation.learner.trainer.optimizer
    skips = isinstance(optimizer, TorchOptimizer) and optimizer.skips_unused
    decays_unused = not skips and bool(getattr(optimizer, "weight_decay", 0))
    if experiment.training.fit or not names or not decays_unused:
        return ""
    return WarningNote(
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
    return WarningNote(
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
    placeholder_x = dataset.y[:1]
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
    if not names or section.metrics == ModelSection.model_fields["metrics"].default:
        return ""
    if federation.custom_evaluation:
        return WarningNote(f"training.evaluate replaces model.metrics; compute {list_names(names)} there")
    method = federation.experiment.training.method.name
    return WarningNote(
        f"model.metrics {list_names(names)} cannot be computed, as training.method {method!r} trains no predictor; "
        "leave them out"
    )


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
    return WarningNote(
        f"model.name {experiment.model.name!r} has {' and '.join(ignored)}, which fedgen does not call; "
        f"{' and '.join(ignored.values())}, or train in training.fit"
    )
