"""Gives the module variables of this process the driver's values."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any

from fedgen.clients.project.files import relocate
from fedgen.clients.project.variables import Variable, hash_value, is_user_definition, members_of, new_table, table_of
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import FedgenError

Address = tuple[str, ...]

_ADOPTED: dict[Address, str] = {}
"""The driver's hash of each variable that this process has had. What the code changes afterwards is no difference."""


def forget_variables() -> None:
    _ADOPTED.clear()


def is_adopted(variable: Variable) -> bool:
    return variable.address in _ADOPTED


def differs(variable: Variable) -> bool:
    """Return whether a variable has another value here than in the driver, and the code has not caused that."""
    if _ADOPTED.get(variable.address) == variable.digest:
        return False
    return not variable.digest or hash_value(variable.local_value()) != variable.digest


def adopt_variables(variables: Sequence[Variable], keeps_own: bool) -> list[str]:
    """Set the variables that differ, and return a note for each that stays different.

    Tables come before their members. With `keeps_own`, a variable that the driver has not changed keeps the value
    with which this machine has imported it.

    Raises:
        FedgenError: A class or function is defined otherwise here, and cannot be made equal.
    """
    unchanged = [each for each in variables if not each.is_changed and not is_adopted(each)]
    own = {each.address for each in unchanged if keeps_own and differs(each)}
    adoption = _Adoption()
    for variable in variables:
        if variable.address in own:
            adoption.notes.append(
                f"{variable.name} has another value on a worker as soon as its module is imported, and keeps it there"
            )
        elif len(variable.path) == 1 or members_of(variable.local_owner()) is not None:
            adoption.adopt(variable)
    adoption.order_members()
    adoption.verify_definitions()
    return adoption.notes


def _defined_otherwise(variable: Variable) -> FedgenError:
    return FedgenError(
        f"{variable.name} is defined otherwise when its module is imported afresh, as it depends on what the script "
        "has done before; choose it inside a function instead"
    )


class _Adoption:
    """Sets variables so that two of them are one object here if, and only if, they are one in the driver."""

    def __init__(self) -> None:
        self.notes: list[str] = []
        self._objects: dict[int, Any] = {}  # by the driver's identity
        self._tables: set[int] = set()  # the ids of the tables among them
        self._reshaped: dict[Address, Variable] = {}
        self._definitions: list[Variable] = []

    def adopt(self, variable: Variable) -> None:
        value = old = variable.local_value()
        is_table = variable.members is not None
        if is_table and variable.identity in self._objects:
            value = self._objects[variable.identity]
        else:
            if is_table and id(old) in self._tables and not is_user_definition(old):
                value = new_table(type(old), table_of(old))
            if differs(variable):
                if not self._receive(variable):
                    return
                value = self._merge(variable, value)
        if is_table:
            self._objects[variable.identity] = value
            self._tables.add(id(value))
        if value is not old:
            try:
                variable.set_local(value)
            except (TypeError, ValueError) as error:  # code with other free variables, or bases with another layout
                raise _defined_otherwise(variable) from error
        _ADOPTED[variable.address] = variable.digest

    def _receive(self, variable: Variable) -> bool:
        """Unpickle the driver's value, or note why that is impossible."""
        reason = variable.why_unsent
        if variable.pickled is not None and variable.identity not in self._objects:
            try:
                value = pickle.loads(variable.pickled)
                is_table = variable.members is not None and not variable.is_definition
                self._objects[variable.identity] = new_table(value, {}) if is_table else value
            except Exception as error:
                raise_if_bug()
                if variable.is_definition:
                    raise _defined_otherwise(variable) from error
                reason = f"it cannot be unpickled there ({type(error).__name__})"
        if variable.identity not in self._objects and reason:
            self.notes.append(f"{variable.name} keeps its initial value in other processes, as {reason}")
        return variable.identity in self._objects

    def _merge(self, variable: Variable, old: Any) -> Any:
        """Return the received value, or the old table without the members that the driver's lacks."""
        new = self._objects[variable.identity]
        if variable.members is None:
            return relocate(new) if type(new) is str else new
        for address in [each for each in _ADOPTED if each[: len(variable.address)] == variable.address]:
            del _ADOPTED[address]
        if variable.is_definition:
            self._definitions.append(variable)
            return new
        self._reshaped[variable.address] = variable
        if type(old) is not type(new):
            return new
        for name in table_of(old).keys() - set(variable.members):
            del table_of(old)[name]
        return old

    def verify_definitions(self) -> None:
        for variable in self._definitions:
            if hash_value(variable.local_value()) != variable.digest:
                del _ADOPTED[variable.address]
                raise _defined_otherwise(variable)

    def order_members(self) -> None:
        for variable in self._reshaped.values():
            table = table_of(variable.local_value())
            for name in variable.members or ():
                if name in table:
                    table[name] = table.pop(name)
