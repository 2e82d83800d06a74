"""fedgen's `dataclass` makes the classes that the standard one makes."""

import copy
import dataclasses
import inspect
import pickle
from dataclasses import KW_ONLY, FrozenInstanceError, field
from typing import ClassVar

import pytest

from fedgen.basics.data_classes import dataclass
from fedgen.basics.json_records import from_json, to_json

OPTIONS = [{}, {"kw_only": True}, {"eq": False}, {"repr": False}]


def define(decorator, **options):
    @decorator(frozen=True, **options)
    class Sample:
        """Has a field of each kind."""

        unit: ClassVar[str] = "m"
        self: int
        size: float = 1.0
        names: tuple[str, ...] = field(default_factory=tuple)
        _: KW_ONLY
        note: str = field(default="", compare=False, repr=False)
        unhashed: int = field(default=0, hash=False)
        seen: list[int] = field(default_factory=list, init=False, compare=False)
        fixed: int = field(default=7, init=False)

        def __post_init__(this):  # noqa: N805
            this.seen.append(this.self)

    return Sample


def behaviour_of(cls):
    signature = str(inspect.signature(cls))  # before the first call
    one = cls(self=1, names=("a",))
    others = [
        one,
        copy.copy(one),
        cls(self=1, names=("a",), note="b"),
        cls(self=1, names=("a",), unhashed=1),
        cls(self=2),
    ]
    return {
        "signatures": [signature, str(inspect.signature(cls))],
        "options": repr(cls.__dataclass_params__),
        "match_args": cls.__match_args__,
        "values": [vars(each) for each in (*others, dataclasses.replace(one, size=2.0), copy.replace(one, self=3))],
        "as_dict": dataclasses.asdict(one),
        "equal": [one == other for other in (*others, 1)],
        "same_hash": [hash(one) == hash(other) for other in others],
        "repr": repr(one).partition(" at 0x")[0],
        "shares_default": one.seen is others[-1].seen,
    }


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_a_class_behaves_like_a_standard_one(options):
    assert behaviour_of(define(dataclass, **options)) == behaviour_of(define(dataclasses.dataclass, **options))


@dataclass(frozen=True)
class Point:
    x: float
    y: float = 0.0


def test_instances_are_frozen_but_plain_subclasses_may_have_further_attributes():
    class Labelled(Point):
        pass

    for point, name in ((Point(1), "x"), (Point(1), "label"), (Labelled(1), "x")):
        with pytest.raises(FrozenInstanceError, match=name):
            setattr(point, name, 2)
        with pytest.raises(FrozenInstanceError, match=name):
            delattr(point, name)
    labelled = Labelled(1)
    labelled.label = "a"
    assert vars(labelled) == {"x": 1, "y": 0.0, "label": "a"}
    del labelled.label
    assert labelled != Point(1)


@pytest.mark.parametrize("decorator", [dataclass, dataclasses.dataclass], ids=["fedgen", "standard"])
def test_a_subclass_adds_fields_and_must_be_frozen(decorator):
    @decorator(frozen=True)
    class Solid(Point):
        z: float = 0.0

    assert Solid(1, z=2) != Solid(1) == Solid(1, 0.0, 0.0)
    with pytest.raises(TypeError, match="frozen"):
        decorator(type("Loose", (Point,), {}))


def test_own_methods_stay():
    @dataclass(frozen=True)
    class Named:
        name: str

        def __repr__(self):
            return self.name

    assert repr(Named("a")) == "a"


def test_an_instance_is_stored_and_read_back():
    assert pickle.loads(pickle.dumps(Point(1.0, 2.0))) == from_json(Point, to_json(Point(1.0, 2.0))) == Point(1.0, 2.0)
    assert hash(Point(1.0, 2.0)) == hash((1.0, 2.0))


def test_an_instance_that_contains_itself_is_shown():
    point = Point([])
    point.x.append(point)
    assert repr(point) == "Point(x=[...], y=0.0)"
