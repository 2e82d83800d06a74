"""Expands `aggregation.rule = "auto"`, in each of its versions, into the settings that it stands for.

The rule is always `voices`, which ignores distant updates. Where they help, two wrappers are added: `history` on the
server, which also uses each client's earlier updates, and `worker_momentum` on the clients, which averages out sampling
noise. Later versions tune their parameters. Earlier ones stay, so that stored runs keep their results.
"""

from __future__ import annotations

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.settings.choice import Choice, format_value
from fedgen.settings.experiment import Experiment


def expand_auto_rule(experiment: Experiment) -> Experiment:
    """Expand `aggregation.rule = "auto"` into a rule, wrappers and f, by default a quarter of the cohort."""
    section = experiment.aggregation
    if section.rule.name != "auto":
        return experiment
    version = section.rule.params["version"]
    rule: Table = {"name": "voices", "far": section.rule.params["far"]}
    history: Table = {"name": "history", "group": 2 if version == 1 else 3, "earlier_form": version < 3}
    momentum: Table = {"name": "worker_momentum"}
    if version >= 2 and gains_by_history(experiment):
        rule["radius"] = 2.0  # which spares clients with unusual data; without `history`, `voices` must be stricter
    if version >= 3 and steps_may_differ(experiment):  # honest updates then differ in length
        rule["spare_aligned"] = True
        history["tolerance"] = 2.5
        if is_plain_fedavg(experiment):
            rule["rescale"] = True
            momentum["beta"] = 0.5  # an epoch leaves little sampling noise, and a longer average delays training
    method_wrappers: list[Choice | Table] = [*experiment.training.wrappers]
    if gains_by_momentum(experiment):
        method_wrappers.append(momentum)
    rule_wrappers: list[Choice | Table] = [*section.wrappers]
    if gains_by_history(experiment):
        rule_wrappers.append(history)
    aggregation: Table = {"rule": rule, "wrappers": rule_wrappers}
    if not experiment.merges_models:
        aggregation["f"] = section.f or default_f_of_auto_rule(experiment.cohort_size)
    return experiment.replace(training={"wrappers": method_wrappers}, aggregation=aggregation)


def default_f_of_auto_rule(cohort_size: int) -> int:
    """Return the largest f below a quarter of the cohort. It does not depend on the declared attackers."""
    return (cohort_size - 1) // 4


def describe_auto(asked: Experiment, resolved: Experiment) -> str:
    """Say what the rule "auto" of an experiment has become, with its version and all parameters; "" for other rules."""
    if asked.aggregation.rule.name != "auto":
        return ""
    section = resolved.aggregation
    rule = " in ".join(map(_with_parameters, (section.rule, *section.wrappers)))
    added_wrappers = resolved.training.wrappers[len(asked.training.wrappers) :]
    momentum = "".join(f", and clients have {_with_parameters(wrapper)}" for wrapper in added_wrappers)
    return f"version {asked.aggregation.rule.params['version']}: {rule} with f = {section.f}{momentum}"


def _with_parameters(part: Choice) -> str:
    parameters = ", ".join(f"{name} = {format_value(value)}" for name, value in part.params.items())
    return f"{part.name!r} ({parameters})" if parameters else repr(part.name)


def steps_may_differ(experiment: Experiment) -> bool:
    """Return whether a server gets updates from clients whose number of local steps may depend on their size."""
    return experiment.federation.mode == "star" and not experiment.training.steps


def is_plain_fedavg(experiment: Experiment) -> bool:
    """Return whether the updates are nothing but changes of the model, so that the rule may rescale them."""
    training = experiment.training
    return training.method.name == "sgd" and all(wrapper.name == "worker_momentum" for wrapper in training.wrappers)


def gains_by_history(experiment: Experiment) -> bool:
    """Return whether the server sees every client in every round, and does not use their history yet."""
    everyone = experiment.federation.mode == "star" and experiment.cohort_size == experiment.data.clients
    return everyone and all(wrapper.name != "history" for wrapper in experiment.aggregation.wrappers)


def gains_by_momentum(experiment: Experiment) -> bool:
    """Return whether to add worker momentum, which is stale under sampling and overshoots with server momentum."""
    server = experiment.federation.server_optimizer
    return (
        experiment.federation.mode == "star"
        and experiment.cohort_size == experiment.data.clients
        and server.name == "sgd"
        and not server.params["momentum"]
        and registry.declared_class("method", experiment.training.method.name).traits.gradients
        and all(wrapper.name != "worker_momentum" for wrapper in experiment.training.wrappers)
    )
