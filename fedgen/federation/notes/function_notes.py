"""Notes on the arguments that rules and attacks receive if they are functions.

Most are about f, the number of Byzantine updates. fedgen has to guess which parameter of a function such as
`rule(updates, n_byz=1, clip=0.1, weights=None)` should receive f, so the notes state the guess. If the experiment sets
`clip`, that function's `binding` has:

    further         n_byz, clip, weights: all parameters after the updates
    settings        clip: those that the experiment sets
    supplied        weights: those that fedgen knows by name, and fills in
    receiver_of_f   n_byz: the one to which fedgen passes the run's f; it is "" if there is none

There are two main notes. `_gets_f_notes` says that a parameter gets f, as `n_byz` does in place of its 1.
`_notes_on_names_like_f` warns that a count does not, although it has a name like f.

`f_text` is how a message names the value of f, and `function.key` is the setting that names the function.
"""

from collections.abc import Iterator
from inspect import Parameter

import torch

from fedgen.aggregation.custom_rule import FunctionRule
from fedgen.basics.notes import Topic
from fedgen.custom.arguments import NAME_LIKE_F, POSITIONAL
from fedgen.custom.callables import CustomCallable
from fedgen.federation.components import Components


def function_notes(components: Components) -> Iterator[str]:
    """Yield the notes on arguments whose value a function's author may not expect."""
    if isinstance(components.inner_rule, FunctionRule):
        yield from _rule_notes(components, components.inner_rule.function)
    attack_function = getattr(components.attack, "function", None)
    if isinstance(attack_function, CustomCallable):
        yield from _attack_notes(components, attack_function)


def model_on_cpu_notes(components: Components) -> Iterator[str]:
    """Warn if the coordinator of Ray's GPU workers calls functions with the model. In gossip, workers call the rule."""
    experiment, rule = components.experiment, components.inner_rule
    if not experiment.training.on_gpu or experiment.runtime.is_collective or components.method_traits.replicated:
        return
    attack_function = getattr(components.attack, "function", None)
    functions = [rule.function] if isinstance(rule, FunctionRule) and not components.run_info.gossip else []
    if isinstance(attack_function, CustomCallable) and not components.attacks_inboxes("train"):
        functions.append(attack_function)
    if names := [function.name for function in functions if "model" in function.binding.supplied]:
        yield Topic.IDLE_GPU.warning(
            f"the coordinator calls {' and '.join(names)} with `model` on its CPU, while the GPUs wait; to run that on "
            'a GPU, set runtime.transport = "collective"'
        )


def _rule_notes(components: Components, function: CustomCallable) -> Iterator[str]:
    aggregation = components.experiment.aggregation
    f_text = f"aggregation.f = {aggregation.f}"
    parameters = list(function.binding.further.values())
    if parameters and parameters[0].kind in POSITIONAL:  # only this one can get f by its position
        yield from _second_parameter_notes(function, parameters[0], f_text)
    yield from _notes_on_names_like_f(function, parameters, f_text)
    yield from _gradient_notes(components, function)
    if "clients" in function.binding.supplied and any(each.name == "bucketing" for each in aggregation.wrappers):
        yield f"{function.name} gets the means of buckets, so `clients` numbers the buckets of each round"


def _attack_notes(components: Components, function: CustomCallable) -> Iterator[str]:
    f_text = "the number of attackers"
    yield from _gets_f_notes(function, f_text)
    yield from _notes_on_names_like_f(function, list(function.binding.further.values()), f_text)
    yield from _gradient_notes(components, function)


def _second_parameter_notes(function: CustomCallable, second: Parameter, f_text: str) -> Iterator[str]:
    """Say what a rule's second parameter receives, unless its name or a setting leaves no doubt."""
    binding = function.binding
    if second.name in binding.settings:
        return
    if second.kind == second.VAR_POSITIONAL:
        if binding.receiver_of_f:
            yield Topic.ARGUMENTS.warning(
                f"{function.name} takes *{second.name}, and gets {f_text} as its second argument; if that is not "
                "meant, name its parameters or use functools.wraps"
            )
    elif second.name == binding.receiver_of_f:
        yield from _gets_f_notes(function, f_text)


def _notes_on_names_like_f(function: CustomCallable, parameters: list[Parameter], f_text: str) -> Iterator[str]:
    """Name those of the parameters that look like f, but keep their default."""
    binding = function.binding
    if binding.receiver_of_f or function.own_f is not None:  # it gets the run's f, or has a fixed one as in Krum(f=2)
        return
    for parameter in parameters:
        is_count = parameter.default is None or type(parameter.default) is int
        if is_count and NAME_LIKE_F.search(parameter.name) and parameter.name not in binding.settings:
            yield Topic.ARGUMENTS.warning(
                f"{function.name}: {parameter.name} keeps its default {parameter.default!r}; to get {f_text} instead, "
                f"name it f, and for another value, set {function.key}.{parameter.name}"
            )


def _gets_f_notes(function: CustomCallable, f_text: str) -> Iterator[str]:
    """Say that a parameter receives f, if it has a default or a name that suggests something else."""
    parameter = function.binding.further.get(function.binding.receiver_of_f)
    if parameter is None:
        return
    setting = f"{function.key}.{parameter.name}"
    if parameter.default is not parameter.empty:
        yield (
            f"{function.name}: {parameter.name} gets {f_text} in place of its default {parameter.default!r}; for a "
            f"fixed value, set {setting}"
        )
    elif not NAME_LIKE_F.search(parameter.name):
        yield f"{function.name}: {parameter.name} gets {f_text}; for another value, set {setting}"


def _gradient_notes(components: Components, function: CustomCallable) -> Iterator[str]:
    if not function.takes_gradients:
        return
    placeholder = torch.zeros(0)
    context = components.context(reference=placeholder, layout=components.method.layout, clients=placeholder, round=0)
    step = function.step_size(context)
    if step is not None:
        yield (
            f"{function.name} takes gradients, so it gets the updates divided by {-step:.4g} in the first round; the "
            "divisor is minus the learning rate times the mean number of local steps in an update, or -1 if these are "
            "unknown"
        )
