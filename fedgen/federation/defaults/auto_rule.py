"""Expands `aggregation.rule = "auto"` into the settings that it stands for.

The rule is always `voices`, which ignores distant updates. Where they help, two wrappers are added: `history` on the
server, which also uses each client's earlier updates, and `worker_momentum` on the clients, which averages out sampling
noise.

Two alternatives did worse. Comparing updates layer by layer finds no backdoors, because honest clients can be further
from the median than the attackers in every layer. Weighted Flag learns much more slowly from non-IID data.
"""

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.settings.choice import Choice, format_value
from fedgen.settings.experiment import Experiment, with_values

VERSION = 3
"""What runs record, so that a result says which form of the rule it has. It rises whenever the expansion changes."""


def expand_auto_rule(experiment: Experiment) -> Experiment:
    """Expand `aggregation.rule = "auto"` into a rule, wrappers and f, by default a quarter of the cohort."""
    section = experiment.aggregation
    if section.rule.name != "auto":
        return experiment
    method_wrappers: list[Choice | Table] = [*experiment.training.wrappers]
    if gains_by_momentum(experiment):
        method_wrappers.append(_momentum_settings(experiment))
    rule_wrappers: list[Choice | Table] = [*section.wrappers]
    if gains_by_history(experiment):
        rule_wrappers.append(_history_settings(experiment))
    aggregation: Table = {"rule": _voices_settings(experiment), "wrappers": rule_wrappers}
    if not experiment.merges_models:  # in gossip, f depends on the graph instead
        aggregation["f"] = section.f or default_f_of_auto_rule(experiment.cohort_size)
    return with_values(experiment, training={"wrappers": method_wrappers}, aggregation=aggregation)


def complete_learned_weights(experiment: Experiment) -> Experiment:
    """Give the rule "learned_weights" the wrapper `history` and the default f of "auto". Momentum would weaken it."""
    section = experiment.aggregation
    if section.rule.name != "learned_weights":
        return experiment
    aggregation: Table = {}
    if gains_by_history(experiment):
        aggregation["wrappers"] = [*section.wrappers, _history_settings(experiment)]
    if section.has_default_f:
        aggregation["f"] = default_f_of_auto_rule(experiment.cohort_size)
    return with_values(experiment, aggregation=aggregation)


def _voices_settings(experiment: Experiment) -> Table:
    distance_limit = experiment.aggregation.rule.params["far"]
    settings: Table = {"name": "voices", "far": distance_limit}
    if gains_by_history(experiment):
        settings["radius"] = 2.0  # which spares clients with unusual data; without `history`, it must be stricter
    if steps_may_differ(experiment):
        settings["spare_aligned"] = True  # keeps a distant update if its direction agrees with the others
        if is_plain_fedavg(experiment):
            settings["rescale"] = True  # as if all updates had the (f + 1)-th largest norm
    return settings


def _history_settings(experiment: Experiment) -> Table:
    settings: Table = {"name": "history"}
    if steps_may_differ(experiment):
        settings["tolerance"] = 2.5  # up to this multiple of the median deviation, a client is never suspected
    return settings


def _momentum_settings(experiment: Experiment) -> Table:
    settings: Table = {"name": "worker_momentum"}
    if steps_may_differ(experiment) and is_plain_fedavg(experiment):
        settings["beta"] = 0.5  # an epoch leaves little sampling noise, and a longer average delays training
    return settings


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
    return f"version {VERSION}: {rule} with f = {section.f}{momentum}"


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
