"""Lets an experiment or a result carry its Python objects when a user pickles it, as a process pool does."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fedgen.custom.bugs import suppress_unless_bug
from fedgen.custom.object_names import has_changed
from fedgen.custom.objects import HeldObject, PickledObject, references_in
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError, SettingError
from fedgen.server.store.own_sources import named_parts
from fedgen.server.store.pickled_objects import dumps
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result


def state_with_objects(experiment: Experiment, state: dict[str, Any]) -> dict[str, Any]:
    """Add an experiment's objects to the state that pickle stores. Raises SettingError if one cannot be pickled."""
    tables = experiment.model_dump()
    keys = {reference: key for key, reference in references_in(tables)}
    records = []
    for held in experiment.objects:
        try:
            records.append(_pickled_record(held))
        except Exception as error:
            raise SettingError(
                f"{keys.get(held.reference, 'the object')} {held.reference!r} cannot be pickled "
                f"({format_exception(error)}); create the Experiment in the process that runs it"
            ) from error
    of_results = _picklable_records(vars(experiment).get("_of_results", ()))
    attributes = state["__dict__"] | {"_objects": tuple(records), "_of_results": of_results}
    return state | {"__dict__": attributes, "definitions": _definitions_in(tables)}


def state_of_result(result: Result) -> dict[str, Any]:
    """Return the attributes that pickle stores, with the objects and the script's definitions that the run names."""
    state = vars(result) | {"objects": _picklable_records(result.objects)}
    with suppress(FedgenError):  # the folder is gone
        state["_definitions"] = _definitions_in(StoredRun(result.folder).config)
    return state


def _picklable_records(records: Iterable[HeldObject]) -> tuple[PickledObject, ...]:
    """Pickle the objects of a result. One that cannot be pickled is left out, as few uses of a result need it."""
    pickled = []
    for held in filter(None, records):
        with suppress_unless_bug():
            pickled.append(_pickled_record(held))
    return tuple(pickled)


def _pickled_record(held: HeldObject, contents: bytes = b"") -> PickledObject:
    if isinstance(held, PickledObject):
        return held
    contents = contents or dumps(held.value)
    aliases = {
        name: _pickled_record(alias, contents if alias.value is held.value else b"")
        for name, alias in held.aliases.items()
    }
    fields = {name: getattr(held, name) for name in ("reference", "modules", "earlier_reference")}
    # Pickling may change the hash of code, so the receiver checks only an object that has changed already.
    return PickledObject(contents, fields | {"aliases": aliases, "may_change": has_changed(held)})


def _definitions_in(tables: object) -> list[_ScriptDefinition]:
    names = {name for module, name in named_parts(tables) if module == "__main__"}
    return [_ScriptDefinition(name) for name in sorted(names) if hasattr(sys.modules["__main__"], name)]


@dataclass(frozen=True)
class _ScriptDefinition:
    """A class or function of `__main__`. Unpickling defines it in a process that has not run the script."""

    name: str

    def __reduce__(self) -> tuple[object, ...]:
        with suppress_unless_bug():  # the receiver may have its own, and otherwise names it in an error
            return _define, (self.name, dumps(getattr(sys.modules["__main__"], self.name)))
        return type(None), ()


_RECEIVED_NAMES: set[str] = set()
"""The names that `_define` has set, and sets again, as a worker may outlive an edit in a notebook."""


def _define(name: str, contents: bytes) -> None:
    script = vars(sys.modules["__main__"])
    if name not in script or name in _RECEIVED_NAMES:
        script[name] = pickle.loads(contents)
        _RECEIVED_NAMES.add(name)
