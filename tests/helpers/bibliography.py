"""Builds the lists of docs/references.md from the paragraph "Source:" of each component's docstring."""

import inspect
import re

from fedgen import registry

HEADINGS = {
    "method": "Methods",
    "wrapper": "Method wrappers",
    "rule": "Aggregation rules",
    "rule_wrapper": "Rule wrappers",
    "attack": "Attacks",
}


def source_of(component: registry.Maker) -> str:
    """Return the component's own source on one line, or "" if its docstring has none."""
    found = re.search(r"^Sources?: (.+?)(\n\n|\Z)", inspect.cleandoc(component.__doc__ or ""), re.MULTILINE | re.DOTALL)
    return " ".join(found[1].split()) if found else ""


def as_markdown(source: str) -> str:
    """Link the arXiv numbers, and escape what would be emphasis outside code."""
    pieces = source.split("`")
    pieces[::2] = [re.sub(r"([*<]|\b_|_\b)", r"\\\1", piece) for piece in pieces[::2]]
    return re.sub(r"arXiv (\d{4}\.\d{4,5})", r"[\g<0>](https://arxiv.org/abs/\1)", "`".join(pieces))


def source_lists() -> str:
    """Return a section for each kind of component. Each name links to the file that defines it."""
    sections = []
    for kind, heading in HEADINGS.items():
        lines = [f"## {heading}", ""]
        for name, component in registry.members(kind).items():
            file = component.__module__.replace(".", "/")
            source = re.sub("^none;", "no single source;", source_of(component))
            lines.append(f"- [`{name}`](../{file}.py): {as_markdown(source)}")
        sections.append("\n".join(lines) + "\n")
    return "\n".join(sections)
