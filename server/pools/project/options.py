"""Tells small options from data and resources, among the variables that the analysis of bytecode has not reached."""

import pickle
import sys
from collections.abc import Collection, Iterable, Mapping
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType
from typing import Any

import numpy as np
import torch

from fedgen.basics.sharing.credentials import is_credential, may_hold_credential
from fedgen.clients.project.variables import members_of
from fedgen.custom.analysis.variable_hashes import is_user_module
from fedgen.custom.bugs import suppress_unless_bug

MAX_VALUES = 4096
"""The most members, items, characters or array elements that an option has."""

SCALARS = (int, float, complex, range, PurePath, np.generic, torch.dtype, torch.device, type(None))
SEQUENCES = (list, tuple, set, frozenset)
CONFIGURATION_PACKAGES = ("ml_collections", "omegaconf")


def is_small(value: object) -> bool:
    """Return whether a value has few members and items, at all depths together. The cost is bounded."""
    seen = {id(value)}
    values = [value]
    for outer in values:  # which grows in the loop
        for inner in islice(_contents_of(outer), MAX_VALUES):
            if isinstance(inner, SCALARS) or id(inner) not in seen:
                seen.add(id(inner))
                values.append(inner)
        if len(values) > MAX_VALUES:
            return False
    return True


def _contents_of(value: Any) -> Iterable[object]:
    if isinstance(value, SEQUENCES):
        return value
    return dict.values(value) if isinstance(value, dict) else (members_of(value) or {}).values()


def is_option(value: Any, modules: Collection[str], depth: int = 0) -> bool:
    """Return whether a small value is plain, has no credential in it, and needs no other user module than these.

    The members of an outermost table are not examined, because each is a variable of its own.
    """
    definition = value if isinstance(value, type | FunctionType) else type(value)
    module = definition.__module__ or ""
    if depth > 8 or (is_user_module(sys.modules.get(module)) and module not in modules):
        return False

    # These values are judged as a whole.
    if isinstance(value, (*SCALARS, Enum, type, FunctionType, BuiltinFunctionType)):
        return "<" not in definition.__qualname__  # a lambda or a closure would take its variables along
    if isinstance(value, str):
        return len(value) <= MAX_VALUES and not is_credential("", value)
    if type(value) in (np.ndarray, torch.Tensor):
        return bool(np.prod(value.shape) <= MAX_VALUES)
    if module.partition(".")[0] in CONFIGURATION_PACKAGES:  # it travels as a whole
        with suppress_unless_bug():
            return not may_hold_credential(pickle.dumps(value))
        return False

    # A container is an option if all its members are. Their names count too, as a name can reveal a credential.
    members: Mapping[Any, Any] | None = members_of(value)
    if members is not None and depth == 0:
        return True
    if isinstance(value, SEQUENCES):
        members = dict(enumerate(value))
    elif type(value) is partial:
        members = {**dict(enumerate([value.func, *value.args])), **value.keywords}
    elif isinstance(value, dict):
        members = value
    return members is not None and all(
        is_option(member, modules, depth + 1) and not is_credential(str(name), member)
        for name, member in members.items()
    )
