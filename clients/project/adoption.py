"""Gives the module variables of this process the driver's values."""

import pickle
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from torch import Tensor, nn

from fedgen.basics.notes import WarningNote
from fedgen.clients.project.files import relocate
from fedgen.clients.project.node_values import NodeValues
from fedgen.clients.project.option_tables import ATTRIBUTE, delete_member, members_of_table, new_table, set_member
from fedgen.clients.project.variables import MISSING, Variable, hash_value, is_user_definition, members_of, pair_devices
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import FedgenError

Address = tuple[str, ...]

_ADOPTED: dict[Address, str] = {}
"""The driver's hash of each variable that this process has had. What the code changes afterwards is no difference."""


def forget_variables() -> None:
    _ADOPTED.clear()


def _differs(variable: Variable) -> bool:
    """Return whether a variable has another value here than in the driver, and the code has not caused that."""
    if _ADOPTED.get(variable.address) == variable.digest:
        return False
    return not variable.digest or hash_value(variable.local_value()) != variable.digest


def adopt_variables(variables: Sequence[Variable], node: NodeValues) -> list[str]:
    """Set the variables that differ, and return a note for each that stays different.

    Tables come before their members.

    Raises:
        FedgenError: A class or function is defined otherwise here, and cannot be made equal.
    """
    adoption = _Adoption(node)
    for variable in variables:
        if len(variable.path) == 1 or members_of(variable.local_owner()) is not None:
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

    def __init__(self, node: NodeValues) -> None:
        self._node = node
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
                value = new_table(type(old), members_of_table(old))
            if _differs(variable):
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
            finding = f"{variable.name} keeps its initial value in other processes, as {reason}"
            self.notes.append(WarningNote(f"{finding}; create it in the function that uses it"))
        return variable.identity in self._objects

    def _merge(self, variable: Variable, old: Any) -> Any:
        """Return the received value, or the old table without the members that the driver's lacks."""
        new = self._objects[variable.identity]
        if variable.members is None:
            return self._choose(variable, old, _relocated(new))
        for address in [each for each in _ADOPTED if each[: len(variable.address)] == variable.address]:
            del _ADOPTED[address]
        if variable.is_definition:
            self._definitions.append(variable)
            return new
        self._reshaped[variable.address] = variable
        if type(old) is not type(new):
            return new
        for name in members_of_table(old).keys() - set(variable.members):
            delete_member(old, name)
        return old

    def _choose(self, variable: Variable, own: Any, drivers: Any) -> Any:
        """Return the driver's value, unless this process's own describes its node."""
        if own is MISSING:
            return drivers
        if self._node.keeps(variable.path[-1].removeprefix(ATTRIBUTE), own, drivers):
            note = f"{variable.name} keeps a worker's own value, as it depends on the devices or folders of the node"
            is_option = type(own) in (int, float) or isinstance(own, Mapping)  # a batch size, or a whole configuration
            self.notes.append(WarningNote(f"{note}; assign a constant to use yours") if is_option else note)
            return own
        devices = [pair for pair in pair_devices(own, drivers) if pair[0] != pair[1]]
        if devices and all(self._node.keeps("", *pair) for pair in devices):
            return own
        weights = next(chain(own.parameters(), own.buffers()), None) if isinstance(own, nn.Module) else own
        if isinstance(weights, Tensor) and weights.device.type == self._node.device_type:
            return drivers.to(weights.device) if isinstance(drivers, Tensor | nn.Module) else drivers
        return drivers

    def verify_definitions(self) -> None:
        for variable in self._definitions:
            if not is_user_definition(variable.local_value()):  # only the driver lacks an optional package
                self.notes.append(WarningNote(f"{variable.name} is a library's on a worker; install the same packages"))
            elif hash_value(variable.local_value()) != variable.digest:
                del _ADOPTED[variable.address]
                raise _defined_otherwise(variable)

    def order_members(self) -> None:
        for variable in self._reshaped.values():
            table = variable.local_value()
            members = dict(members_of_table(table))
            for name in filter(members.__contains__, variable.members or ()):
                delete_member(table, name)
                set_member(table, name, members[name])


def _relocated(value: Any) -> Any:
    """Let a text, or the texts of a list, name the unpacked files. A `Path` does so when it is unpickled."""
    if type(value) is list:
        value[:] = [relocate(item) if type(item) is str else item for item in value]
    return relocate(value) if type(value) is str else value
