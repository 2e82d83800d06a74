"""Finds the custom components that an experiment names."""

from fedgen import registry
from fedgen.custom.origin import is_custom, names_custom_code
from fedgen.settings.experiment import Experiment


def custom_parts(experiment: Experiment) -> dict[str, str]:
    """Return {setting: name} of the custom components that run in a round, other than the model and the data set."""
    training = experiment.training
    aggregation = experiment.aggregation
    named = [
        ("training.method", "method", training.method.name),
        *(("training.wrappers", "wrapper", each.name) for each in training.wrappers),
        ("training.optimizer", "optimizer", training.optimizer.name),
        ("model.loss", "loss", experiment.model.loss_name),
        *(("model.metrics", "metric", name) for name in experiment.model.metric_names),
        *(("data.augment", "augmentation", each.name) for each in experiment.data.augment),
        ("federation.server_optimizer", "server_optimizer", experiment.federation.server_optimizer.name),
        ("federation.selection", "selection", experiment.federation.selection.name),
        ("aggregation.rule", "rule", aggregation.rule.name),
        *(("aggregation.wrappers", "rule_wrapper", each.name) for each in aggregation.wrappers),
        ("byzantine.attack", "attack", experiment.byzantine.attack.name),
    ]
    parts = {key: name for key, kind, name in named if names_custom_code(name) or _is_registered_by_user(kind, name)}
    if training.fit:
        parts["training.fit"] = training.fit if isinstance(training.fit, str) else training.fit.name
    return parts


def _is_registered_by_user(kind: str, name: str) -> bool:
    return registry.is_registered(kind, name) and is_custom(registry.find(kind, name))


def may_write_frozen_weights(experiment: Experiment) -> bool:
    """Return whether weights are loaded or drawn into the model's module, or the user's code gets it."""
    section, training = experiment.model, experiment.training
    is_overwritten = section.weights is not None or section.init == "xavier" or names_custom_code(section.trained.name)
    functions = training.compute_loss, training.evaluate, training.server, training.personalise
    without_module = {
        "model.loss",
        "model.metrics",
        "data.augment",
        "federation.server_optimizer",
        "federation.selection",
    }
    return is_overwritten or any(functions) or bool(custom_parts(experiment).keys() - without_module)


def name_code_that_may_write(experiment: Experiment, module_changes_itself: bool) -> str:
    """Name the custom method, wrapper or model that could write to frozen parameters; "" if there is none."""
    components = [("method", experiment.training.method.name)]
    components += [("wrapper", wrapper.name) for wrapper in experiment.training.wrappers]
    if module_changes_itself:
        components.append(("model", experiment.model.name))
    for kind, name in components:
        if names_custom_code(name) or not registry.declared_class(kind, name).__module__.startswith("fedgen."):
            return f"the {kind} {name!r}"
    return ""
