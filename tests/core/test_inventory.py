"""Everything that released states offered is accepted, and has its default.

tests/stored/inventory-COMMIT.json lists: keys of the experiment file, registered parts with their parameters, each with
its default and other values that were accepted; commands with their arguments; names of Python that documents show or
parts derive from, with arguments and members (null: no function).
"""

from __future__ import annotations

import argparse
import inspect
import json
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from typing import Any

import pytest
from paths import ROOT
from pydantic import ValidationError

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.server.cli import parser
from fedgen.settings.apply_history import with_equivalent_defaults
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment
from fedgen.settings.old_keys import MOVED

FILES = sorted((ROOT / "tests" / "stored").glob("inventory-*.json"))
INVENTORIES = {path.stem.partition("-")[2]: json.loads(path.read_text()) for path in FILES}
COMMITS = pytest.mark.parametrize("commit", INVENTORIES)

MODES: tuple[dict[str, dict[str, Any]], ...] = (
    {},
    {"federation": {"mode": "gossip"}},
    {"federation": {"mode": "gossip"}, "gossip": {"clock": "events"}},
    {"data": {"client_test": 0.2}},
)
"""In one of them, every key may have any of its values."""

CORRECTED = {
    ("schedule", "cosine", "rounds"),
    ("attack", "uniform", "low"),
    ("attack", "uniform", "high"),
    ("method", "spsa", "eps"),
    ("wrapper", "ggeur", "penalty"),
    ("dataset", "table", "kind"),
    *(("dataset", name, "test") for name in ("chat", "corpus", "table", "text", "tokenised")),
}
"""Parameters with whose defaults results were wrong."""


def accepted(path: str, value: Any) -> bool:
    """Whether an experiment may have this value, in one of the modes."""
    table, key = path.split(".")
    for mode in MODES:
        try:
            Experiment(**{**mode, table: {**mode.get(table, {}), key: value}})
        except SettingError:
            continue
        return True
    return False


@COMMITS
def test_every_key_takes_its_values_and_has_its_default(commit: str) -> None:
    """[runtime] decides no result, and may have better defaults."""
    now = json.loads(json.dumps(with_equivalent_defaults(Experiment().model_dump())))
    for path, known in INVENTORIES[commit]["keys"].items():
        refused = [value for value in (known["default"], *known["values"]) if not accepted(path, value)]
        assert (path, refused) == (path, [])
        table, key = MOVED.get(path, path).split(".")
        if table != "runtime":
            default, held = known["default"], now[table][key]
            assert (path, held) == (path, held | default if isinstance(default, dict) else default)


def parameters(commit: str) -> Iterator[tuple[str, str, dict[str, Any]]]:
    for kind, members in INVENTORIES[commit]["parts"].items():
        for name, known in members.items():
            yield kind, name, known


@COMMITS
def test_every_component_accepts_its_released_parameters_and_keeps_their_defaults(commit: str) -> None:
    for kind, name, known in parameters(commit):
        fields = registry.parameters(registry.find(kind, name)).model_fields
        assert {key for key, field in fields.items() if field.is_required()} <= {
            key for key, each in known.items() if each.get("required")
        }
        for parameter, each in known.items():
            field = fields[parameter]
            if "default" in each and (kind, name, parameter) not in CORRECTED:
                default = json.loads(
                    json.dumps(field.get_default(call_default_factory=True), default=Choice.model_dump)
                )
                assert (kind, name, parameter, default) == (kind, name, parameter, each["default"])
            for value in each["values"]:
                assert not complaints(kind, name, parameter, value), (kind, name, parameter, value)


def complaints(kind: str, name: str, parameter: str, value: Any) -> list[Any]:
    """What is wrong with one parameter."""
    model = registry.parameters(registry.find(kind, name))
    try:
        model.model_validate({parameter: value})
    except ValidationError as error:
        return [each for each in error.errors() if each["loc"][0] == parameter]
    return []


@COMMITS
def test_every_command_has_its_arguments(commit: str) -> None:
    found = next(each for each in parser()._actions if isinstance(each, argparse._SubParsersAction))
    for command, known in INVENTORIES[commit]["commands"].items():
        actions = {" ".join(each.option_strings) or each.dest: each for each in found.choices[command]._actions}
        for name, argument in known.items():
            now = actions[name]
            nargs = None if now.nargs == "?" and argument.get("required") else now.nargs  # it may be left out now
            current = {"nargs": nargs, "default": now.default, "choices": now.choices and [*now.choices]}
            assert {key: value for key, value in current.items() if value or key in argument} == {
                key: value for key, value in argument.items() if key != "required"
            }
        required = {name for name, each in actions.items() if each.required}
        assert required <= {name for name, each in known.items() if each.get("required")}


@COMMITS
@pytest.mark.filterwarnings("ignore:fedgen:FutureWarning")
def test_every_released_python_name_exists_with_its_arguments_and_members(commit: str) -> None:
    for path, known in INVENTORIES[commit]["python"].items():
        module, _, name = path.partition(":")
        found = getattr(import_module(module), name)
        if known.get("takes"):
            check_arguments(path, found, known["takes"])
        for member, arguments in known.get("has", {}).items():
            fields = {key for each in found.__mro__ for key in getattr(each, "__annotations__", {})}
            assert hasattr(found, member) or member in fields | getattr(found, "old_names", frozenset()), (path, member)
            if arguments is not None:
                check_arguments(f"{path}.{member}", getattr(found, member), [*arguments], bound=True)


def check_arguments(path: str, function: Callable[..., Any], known: Sequence[str], bound: bool = False) -> None:
    """Whether a function takes these in their order, those behind * by name; bound: it is called of an object."""
    called = function.__init__ if inspect.isclass(function) else function  # type: ignore[misc]
    old = getattr(called, "old_arguments", frozenset())
    now = inspect.signature(function).parameters
    named = {name for name, each in now.items() if each.kind is not each.VAR_POSITIONAL}
    assert set(known) - {"*"} <= named | old, path
    if not old:
        placed = [name for name, each in now.items() if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        by_place = [*known, "*"][: [*known, "*"].index("*")]
        assert placed[bound and "self" in placed :][: len(by_place)] == by_place, path
