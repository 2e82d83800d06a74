"""Builds the files that `make reference` stores in the package: the starter files and the components' parameters."""

import tomllib
from collections.abc import Mapping
from dataclasses import asdict, is_dataclass
from typing import Any

from fedgen import registry
from fedgen.migrations.history import changes_of, is_historical
from fedgen.server.commands.starters import written_for
from fedgen.server.experiment_file import pair
from fedgen.settings.choice import Choice, PartKind
from fedgen.settings.experiment import Experiment
from fedgen.settings.names import types_of
from fedgen.settings.sections import ModelSection
from fedgen.settings.stored_parts import DECLARATIONS

HEAD = """\
# A fedgen experiment with every key. All values are the defaults, and may be deleted, except for one:
# federation.evaluate_every (default: 1) is "auto", so that evaluation never takes most of a run's time.
# `fedgen list` shows the available components, and `fedgen run FILE` runs this file.
"""


WITHOUT_RATE = (
    '\noptimizer = {name = "sgd", lr = 0.1, ',
    '\n# add lr to set the learning rate; default: 0.1, and measured for spsa\noptimizer = {name = "sgd", ',
)
"""A written rate would stay when the user chooses a method with another default."""

WITHOUT_ATTACKERS = ("\nclients = 0\n", "\n# clients = 0\n")
"""A written 0 marks a baseline, so an attack whose attackers were forgotten would get no warning."""

SHORT_HEAD = """\
# `fedgen run FILE` runs this file. All other keys have their defaults; `fedgen init` writes a file with every key.
"""


def starter() -> str:
    """Return a commented experiment file with every key at its default, except for the one that `HEAD` names."""
    experiment = Experiment(federation={"evaluate_every": "auto"})
    tables = [f"[{name}]\n{_commented(experiment, name)}" for name in Experiment.model_fields]
    return "\n".join([HEAD, *tables]).replace(*WITHOUT_RATE).replace(*WITHOUT_ATTACKERS)


def starter_for(purpose: str) -> str:
    """Return the starter file of a purpose, with the current description above each of its keys."""
    text = written_for(purpose).read_text("utf-8")
    about, tables = text[: text.index(SHORT_HEAD)], tomllib.loads(text)
    experiment = Experiment(**tables)
    written = [f"[{name}]\n{_commented(experiment, name, table)}" for name, table in tables.items()]
    return "\n".join([about + SHORT_HEAD, *written])


def _commented(experiment: Experiment, name: str, values: Mapping[str, object] | None = None) -> str:
    """Every key of a section, or those given, below its description; a key without a value is a comment too."""
    section = getattr(experiment, name)
    fields = {**type(section).model_fields}
    if isinstance(section, ModelSection):
        fields |= registry.parameters(registry.find("model", section.name)).model_fields
    lines = []
    for key, value in (section.model_dump() if values is None else values).items():
        if is_historical(key, name):
            continue
        lines.append(f"# {fields[key].description or key}\n")
        lines.append(f"# {key} =\n" if value is None else pair(key, value))
    return "".join(lines)


def names_of_parts() -> dict[str, dict[str, Any]]:
    """{"types": {kind: {part: {parameter: type}}}, "optimizers": {method: the one that it suggests},
    "defaults": {one of `STATED`: {part: {parameter: default}}}}, and {kind: {part: value}} for each declaration.

    `make reference` stores it, so that no part is imported for a misspelt name: torch takes seconds.
    """
    suggested = {
        method: registry.declared_class("method", method).traits.suggested.get("optimizer")
        for method in registry.members("method")
    }
    return {
        "types": {
            kind: {name: types_of(part) for name, part in registry.members(kind).items()} for kind in registry.HOMES
        },
        "optimizers": {method: optimizer["name"] for method, optimizer in suggested.items() if optimizer},
        "defaults": {
            kind: {name: _defaults_of(part) for name, part in registry.members(kind).items()} for kind in STATED
        },
        "versioned_defaults": _versioned_defaults(),
        **{attribute: _declarations(attribute) for attribute in DECLARATIONS},
    }


def _versioned_defaults() -> dict[str, dict[str, Any]]:
    """Return {kind: {name: {parameter: its default}}} for the parameters that have a history."""
    found: dict[str, dict[str, Any]] = {}
    for kind in registry.HOMES:
        for name, part in registry.members(kind).items():
            if keys := changes_of(kind, name):
                found.setdefault(kind, {})[name] = {key: _defaults_of(part)[key] for key in keys}
    return found


def _declarations(attribute: str) -> dict[str, dict[str, Any]]:
    """Return {kind: {name: value}} for the components whose own class defines this attribute."""
    found: dict[str, dict[str, Any]] = {}
    for kind in registry.HOMES:
        for name in registry.places(kind):
            if value := vars(registry.find(kind, name)).get(attribute):
                found.setdefault(kind, {})[name] = asdict(value) if is_dataclass(value) else value
    return found


STATED = ("attack", "method", "rule", "rule_wrapper", "wrapper")
"""Kinds of parts whose parameters a table of runs states, unless they are the defaults."""


def _defaults_of(part: registry.Maker) -> dict[str, Any]:
    fields = registry.parameters(part).model_fields
    defaults = {name: field.default for name, field in fields.items() if not field.is_required()}
    for name, default in defaults.items():
        if isinstance(default, Choice):
            kind = next(mark for mark in fields[name].metadata if isinstance(mark, PartKind))
            defaults[name] = kind.complete(default).model_dump()
    return defaults
