"""Every name in the section `Attributes:` of a class's docstring is an attribute of that class.

The source is parsed rather than imported, so that the test is quick and covers modules that need an extra.
"""

import ast
import re
from collections.abc import Iterator, Sequence
from functools import cache

import pytest
from paths import ROOT

SECTION = re.compile(r"^Attributes:\n((?: {4}.*\n?|\n)*)", re.MULTILINE)
ENTRY = re.compile(r"^ {4}(\S[^:\n]*):", re.MULTILINE)


@cache
def classes_in(source: str) -> list[ast.ClassDef]:
    return [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]


def documented_names(definition: ast.ClassDef) -> Iterator[str]:
    """Yield the listed names, without shapes or types. An entry may have several, as in "low, high: The range."."""
    for section in SECTION.findall(ast.get_docstring(definition) or ""):
        for entry in ENTRY.findall(section):
            yield from re.findall(r"\w+", re.sub(r"\[.*?\]|\(.*?\)", "", entry))


def own_attributes(definition: ast.ClassDef) -> Iterator[str]:
    """Yield the names of a class's fields, methods and properties, and those that it assigns to `self`."""
    for statement in definition.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name
            case ast.Assign(targets=targets):
                yield from (node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name))
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name


def attributes(definition: ast.ClassDef, sources: Sequence[str]) -> set[str]:
    """Return the attributes of a class and of its base classes, which are found by name."""
    names = set(own_attributes(definition))
    bases = {ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in definition.bases} - {definition.name}
    for source in sources:
        if any(f"class {base}" in source for base in bases):
            names.update(*(attributes(parent, sources) for parent in classes_in(source) if parent.name in bases))
    return names


def missing_attributes(sources: Sequence[str]) -> list[str]:
    """Return "Class.name" for each documented attribute that does not exist."""
    missing = []
    for definition in (each for source in sources if "Attributes:" in source for each in classes_in(source)):
        if documented := set(documented_names(definition)):
            missing += [f"{definition.name}.{name}" for name in sorted(documented - attributes(definition, sources))]
    return missing


@pytest.mark.ci
def test_documented_attributes_exist() -> None:
    paths = {path.resolve() for folder in ("fedgen", "clients", "server") for path in (ROOT / folder).rglob("*.py")}
    assert missing_attributes([path.read_text("utf-8") for path in sorted(paths)]) == []


def test_a_missing_attribute_is_found() -> None:
    source = '''
class Base:
    inherited: int

class Derived(Base):
    """A summary.

    Attributes:
        inherited, absent: Two names, and a description that continues
            on the next line: with a colon.
        assigned[n, d]: A tensor with its shape.
    """

    def __init__(self):
        self.assigned = 0
'''
    assert missing_attributes([source]) == ["Derived.absent"]
