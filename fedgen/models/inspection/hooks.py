"""Lists the hooks that a pass through a module runs, and tells the user's from those of libraries."""

from collections.abc import Iterable
from typing import Any

from torch import nn

HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")

PACKAGES_WITH_HOOKS = frozenset({"fedgen", "peft", "torch", "transformers"})
"""The packages whose hooks are part of their layers, as that of a spectral norm is."""


def list_hooks(layer: nn.Module) -> list[object]:
    """Return the hooks of one layer and of its parameters."""
    tables = [vars(layer)[name] for name in HOOK_TABLES]
    for weight in layer._parameters.values():
        if weight is not None:
            tables += [weight._backward_hooks, weight._post_accumulate_grad_hooks]
    return [hook for table in tables if table for hook in table.values()]


def list_global_hooks() -> list[object]:
    return [hook for name in HOOK_TABLES for hook in getattr(nn.modules.module, f"_global{name}").values()]


def name_user_hook(hooks: Iterable[Any]) -> str:
    """Return the name of the first hook that is the user's, or ""."""
    for hook in hooks:
        function = getattr(hook, "func", hook)  # of a partial
        if str(getattr(function, "__module__", "")).partition(".")[0] not in PACKAGES_WITH_HOOKS:
            return str(getattr(function, "__name__", type(function).__name__))
    return ""
