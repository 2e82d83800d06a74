"""Notes on the state of a user's module: its buffers, running statistics, local parameters and plain attributes.

A trial step has found the buffers and frozen parameters that training changes. The model's `policy` sorts them into
`changed`, which are aggregated, and `local_statistics`, which stay with each client. The model's `skeleton` is its
module, perhaps without weights.
"""

from collections.abc import Sequence

from torch import nn

from fedgen import registry
from fedgen.basics.notes import Topic
from fedgen.federation import Federation
from fedgen.models.changing_buffers import unsaved_buffers
from fedgen.models.tensor_kinds import FROZEN_STATISTICS
from fedgen.models.weights_on_demand import SavedModel

LISTED_NAMES = 3
"""The number of tensors that a note names."""


def list_names(names: Sequence[str]) -> str:
    if len(names) <= LISTED_NAMES + 1:
        return ", ".join(map(repr, names))
    return f"{', '.join(map(repr, names[:LISTED_NAMES]))} and {len(names) - LISTED_NAMES} others"


def aggregated_buffers_note(federation: Federation) -> str:
    names = [*federation.learner.model.changed]
    if not names:
        return ""
    return (
        f"the buffers or frozen parameters {list_names(names)} change in training, and are aggregated like running "
        "statistics; to keep one with its client, list it in model.local_tensors"
    )


def frozen_batch_norm_note(federation: Federation) -> str:
    """Name the BatchNorm layers that count as frozen, although training changes their weights."""
    model = federation.learner.model
    changed_layers = {name.rpartition(".")[0] for name in model.changed}
    frozen_layers = [path for path, layer in model.skeleton.named_modules() if hasattr(layer, FROZEN_STATISTICS)]
    names = [path for path in frozen_layers if path in changed_layers]
    if not names:
        return ""
    return (
        f"the frozen BatchNorm layers {list_names(names)} stay in evaluation mode, although their weights change; to "
        "let them measure statistics as in plain PyTorch, set model.frozen_statistics = false"
    )


def local_buffers_note(federation: Federation) -> str:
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


def trained_local_note(federation: Federation) -> str:
    """Say what happens to the trained parameters that `model.local_tensors` matches."""
    model = federation.learner.model
    names = model.policy.local_parameters(model.skeleton) if model.policy.local else []
    why_sent = model.policy.why_sent  # why the run cannot follow that setting, or ""
    clients_send_nothing = federation.method_traits.local
    method_chooses_local_layers = why_sent and federation.method.personal  # as FedRep and FedBN do
    if not names or clients_send_nothing or method_chooses_local_layers:
        return ""
    if why_sent:
        return Topic.MODULE_STATE.warning(
            f"model.local_tensors matches the trained parameters {list_names(names)}, which are still aggregated, as "
            f"{why_sent}"
        )
    note = f"the parameters {list_names(names)} stay with each client, and common sets are scored with initial values"
    if federation.run_info.gossip:
        note += ", which also fill their place in a message and count as its bytes"
    if federation.has_local_tests:
        return note
    return Topic.MODULE_STATE.warning(
        f"{note}; to score the clients' own models, give each a test set, or set data.client_test"
    )


def changed_attribute_note(federation: Federation) -> str:
    model = federation.learner.model
    changed_attribute = model.changing_attribute  # its name, or "" if the trial step has changed none
    return attribute_note(changed_attribute) if changed_attribute and model.policy.is_checked else ""


def attribute_note(name: str) -> str:
    return (
        f"training changes the module's attribute {name!r}, which is not in its state_dict(), so every client starts "
        "with its initial value in every round; if it must be kept, register it as a buffer"
    )


def initial_statistics_note(federation: Federation) -> str:
    """Name the BatchNorm layers that have measured nothing, and never will under a method without gradients."""
    model = federation.learner.model
    traits = federation.method_traits
    is_pretrained = isinstance(model, SavedModel)
    if traits.gradients or not traits.predicts or is_pretrained:
        return ""
    names = [path for path, part in model.skeleton.named_modules() if _has_initial_statistics(part)]
    if not names:
        return ""
    return Topic.MODULE_STATE.warning(
        f"the BatchNorm layers {list_names(names)} have their initial statistics and normalise nothing, as "
        f"training.method {federation.experiment.training.method.name!r} runs the model in evaluation mode; start from "
        "trained weights, or use GroupNorm or track_running_stats=False"
    )


def _has_initial_statistics(layer: nn.Module) -> bool:
    if not isinstance(layer, nn.modules.batchnorm._BatchNorm) or layer.running_var is None:
        return False
    return bool((layer.running_var == 1).all())


def boost_note(federation: Federation) -> str:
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
