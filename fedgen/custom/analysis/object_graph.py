"""Lists the objects to which a Python object refers, without reading arrays or samples."""

from collections.abc import Iterable, Iterator
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torch import nn

from fedgen.custom.analysis.fingerprint import globals_read_by
from fedgen.custom.analysis.tokenizer_state import is_tokenizer
from fedgen.custom.analysis.variable_hashes import VariableReader


class ObjectGraph(VariableReader):
    """Breaks objects into the parts by which `VariableReader` would hash them, but hashes nothing."""

    def __init__(self) -> None:
        super().__init__(roots={})

    def children_of(self, value: object) -> Iterable[object]:
        """Return the objects that are one reference away. The names of variables and fields are left out."""
        if isinstance(value, CodeType):
            return value.co_consts
        if isinstance(value, dict):
            keys = [key for key in value if not (isinstance(key, str) and key.isidentifier())]
            return type(value), *keys, *value.values()
        if isinstance(value, (set, frozenset)):
            return value
        return () if isinstance(value, ModuleType) else self._parts(value)

    def is_from_library(self, function: FunctionType) -> bool:
        """Return whether a library offers this function by name, in which case its code is not among its children."""
        return self._is_hashed_by_name(function)

    def globals_of(self, function: FunctionType) -> dict[str, object]:
        return self._narrowed(function, globals_read_by(function), is_global=True)

    # The remaining methods override steps of `_parts`.

    def _array_parts(self, value: Any) -> Iterator[object]:
        return iter(())

    def _data_set_parts(self, data: Any) -> Iterator[object]:
        return iter((type(data), getattr(data, "__dict__", None)))

    def _visit_function(self, function: FunctionType) -> object:
        """Include the globals, as each unpickled function may have its own copy of them."""
        return vars(function), self.globals_of(function)


class ValueGraph(ObjectGraph):
    """Leads only to the values that code may read, so that the texts among them may name its inputs.

    It omits unread options, the texts in code, names of attributes, vocabularies, and where libraries keep their files.
    """

    def __init__(self) -> None:
        super().__init__()
        self._is_stable = True

    def children_of(self, value: object) -> Iterable[object]:
        if isinstance(value, PurePath):
            return [str(value)]
        if isinstance(value, type | FunctionType) and self._is_hashed_by_name(value):
            return ()
        if isinstance(value, CodeType) or is_tokenizer(value):
            return [type(value)]
        if isinstance(value, nn.Module):
            return type(value), vars(value)
        if isinstance(value, dict):
            value = {key: item for key, item in value.items() if not str(key).endswith("name_or_path")}
        return super().children_of(value)

    def _data_set_parts(self, data: Any) -> Iterator[object]:
        return iter(()) if self._is_hashed_by_name(type(data)) else super()._data_set_parts(data)
