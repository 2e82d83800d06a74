"""Declarations of a setting's history, which stand in the annotation of its field.

    in_file_order: Annotated[bool, Since("0.4", before=True), Historical()] = False

`fedgen.settings.apply_history` applies them to stored settings. CONTRIBUTING.md has the recipe for a new setting.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from pydantic.fields import FieldInfo

from fedgen.basics.json_types import Table
from fedgen.settings import conditions

Condition = Callable[[Mapping[str, Any]], bool]
"""A function of `fedgen.settings.conditions`."""


@dataclass(frozen=True)
class Since:
    """The setting exists since `version`. Earlier runs behave like `before` if `where` holds, else like the default."""

    version: str
    before: object
    where: Condition = conditions.always


@dataclass(frozen=True)
class DefaultChanged:
    """The default was `before` until `version`. The new one means the same unless `where` holds.

    `now` is the new default if a method suggests it, so that it is not that of the field.
    """

    version: str
    before: object
    where: Condition = conditions.always
    now: object = None


@dataclass(frozen=True)
class Historical:
    """The setting only repeats earlier runs. `fedgen init`, `fedgen list` and the main reference leave it out."""


@dataclass(frozen=True)
class SettingHistory:
    """All declarations of one field, with its current default."""

    default: object
    since: Since | None = None
    changed_defaults: tuple[DefaultChanged, ...] = ()
    is_historical: bool = False

    @classmethod
    def of_field(cls, field: FieldInfo) -> SettingHistory | None:
        """Collect the declarations of a field; None if it has none."""
        since = next((each for each in field.metadata if isinstance(each, Since)), None)
        changed_defaults = tuple(each for each in field.metadata if isinstance(each, DefaultChanged))
        if since or changed_defaults or is_historical(field):
            return cls(field.default, since, changed_defaults, is_historical(field))
        return None

    def to_json(self) -> Table:
        """Return the form that parts.json stores, which names each condition."""

        def encode(declaration: Since | DefaultChanged) -> Table:
            return {**vars(declaration), "where": declaration.where.__name__}

        since = self.since and encode(self.since)
        return {**vars(self), "since": since, "changed_defaults": [*map(encode, self.changed_defaults)]}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> SettingHistory:
        def decode(declaration: Table) -> Table:
            return {**declaration, "where": getattr(conditions, declaration["where"])}

        since = stored["since"] and Since(**decode(stored["since"]))
        changed_defaults = tuple(DefaultChanged(**decode(each)) for each in stored["changed_defaults"])
        return cls(stored["default"], since, changed_defaults, stored["is_historical"])


def is_historical(field: FieldInfo) -> bool:
    return any(isinstance(each, Historical) for each in field.metadata)


def histories_of(fields: Mapping[str, FieldInfo]) -> dict[str, SettingHistory]:
    """Return the history of each field that declares one."""
    histories = {name: SettingHistory.of_field(field) for name, field in fields.items()}
    return {name: history for name, history in histories.items() if history is not None}
