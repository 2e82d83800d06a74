"""Restores the arguments None that versions up to 0.12 left out of a run's files.

The identity of such a run covers them, so the one guess that gives this identity is right.
"""

import gc
from collections.abc import Iterator
from copy import deepcopy
from itertools import chain, combinations, islice
from typing import Any

from fedgen.basics.json_types import Table
from fedgen.custom.objects import is_reference
from fedgen.server.store.default_none import components_in, parameters_of, without_default_none
from fedgen.settings.experiment import Experiment

MOST_GUESSES = 128
"""The number of combinations of parameters that are tried."""


def guess_lost_none(tables: Table) -> Iterator[Table]:
    """Yield the tables with further values None: those of this process's experiments, and then absent parameters."""
    if "split_reading" in tables.get("data", {}):  # the versions that store this key also store None
        return
    experiments = [each for each in gc.get_objects() if issubclass(type(each), Experiment) and "model" in vars(each)]
    seen = [tables]
    for experiment in experiments:
        if (guess := with_none_of(tables, without_default_none(experiment.model_dump()))) not in seen:
            seen.append(guess)
            yield guess

    absent = [
        (number, key)
        for number, (kind, table) in enumerate(components_in(tables))
        for key, field in parameters_of(kind, table["name"]).items()
        if key not in table and (field.default is not None or is_reference(table["name"]))
    ]
    choices = chain.from_iterable(combinations(absent, count) for count in range(1, len(absent) + 1))
    for chosen in islice(choices, MOST_GUESSES):
        guess = deepcopy(tables)
        components = [table for _, table in components_in(guess)]
        for number, key in chosen:
            components[number][key] = None
        yield guess


def with_none_of(stored: Any, other: Any) -> Any:
    """Add the values None that the `other` settings have at keys which the stored ones lack.

    >>> with_none_of({"model": {"rates": {"a": 1}}}, {"model": {"rates": {"a": 2, "b": None}}})
    {'model': {'rates': {'a': 1, 'b': None}}}
    """
    if isinstance(stored, dict) and isinstance(other, dict):
        lost = {key: None for key, value in other.items() if value is None and key not in stored}
        return {key: with_none_of(value, other.get(key)) for key, value in stored.items()} | lost
    if isinstance(stored, list) and isinstance(other, list | tuple) and len(stored) == len(other):
        return [*map(with_none_of, stored, other, strict=True)]
    return stored
