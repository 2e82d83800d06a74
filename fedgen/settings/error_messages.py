"""Turns pydantic's validation errors into messages about the keys of the experiment file."""

import dataclasses
import inspect
import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails, InitErrorDetails, PydanticCustomError
from pydantic_core.core_schema import ErrorType

from fedgen.basics.annotations import own_annotations
from fedgen.errors import SettingError, suggest
from fedgen.registry import INJECTED, SUPPLIED

DECORATOR = "@dataclass(frozen=True, kw_only=True)"


def declaration_hint(member: object, name: str) -> str:
    """Advise how to make a field of a custom class a parameter; "" for other names.

    >>> class Mine:
    ...     __module__ = "mine"
    ...     cap: float = 1.0
    >>> declaration_hint(Mine, "cap")
    'put @dataclass(frozen=True, kw_only=True) above class Mine, which makes cap a parameter'
    """
    if not inspect.isclass(member) or not (dataclasses.is_dataclass(member) or member.__init__ is object.__init__):
        return ""  # its parameters are the arguments of its __init__
    for base in member.__mro__:
        typed = own_annotations(base)
        value = vars(base).get(name)
        if base.__module__.startswith("fedgen."):
            continue
        if name in typed and "__dataclass_fields__" not in vars(base) and "ClassVar" not in str(typed[name]):
            return f"put {DECORATOR} above class {base.__name__}, which makes {name} a parameter"
        if name not in typed and isinstance(value, bool | int | float | str):
            kind = type(value).__name__
            return f"write {name}: {kind} = {value!r} in the dataclass {base.__name__}, which makes it a parameter"
    return ""


LONGEST = 100
"""Characters of a value in an error."""


class Advice:
    """Suggests corrections for unknown keys and components."""

    def on_key(self, path: str, known: Collection[str]) -> str:
        """Suggest a correction for a key, given the keys that are valid there."""
        return suggest(path.rpartition(".")[2], known)

    def on_part(self, kind: str, name: str) -> str:
        """Suggest a correction for a component; "" if its own message is enough."""
        return ""


PLAIN = Advice()


@dataclass(frozen=True)
class Below(Advice):
    """Advice on the parameters of the component at `path`, whose class is `member`, if known."""

    path: str
    advice: Advice
    member: object = None

    def on_key(self, path: str, known: Collection[str]) -> str:
        fields = getattr(self.member, "__dataclass_fields__", ())
        if path in SUPPLIED or (path in INJECTED and path in fields):
            return "the name is reserved for a value that fedgen supplies; give a parameter of your own another name"
        return declaration_hint(self.member, path) or self.advice.on_key(f"{self.path}.{path}", known)


def explain(error: ValidationError, root: type[BaseModel], of: str = "", advice: Advice = PLAIN) -> list[str]:
    """Explain the errors of the model `root` (the parameters of `of`): key, expected and given value, and meaning."""
    errors: dict[str, list[ErrorDetails]] = {}
    for detail in error.errors():
        errors.setdefault(_path(detail["loc"], root), []).append(detail)
    below = {path.rpartition(".")[0] for path in errors if path.rpartition(".")[2].isdigit()}
    return [
        line
        for path, details in errors.items()
        if path not in below  # of a number or a list, the list was meant: its member says what is wrong
        for line in _lines(path, details, root, of, advice)
    ]


@dataclass(frozen=True)
class WrongParameters:
    """The validation errors in the parameters of the component named `of`, whose class is `member`, if known."""

    error: ValidationError
    model: type[BaseModel]
    of: str
    member: object = None

    def lines(self, path: str, advice: Advice) -> list[str]:
        lines = explain(self.error, self.model, self.of, Below(path, advice, self.member))
        return [f"{path}.{line}" for line in lines]

    def __str__(self) -> str:
        return "\n".join(self.lines(self.of, PLAIN))


@contextmanager
def also_wrong(first: ValidationError) -> Iterator[None]:
    """Add the block's error, if any, to the errors of `first`, and raise them as one ValidationError."""
    try:
        yield
    except ValidationError:
        return  # it names no part, which the first one says already
    except PydanticCustomError as error:
        known = [_reraisable(detail) for detail in first.errors()]
        raise ValidationError.from_exception_data(first.title, [{"type": error, "input": None}, *known]) from error


def _reraisable(detail: ErrorDetails) -> InitErrorDetails:
    kind: str | PydanticCustomError = detail["type"]
    if kind not in get_args(ErrorType):
        kind = PydanticCustomError(detail["type"], "{why}", {**detail.get("ctx", {}), "why": detail["msg"]})
    return {"type": kind, "loc": detail["loc"], "input": detail["input"], "ctx": detail.get("ctx", {})}


def validate_params(model: type[BaseModel], params: Mapping[str, object], of: str, key: str = "") -> dict[str, object]:
    """Validate the parameters of `of` and add their defaults. `key` prefixes the lines of a SettingError."""
    try:
        return model.model_validate(dict(params)).model_dump()
    except ValidationError as error:
        lines = explain(error, model, of=of)
        raise SettingError("\n".join(f"{key}: {line}" if key else line for line in lines)) from error


def _lines(path: str, details: list[ErrorDetails], root: type[BaseModel], of: str, advice: Advice) -> list[str]:
    first = details[0]
    if first["type"] == "conflict":
        return [first["msg"]]
    if first["type"] == "parameters":
        part: WrongParameters = first["ctx"]["part"]
        return part.lines(path, advice)
    if first["type"] == "unknown_name" and (place := advice.on_part(first["ctx"]["kind"], first["ctx"]["name"])):
        return [f"{path}: {first['ctx']['kind']} {first['ctx']['name']!r} is not known: {place}"]
    if first["type"] in ("length", "unknown_name"):
        return [f"{path}: {first['msg']}"]
    owner = _owner(first["loc"], root)
    key = path.rpartition(".")[2]
    table = of or path.rpartition(".")[0]
    if first["type"] == "extra_forbidden":
        return [f"{path}: unknown key{f' of {table}' if table else ''}; {advice.on_key(path, _keys(owner))}"]
    if first["type"] == "missing":
        return [f"{path}: this key{f' of {table}' if table else ''} has no default; give it a value"]
    field = owner.model_fields.get(key)
    meaning = f" ({field.description})" if field and field.description else ""
    expected = " or ".join(dict.fromkeys(map(_expectation, details)))
    return [f"{path}: expected {expected}, got {_format_input(first['input'])}{meaning}"]


def _format_input(value: object) -> str:
    text = " ".join(repr(value).split())
    return text if len(text) <= LONGEST else f"{text[:LONGEST]} ... (of type {type(value).__name__})"


_WORDS = {"Input should be ": "", "String should have ": "", "Value error, ": "", "expected ": "", "tuple": "list"}


def _expectation(detail: ErrorDetails) -> str:
    message = detail["msg"]
    if detail["type"] == "string_pattern_mismatch":  # experiment.name is the one text with a pattern
        return "text without slashes or control characters"
    if detail["type"] in ("tuple_type", "list_type") and isinstance(detail["input"], str):
        return f"a list such as {json.dumps([word.strip() for word in detail['input'].split(',')])}"
    for theirs, ours in _WORDS.items():
        message = message.replace(theirs, ours)
    return "a table" if "dictionary" in message else message


def _keys(owner: type[BaseModel]) -> list[str]:
    return [key for key in owner.model_fields if key != "params"]


def _walk(location: tuple[int | str, ...], root: type[BaseModel]) -> Iterator[tuple[int | str, type[BaseModel]]]:
    """(part, the model it is a key of) along a location, without the branches of unions that pydantic names in it."""
    owner = root
    below = False
    for part in location:
        field = owner.model_fields.get(str(part))
        if below and not isinstance(part, int):
            continue
        yield part, owner
        inner = _section(field.annotation) if field and not below else None
        if inner is not None:
            owner = inner
        elif field is not None:
            below = True


def _section(annotation: object) -> type[BaseModel] | None:
    """The table that a field holds, alone or as one of many, if it holds nothing else."""
    inner = {_section(each) for each in get_args(annotation) if each not in (type(None), Ellipsis)}
    if len(inner) == 1:
        return inner.pop()
    return annotation if isinstance(annotation, type) and issubclass(annotation, BaseModel) else None


def _path(location: tuple[int | str, ...], root: type[BaseModel]) -> str:
    return ".".join(str(part) for part, _ in _walk(location, root))


def _owner(location: tuple[int | str, ...], root: type[BaseModel]) -> type[BaseModel]:
    return [owner for _, owner in _walk(location, root)][-1] if location else root
