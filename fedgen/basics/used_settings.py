"""Records the settings that have taken effect in this process, to find those that custom code bypasses.

The results of tasks carry the record of their worker to the coordinator.
"""

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, ClassVar

_USED: set[str] = set()

OPTIMIZER = ("training.optimizer", "training.schedule")
RULE_KEYS = ("aggregation.rule", "aggregation.wrappers")
CENTRAL_NOISE_KEYS = ("privacy.epsilon", "privacy.release")
AGGREGATE_KEYS = (*RULE_KEYS, "federation.server_optimizer")

ANY_EPOCHS = "any epochs"
"""Marked if training follows whatever number of epochs it is given. One pass already marks `training.epochs = 1`."""

OVERWRITTEN_AGGREGATE = "overwritten aggregate"
"""Marked if `training.server` has discarded the model that the settings `AGGREGATE_KEYS` made."""

CHANGED_ATTRIBUTE = "changed attribute "
"""Marked, followed by its name, if a client has changed a plain attribute of the module that the trial did not."""


def mark_used(*keys: str) -> None:
    _USED.update(keys)


def used_settings() -> frozenset[str]:
    """Return the dotted keys that were marked since `forget_used`."""
    return frozenset(_USED)


def forget_used() -> None:
    _USED.clear()


class MarksReads:
    """A base class whose attributes in `read_settings` mark their settings as used when custom code reads them."""

    read_settings: ClassVar[Mapping[str, tuple[str, ...]]] = {}

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattribute__(self, name: str) -> object:
            if keys := type(self).read_settings.get(name):
                reader = sys._getframe(1).f_globals.get("__name__", "")
                if reader.partition(".")[0] not in ("fedgen", "dataclasses"):
                    mark_used(*keys)
            return super().__getattribute__(name)
