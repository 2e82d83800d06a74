"""Decides which tensors of a module its clients send, and which stay with them, such as a counter."""

from dataclasses import replace

from fedgen import registry
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.models.changing_buffers import StatePolicy
from fedgen.models.hub.task_modules import with_wrapper_prefix
from fedgen.models.model import Model
from fedgen.models.quantised import base_weight, quantised_layers
from fedgen.models.tensor_kinds import tensor_of
from fedgen.models.weights_on_demand import SavedModel
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection


def with_state_policy(experiment: Experiment, model: Model) -> Model:
    """Decide which changing tensors of a module are sent, and whether custom code gets copies of its inputs."""
    section = experiment.model
    policy = replace(
        model.policy,
        is_checked=names_custom_code(section.name) and section.aggregate_changes,  # unexpected changes are then errors
        why_local=_why_buffers_are_local(experiment),
        why_sent=_why_parameters_are_sent(experiment),
    )
    if policy.aggregated or policy.local:
        policy = _with_named_tensors(section, policy, model)
    names = (section.name, section.loss_name, *section.metric_names)
    may_change_inputs = bool(experiment.training.compute_loss) or any(names_custom_code(name) for name in names)
    return model.replace(policy=policy, copies_inputs=may_change_inputs)


def _with_named_tensors(section: ModelSection, policy: StatePolicy, model: Model) -> StatePolicy:
    """Adapt the patterns of the policy to the model. Raises SettingError if it cannot have such tensors."""
    is_custom = names_custom_code(section.name)
    if not is_custom and not isinstance(model, SavedModel):
        raise SettingError(
            "model.aggregated_tensors and model.local_tensors name tensors of a custom module or of a pretrained "
            f"model, and model.name is {section.name!r}; leave them out"
        )
    if is_custom and model.shared_weights is None:
        return policy

    # fedgen wraps a model of transformers in a module of its own, whose prefix the user's patterns may lack.
    module = model.skeleton
    policy = replace(
        policy,
        aggregated=tuple(with_wrapper_prefix(module, pattern) for pattern in policy.aggregated),
        local=tuple(with_wrapper_prefix(module, pattern) for pattern in policy.local),
    )
    if is_custom:
        return policy

    # The patterns for a pretrained model are checked at once, against its skeleton.
    policy.check_patterns(module)
    changing = [*policy.aggregated_names(module), *policy.local_names(module)]
    quantised = {id(base_weight(layer)) for layer in quantised_layers(module).values()}
    for name in changing:
        if id(tensor_of(module, name)) in quantised:
            raise SettingError(
                f"{name!r} is quantised to 4 bits, and cannot change; remove it from model.aggregated_tensors and "
                "model.local_tensors, or use the model without quantisation"
            )
    return replace(policy, is_checked=bool(changing))


def _is_private(experiment: Experiment) -> bool:
    return experiment.privacy.epsilon is not None or experiment.privacy.release.name != "none"


def _why_buffers_are_local(experiment: Experiment) -> str:
    """Return why the buffers that change in training must stay with each client, or ""."""
    if _is_private(experiment):
        return "as the run has differential privacy"
    method_name = experiment.training.method.name
    traits = registry.declared_class("method", method_name).traits
    if traits.alternating or not traits.gradients:
        return f"as training.method {method_name!r} does not send them"
    return ""


def _why_parameters_are_sent(experiment: Experiment) -> str:
    """Return why `model.local_tensors` cannot keep trained parameters with the clients, or ""."""
    if _is_private(experiment):
        return "differential privacy is not known to hold with local ones; remove [privacy]"
    if experiment.cross_silo:
        return 'only simulated clients can keep them; set training.method = "fedbn" or "fedrep"'
    if experiment.training.method.name not in ("sgd", "local"):
        return 'the method decides what is sent; set training.method = "sgd"'
    return ""
