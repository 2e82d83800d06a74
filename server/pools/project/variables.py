"""Records the module variables that the user's code may read, with their hashes and pickled values."""

import io
import marshal
import pickle
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import CodeType, FunctionType
from typing import Any

from fedgen.basics.sharing import credentials
from fedgen.clients.project.option_tables import ATTRIBUTE
from fedgen.clients.project.variables import Variable, hash_value, is_user_definition, members_of
from fedgen.custom.analysis.reachable_code import Reach
from fedgen.custom.bugs import raise_if_bug
from fedgen.server.pools.project.options import is_option, is_small
from fedgen.server.store.pickled_objects import TooLarge, dumps

SIZE_LIMIT_BYTES = 64 << 20
"""The most that the values of all variables may take, besides those that `runtime.send` names."""

ON_REQUEST = "name it in runtime.send if workers need it"


def record_variables(reach: Reach, modules: Sequence[str], send: Sequence[str]) -> list[Variable]:
    """Return the variables of these modules, each followed by its members.

    Those that the code reaches or `runtime.send` names come first. Of the others, only small options are recorded.
    """
    recorder = _Recorder(send, [*credentials.values_in_environment(send)], modules, reach.required)
    variables: list[Variable] = []
    others = []
    for module in modules:
        for name, value in vars(sys.modules[module]).copy().items():
            if name.startswith("__"):
                continue
            variable = Variable(module, (name,), f"{module}.{name}", digest="")
            if (module, name) in reach.variables or credentials.is_requested(variable.name, send):
                variables += recorder.record(variable, value, is_cache=(module, name) in reach.written)
            elif is_small(value):
                others.append((variable, value))
    for variable, value in others:
        variables += recorder.record_options(variable, value)
    return variables


def without_credentials(variables: Sequence[Variable]) -> list[Variable]:
    """Remove the values that may reach processes of this machine, but no other machine."""
    return [replace(each, pickled=None) if each.why_unsent else each for each in variables]


class _PlainPickler(pickle.Pickler):
    """Pickles only built-in values, code, and the classes and functions of modules."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) is CodeType:
            return marshal.loads, (marshal.dumps(value),)
        if value is marshal.loads or (isinstance(value, type | FunctionType) and value.__module__ != "__main__"):
            return NotImplemented
        raise pickle.PicklingError


def _pickle(value: object, most_bytes: int) -> bytes:
    """Pickle a value, if possible without importing Ray, which takes a second and keeps a study from forking."""
    buffer = io.BytesIO()
    with suppress(pickle.PicklingError, AttributeError):  # also raised for a class or function without a global name
        _PlainPickler(buffer).dump(value)
        if buffer.tell() <= most_bytes:
            return buffer.getvalue()
    return dumps(value, most_bytes)


@dataclass
class _Recorder:
    send: Sequence[str]
    secrets: Sequence[bytes]
    modules: Collection[str]
    required_modules: Collection[str]
    expanded: set[tuple[str, int]] = field(default_factory=set)
    bytes_left: int = field(default_factory=lambda: SIZE_LIMIT_BYTES)
    known: dict[int, tuple[object, Variable]] = field(default_factory=dict)  # with the object, so that its id is kept

    def record(self, variable: Variable, value: Any, is_cache: bool, is_secret: bool = False) -> Iterator[Variable]:
        """Yield a variable with its value, and its members unless they were recorded under another name."""
        is_requested = credentials.is_requested(variable.name, self.send)
        is_secret = not is_requested and (is_secret or credentials.is_credential(variable.path[-1], value))
        recorded = self._describe(variable, value, is_requested)
        if not is_requested and self._holds_secret(recorded):
            recorded = replace(recorded, why_unsent=f"it holds the value of a credential; {ON_REQUEST}")
        elif is_secret and recorded.members is None and not isinstance(value, int | float | None):
            recorded = replace(recorded, why_unsent=f"{credentials.WHY}; {ON_REQUEST}")
        elif is_cache:
            recorded = replace(recorded, why_unsent="")
        yield recorded
        for inner, member in self._new_members(variable, value):
            yield from self.record(inner, member, is_cache, is_secret)

    def record_options(self, variable: Variable, value: Any) -> Iterator[Variable]:
        """Yield the plain options in a variable that the code seems not to read. All else is left out silently."""
        name = variable.path[-1]
        if name.startswith("__") or credentials.is_credential(name, value) or not is_option(value, self.modules):
            return
        if not (is_user_definition(value) and value.__name__ == name):  # the import defines that
            recorded = self._describe(variable, value, is_requested=False)
            if recorded.why_unsent or self._holds_secret(recorded):
                return
            yield recorded
        for inner, member in self._new_members(variable, value):
            yield from self.record_options(inner, member)

    def _describe(self, variable: Variable, value: Any, is_requested: bool) -> Variable:
        if id(value) not in self.known:
            self.known[id(value)] = value, self._with_value(variable, value, members_of(value), is_requested)
        return replace(self.known[id(value)][1], module=variable.module, path=variable.path, name=variable.name)

    def _holds_secret(self, variable: Variable) -> bool:
        return any(secret in (variable.pickled or b"") for secret in self.secrets)

    def _new_members(self, variable: Variable, value: Any) -> Iterator[tuple[Variable, Any]]:
        """Yield the members of a value, unless a module that the worker is sure to have has recorded them."""
        owner = "" if variable.module in self.required_modules else variable.module
        members = members_of(value)
        if not members or not self.expanded.isdisjoint([("", id(value)), (owner, id(value))]):
            return
        self.expanded.add((owner, id(value)))
        for key, member in [*members.items()]:
            is_item = isinstance(value, dict) and not key.startswith(ATTRIBUTE)
            name = f"{variable.name}[{key!r}]" if is_item else f"{variable.name}.{key.removeprefix(ATTRIBUTE)}"
            yield replace(variable, path=(*variable.path, key), name=name), member

    def _with_value(self, variable: Variable, value: Any, members: Mapping[str, Any] | None, whole: bool) -> Variable:
        names = None if members is None else tuple(members)
        is_definition = is_user_definition(value)
        variable = replace(
            variable, digest=hash_value(value), members=names, is_definition=is_definition, identity=id(value)
        )
        try:
            if members is not None and not is_definition:
                value = type(value)
            pickled = _pickle(value, most_bytes=sys.maxsize if whole else self.bytes_left)
        except TooLarge:
            limit = f"variables may have {SIZE_LIMIT_BYTES >> 20} MiB in all; name it in runtime.send to lift the limit"
            return replace(variable, why_unsent=limit)
        except Exception as error:
            raise_if_bug()
            return replace(variable, why_unsent=f"it cannot be pickled ({type(error).__name__})")
        self.bytes_left -= 0 if whole else len(pickled)
        return replace(variable, pickled=pickled)
