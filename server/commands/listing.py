"""Documents registry and configuration: a listing, and tables of keys."""

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from fedgen import registry
from fedgen.errors import SettingError, suggest
from fedgen.migrations.history import is_historical
from fedgen.registry import Maker
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment

Schema = dict[str, Any]


def listing(kind: str | None = None) -> str:
    """List the registered components, one per line: name, summary, parameters with defaults."""
    if kind is not None and kind not in registry.HOMES:
        raise SettingError(f"kind {kind!r} is not known: {suggest(kind, registry.HOMES)}")
    kinds = {home: registry.members(home) for home in ([kind] if kind else registry.HOMES)}
    return "\n\n".join("\n".join([home, *_lines(home, members)]) for home, members in kinds.items() if members)


def _lines(kind: str, members: Mapping[str, Maker]) -> list[str]:
    width = max(map(len, members)) + 2
    lines = []
    for name, member in members.items():
        fields = _current_fields(registry.parameters(member), kind, name)
        settings = ", ".join(f"{key} = {_name_or_value(field.default)!r}" for key, field in fields.items())
        lines.append(f"  {name:<{width}}{registry.summary(member)}" + (f" [{settings}]" if settings else ""))
    return lines


def _current_fields(model: type[BaseModel], owner: str, name: str = "") -> dict[str, FieldInfo]:
    return {key: field for key, field in model.model_fields.items() if not is_historical(key, owner, name)}


def key_table() -> str:
    """Markdown tables of all keys of the experiment file and all parameters of registered parts."""
    parts = []
    experiment = Experiment()
    for name in Experiment.model_fields:
        section: BaseModel = getattr(experiment, name)
        dumped = section.model_dump()
        values = describe_values(type(section))
        lines = ["| key | values | default | meaning |", "| --- | --- | --- | --- |"]
        lines += [
            f"| `{key}` | {values[key]} | {format_default(dumped[key])} | {escape_cell(field.description)} |"
            for key, field in _current_fields(type(section), name).items()
            if key in dumped and field.description
        ]
        heading = (type(section).__doc__ or "").partition("\n")[0]
        parts.append(f"### [{name}]\n\n{heading}\n\n" + "\n".join(lines))
    kinds = {kind: registry.members(kind) for kind in registry.HOMES}
    parts += [f"### {kind}\n\n{_member_table(kind, members)}" for kind, members in kinds.items() if members]
    return "\n\n".join(parts) + "\n"


def _member_table(kind: str, members: Mapping[str, Maker]) -> str:
    lines = ["| name | parameter | values | default | meaning |", "| --- | --- | --- | --- | --- |"]
    for name, member in members.items():
        model = registry.parameters(member)
        values = describe_values(model)
        lines.append(f"| `{name}` | | | | {escape_cell(registry.summary(member))} |")
        for key, field in _current_fields(model, kind, name).items():
            row = (f"`{key}`", values[key], format_default(field.default), escape_cell(field.description or ""))
            lines.append(f"| | {' | '.join(row)} |")
    return "\n".join(lines)


def describe_values(model: type[BaseModel]) -> dict[str, str]:
    """Return a table cell for each key of a model, which says what values the key allows."""
    schema = model.model_json_schema()
    return {key: escape_cell(_words(node, schema)) for key, node in schema["properties"].items() if key != "params"}


_BOUNDS = {
    "minimum": ">= {}",
    "exclusiveMinimum": "> {}",
    "maximum": "<= {}",
    "exclusiveMaximum": "< {}",
    "multipleOf": "multiple of {}",
}
_TYPES = {"string": "text", "boolean": "true or false", "array": "list", "null": "none", "object": "table"}


def _words(node: Schema, schema: Schema) -> str:
    if "x-fedgen-kind" in node:
        kind = node["x-fedgen-kind"].replace("_", " ")
        return f"{'an' if kind[0] in 'aeiou' else 'a'} {kind}"
    if "anyOf" in node:
        parts = [_words(choice, schema) for choice in node["anyOf"]]
        return " or ".join(part for part in parts if part != "none")
    if "$ref" in node:
        return _words(schema["$defs"][node["$ref"].rpartition("/")[2]], schema)
    values = [node["const"]] if "const" in node else node.get("enum")
    if values:
        current = (value for value in values if value != "legacy")  # only earlier runs have that one
        return " or ".join(f"`{_toml(value)}`" for value in current)
    kind = node.get("type", "")
    bounds = ", ".join(words.format(node[key]) for key, words in _BOUNDS.items() if key in node)
    number = kind if kind in ("integer", "number") else _TYPES.get(kind, "any")
    items = f" of {_words(node['items'], schema)}" if kind == "array" and "items" in node else ""
    return f"{number}{items} {bounds}".strip()


def format_default(value: object) -> str:
    """Return the table cell that shows a default value as TOML."""
    return "none" if value is None else f"`{_toml(_name_or_value(value))}`"


def _name_or_value(value: object) -> object:
    if isinstance(value, Choice):
        return value.name
    return value["name"] if isinstance(value, dict) and "name" in value else value


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_toml, value))}]"
    if isinstance(value, Mapping):
        pairs = [f"{key} = {_toml(each)}" for key, each in value.items() if each is not None]
        return f"{{ {', '.join(pairs)} }}" if pairs else "{}"
    if isinstance(value, float):
        return f"{value:g}" if 1e-4 <= abs(value) < 1e5 and not value.is_integer() else repr(value)
    return f'"{value}"' if isinstance(value, str) else f"{value}"


def escape_cell(text: str) -> str:
    """Return a text in a form that fits into one cell of a Markdown table."""
    return text.replace("|", "\\|").replace("\n", " ")
