"""Finds the hooks of a custom component that fedgen no longer calls, and that would thus be ignored silently."""

from __future__ import annotations

import dataclasses
import dis
import inspect
from collections.abc import Iterator, Mapping
from types import CellType, CodeType

_TRAITS = ("gradients", "in_turns", "once", "replicated", "running_mean", "suggested")

REMOVED_HOOKS: Mapping[str, Mapping[str, str]] = {
    "object": {"idle": "ignored_settings", "takes": "target_types"},
    "Attack": {"forge": "forger"},
    "Partition": {"split_domains": "split"},
    "PrivacyMechanism": {"expects": "fixed_divisor"},
    "Rule": {"deltas": "sends_change", "from_gram": "gram_weights", "mix": "batched", "needs": "ignored_settings"},
    "Method": {
        **dict.fromkeys(_TRAITS, "traits"),
        "assessment": "state_evaluator",
        "findings": "exhibits",
        "generators": "state_evaluator",
        "logged": "log",
        "own_models": "personalised_models",
        "prepared": "prepare_samples",
        "replayed": "log",
        "shows": "exposes",
        "trainings": "step_multiplier",
        "unused": "ignored_settings",
    },
    "FedSyn": {"stays": "local_columns", "travels": "sent_columns"},
    "Generative": {
        "constants": "class_statistics",
        "first": "initial_model",
        "judge": "sample_evaluator",
        "known": "label_counts",
        "part": "layout_of_columns",
        "rows_of": "assemble_models",
        "scattered": "has_local_generators",
        "trained": "generators_of",
    },
    "Ggeur": {"augmentations": "augment_clients", "augmented": "augment_block", "head": "fit_head"},
    "ServerGen": {"sent": "update_layout"},
    "Spsa": {
        "first_state": "build_initial_state",
        "form": "log_format",
        "near_limit": "describe_near_limit",
        "on_grid": "round_to_grid",
        "relayed": "relay",
    },
}
"""A base class -> {member that fedgen no longer reads: its successor}."""

_INNER_CODE = ("__wrapped__", "fget", "func")
"""The attributes in which decorators and properties keep their function."""

_READS_ATTRIBUTE = ("LOAD_ATTR", "LOAD_SUPER_ATTR")


def find_removed_hooks(component: type) -> Iterator[str]:
    """Describe each removed hook that a component's custom classes define without its successor, and never use."""
    builtin = [each for each in component.__mro__ if each is object or each.__module__.startswith("fedgen.")]
    members = [
        (name, member) for each in component.__mro__ if each not in builtin for name, member in vars(each).items()
    ]
    defined = dict(members)
    parameters = {each.name for each in dataclasses.fields(component)} if dataclasses.is_dataclass(component) else ()
    for base in builtin:
        for old, new in REMOVED_HOOKS.get(base.__name__, {}).items():
            if old not in defined or new in defined or old in parameters:
                continue
            is_used = any(old in _names_used_by(member) for name, member in members if name != old)
            is_method_instead_of_flag = old in _TRAITS and inspect.isfunction(defined[old])
            if not is_used and not is_method_instead_of_flag:
                yield f"defines {old!r}, which fedgen no longer reads (define {new!r}, or rename your own helper)"


def _names_used_by(member: object) -> set[str]:
    """Return the attributes that a method or property reads, and its strings, which `getattr` may take."""
    names: set[str] = set()
    pending, seen = [member], set[int]()
    while pending:
        if id(current := pending.pop()) in seen:
            continue
        seen.add(id(current))
        if isinstance(current, CodeType):
            names |= {each.argval for each in dis.get_instructions(current) if each.opname in _READS_ATTRIBUTE}
            names |= {each for each in current.co_consts if isinstance(each, str)}
            pending += [each for each in current.co_consts if isinstance(each, CodeType)]
        elif inspect.isfunction(current):
            enclosed = [cell.cell_contents for cell in current.__closure__ or () if cell != CellType()]  # not empty
            pending += [current.__code__, *filter(inspect.isroutine, enclosed)]
        if callable(current) or hasattr(type(current), "__get__"):  # other members are data
            pending += [each for name in _INNER_CODE if inspect.isroutine(each := getattr(current, name, None))]
    return names
