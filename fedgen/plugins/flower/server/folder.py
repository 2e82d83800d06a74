"""Reads the pyproject.toml of a Flower app as the tables of an experiment."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.files.text import read_text
from fedgen.plugins.flower.client_app_method import flatten_config
from fedgen.plugins.flower.private import get_flwr_home
from fedgen.server.formatting import format_count
from fedgen.settings.parsing import parse_toml

NODES = 10
"""The number of nodes of an app that names none."""


def tables_of_app(file: Path) -> Table:
    """Return the experiment that runs an app. Raises SettingError if its pyproject.toml is missing or invalid."""
    if file.suffix == ".py":
        _refuse_scripts([file])
        raise SettingError(f"{file} is a Python file; name an experiment file or the folder of a Flower app")
    project = _read(file)
    if get(project, "tool.flwr.app.components", None) is None:
        _refuse_scripts([*sorted(file.parent.glob("*.py")), *sorted(file.parent.glob("*/*.py"))])
    if not file.is_file():
        raise SettingError(f"{file.parent} has no {file.name}; name an experiment file or the folder of a Flower app")

    def value(key: str, kind: type, expected: str, default: object = None) -> Any:
        found = get(project, key, default)
        if type(found) is not kind:
            raise SettingError(
                f"{file}: {key} must be {expected}, but is {'missing' if found is None else repr(found)}"
            )
        return found

    method = {"name": "flower_app"}
    for side in ("server", "client"):
        method[f"{side}_app"] = value(f"tool.flwr.app.components.{side}app", str, "a string 'module:attribute'")
    config = value("tool.flwr.app.config", dict, "a table", {})
    try:
        flatten_config(config)
    except ValueError as error:
        raise SettingError(f"{file}: in tool.flwr.app.config, expected {error}") from error
    return {
        "experiment": {"name": value("project.name", str, "a string", file.resolve().parent.name)},
        "data": {"clients": _nodes_of(file, project)[0]},
        "training": {"method": {**method, "app_config": config}},
    }


def _read(file: Path) -> Table:
    return parse_toml(read_text(file).content, str(file)) if file.is_file() else {}


def _refuse_scripts(files: list[Path]) -> None:
    """Raise SettingError that explains the conversion if one of the files starts Flower without an app."""
    for file in files:
        with suppress(OSError):
            if call := re.search(rb"\b(start_simulation|start_server)\s*\(", file.read_bytes()):
                raise SettingError(
                    f"{file} calls {call[1].decode()}, and fedgen runs Flower apps. To convert it, replace the call by "
                    "`client = ClientApp(client_fn=client_fn)` and `server = ServerApp(server_fn=server_fn)`. "
                    'client_fn(context) finds its partition in context.node_config["partition-id"], and '
                    "server_fn(context) returns ServerAppComponents(strategy=..., config=...). In pyproject.toml, "
                    f'write [tool.flwr.app.components] with serverapp = "{file.stem}:server" and clientapp = '
                    f'"{file.stem}:client". Then run the folder, with --set data.clients=N for num_clients'
                )


def _nodes_of(file: Path, project: Table) -> tuple[int, str]:
    """Return the number of nodes of an app, and its source in words."""
    if nodes := _nodes_in(file, project, "tool.flwr.federations"):
        return nodes, f"from num-supernodes in {file.name}"
    config = get_flwr_home() / "config.toml"
    if nodes := _nodes_in(config, _read(config), "superlink"):
        return nodes, f"from num-supernodes in {config}"
    return NODES, f"the default, as neither {file.name} nor Flower's {config.name} has num-supernodes"


def _nodes_in(file: Path, tables: Table, key: str) -> int | None:
    """Return the number of nodes of the default federation among those under a key, if it has one."""
    federations = get(tables, key, {})
    if not isinstance(federations, dict):
        raise SettingError(f"{file}: {key} must be a table, but is {federations!r}")
    if not federations:
        return None
    chosen = str(federations.get("default", next(iter(federations))))
    if not isinstance(federations.get(chosen), dict):
        raise SettingError(f"{file}: the default federation {chosen!r} has no table [{key}.{chosen}]")
    nodes = get(federations[chosen], "options.num-supernodes", None)
    if nodes is not None and (type(nodes) is not int or nodes < 1):
        raise SettingError(f"{file}: options.num-supernodes must be a positive integer, but is {nodes!r}")
    return nodes


def nodes_note(clients: int) -> str:
    """Say where the number of nodes of the app that is being run comes from."""
    nodes = format_count(clients, "node")
    for file in (Path(folder, "pyproject.toml") for folder in registry.search_folders()[:1]):
        with suppress(SettingError):  # of an experiment file beside another project
            project = _read(file)
            count, source = _nodes_of(file, project)
            if count == clients and get(project, "tool.flwr.app", None):
                return f"{nodes}, {source}; data.clients overrides it"
    return f"{nodes}, from data.clients"
