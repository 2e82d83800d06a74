"""Lists the code that the settings of an experiment name as "module:name"."""

import re
from collections.abc import Iterator, Mapping

from fedgen.custom import objects
from fedgen.files.keys import strings_in_settings
from fedgen.settings.experiment import Experiment

NAMED = re.compile(r"([A-Za-z_][\w.]*):([A-Za-z_]\w*)")


def named_modules(experiment: Experiment) -> frozenset[str]:
    """Return the modules that an experiment names as "module:Class"."""
    return custom_modules(experiment.model_dump(exclude={"runtime", "tracking"}))


def custom_modules(tables: Mapping[str, object]) -> frozenset[str]:
    """Return the modules that these tables of settings name as "module:Class", or that their Python objects use."""
    used = (held.modules for held in objects.find_held_objects(lambda: tables))
    return frozenset(module for module, _ in named_parts(tables)).union(*used)


def named_in_main(experiment: Experiment) -> list[str]:
    """Return the components that an experiment takes from `__main__`, a notebook or a script."""
    parts = named_parts(experiment.model_dump(exclude={"runtime", "tracking"}))
    return sorted({name for module, name in parts if module == "__main__"})


def named_parts(value: object) -> Iterator[tuple[str, str]]:
    """Yield (module, name) of each "module:name" in nested tables and lists."""
    for text in strings_in_settings(value):
        if ":" in text and (match := NAMED.fullmatch(text)):
            yield match[1], match[2]
