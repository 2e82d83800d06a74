"""What the classes of an experiment's rule and its wrappers declare, which is needed before they are built."""

from typing import TYPE_CHECKING

from fedgen import registry
from fedgen.aggregation.base import RuleWrapper
from fedgen.contracts import Rule

if TYPE_CHECKING:
    from fedgen.settings.sections import AggregationSection


def uses_client_weights(aggregation: AggregationSection) -> bool:
    """Return whether the aggregate is weighted as the clients report. That is so only for the rule "mean"."""
    rule_class, wrapper_classes = _find_classes(aggregation)
    return rule_class.linear and all(wrapper.keeps_weights for wrapper in wrapper_classes)


def is_robust(aggregation: AggregationSection) -> bool:
    """Return whether the rule is a defence, which then has to protect everything that clients send."""
    rule_class, wrapper_classes = _find_classes(aggregation)
    # The wrappers that merge running statistics themselves, such as variance correction, only improve gossip merges.
    is_plain_mean = rule_class.linear and all(wrapper.merges_statistics for wrapper in wrapper_classes)
    return aggregation.scope == "all" and not is_plain_mean


def is_mean_without_f(rule: Rule) -> bool:
    """Return whether a rule that is meant as a defence only averages all updates if f is 0."""
    behaviour = vars(type(rule)).get("without_f")  # a subclass may behave differently
    if behaviour == "inner" and isinstance(rule, RuleWrapper):
        return is_mean_without_f(rule.inner) or (rule.inner.linear and not rule.merges_statistics)
    return bool(behaviour == "mean")


def ignores_f(rule: Rule) -> bool:
    """Return whether a robust rule computes the same aggregate for every f."""
    return vars(type(rule)).get("without_f") == "same"


def _find_classes(aggregation: AggregationSection) -> tuple[type[Rule], list[type[Rule]]]:
    wrapper_classes = [registry.declared_class("rule_wrapper", wrapper.name) for wrapper in aggregation.wrappers]
    return registry.declared_class("rule", aggregation.rule.name), wrapper_classes
