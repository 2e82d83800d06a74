"""Builds the table of docs/reference/earlier-settings.md."""

from pydantic import BaseModel

from fedgen import registry
from fedgen.migrations.history import is_historical
from fedgen.server.commands.listing import describe_values, escape_cell, format_default
from fedgen.settings.sections import SECTIONS


def historical_table() -> str:
    """Return a Markdown table of the settings that only repeat earlier runs."""
    models: dict[tuple[str, str], type[BaseModel]] = {(name, ""): section for name, section in SECTIONS.items()}
    for kind in registry.HOMES:
        models |= {(kind, name): registry.parameters(member) for name, member in registry.members(kind).items()}
    owners: dict[tuple[str, ...], list[str]] = {}
    for (owner, name), model in models.items():
        for key, field in model.model_fields.items():
            if is_historical(key, owner, name):
                meaning = escape_cell(field.description or "")
                row = (f"`{key}`", describe_values(model)[key], format_default(field.default), meaning)
                owners.setdefault(row, []).append(f"{owner} `{name}`" if name else f"`[{owner}]`")
    lines = ["| of | setting | values | default | meaning |", "| --- | --- | --- | --- | --- |"]
    lines += [f"| {', '.join(names)} | {' | '.join(row)} |" for row, names in owners.items()]
    return "\n".join(lines) + "\n"
