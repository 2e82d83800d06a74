"""Decides which tensors of a custom module its clients send, and which stay with them, such as a counter."""

from __future__ import annotations

from dataclasses import replace

from fedgen import registry
from fedgen.custom.origin import names_custom_code
from fedgen.errors import SettingError
from fedgen.models.model import Model
from fedgen.settings.experiment import Experiment


def with_state_policy(experiment: Experiment, model: Model) -> Model:
    """Decide which changing tensors of a custom module are sent, and whether custom code gets copies of its inputs."""
    section = experiment.model
    if not names_custom_code(section.name) and (section.aggregated_tensors or section.local_tensors):
        raise SettingError(
            f"model.aggregated_tensors and model.local_tensors name tensors of a custom module, and model.name is "
            f"{section.name!r}; leave them out"
        )
    policy = replace(
        model.policy,
        is_checked=names_custom_code(section.name) and section.aggregate_changes,  # unexpected changes are then errors
        why_local=_why_buffers_are_local(experiment),
        why_sent=_why_parameters_are_sent(experiment),
    )
    names = (section.name, section.loss_name, *section.metric_names)
    may_change_inputs = bool(experiment.training.compute_loss) or any(names_custom_code(name) for name in names)
    return model.replace(policy=policy, copies_inputs=may_change_inputs)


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
