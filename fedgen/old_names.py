"""Deprecated Python names of released versions. Each still works, with a warning; `OLD` lists them all."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import wraps
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import Any, Literal, NamedTuple, TypeVar

Made = TypeVar("Made", bound=Callable[..., Any])


class OldName(NamedTuple):
    """A deprecated name in the module, function or class `of`.

    An "argument" is also readable as an attribute; "arguments" is a whole old signature. An "ability" is a method that
    custom components define, and a "joined" one has become part of another. `by` is the lazily imported adapter
    "module:function", which returns the new arguments, the attribute's value, or the ability's new method.
    """

    kind: Literal["module", "function", "member", "argument", "arguments", "attribute", "ability", "joined"]
    of: str
    old: str
    new: str
    by: str = ""


_PARTS = "fedgen.contracts.old_parts"

_POOL = "fedgen.server.pools.pool"

_OPTIMIZERS = "fedgen.training.server_optimizers"

_TRAITS = ("in_turns", "gradients", "replicated", "running_mean", "suggested", "once")

_CONTEXT = {name: name for name in ("clients", "round", "streams", "reference", "f", "layout", "root", "share")}
_CONTEXT |= {"rule_memory": "memory"}

_RENAMED = {
    "aggregation.base": {"centred": "centre_gram", "refuse_broken": "check_finite"},
    "aggregation.krum": {"Best": "BestRows", "Selection": "BestRows", "by_score": "krum_order"},
    "data.dataset": {
        **{name: f"fedgen.contracts.samples.{name}" for name in ("Change", "Making", "Samples")},
        **{name: f"fedgen.contracts.dataset.{name}" for name in ("FAR", "MEASURED_NUMBERS", "Places")},
        "twins": "count_duplicates",
    },
    "evaluation.measure": {"finished_each": "finish_metrics"},
    "files.folders": {"located": "locate"},
    "geometry.sampler": {"Augmented": "AugmentedSet"},
    "geometry.shapes": {"truncated": "truncate_axes"},
    "geometry.uploads": {
        "Packed": "PackedUpload",
        "Sums": "SumsUpload",
        "joined": "join_exponents",
        "packed": "pack_triangle",
        "unpacked": "unpack_triangle",
    },
    "privacy.release": {"clipped": "clip_rows"},
    "registry": {"declared": "declared_class", "imported": "import_object", "searched": "search_folders"},
    "training.learner": {
        **{name: f"fedgen.federation.learning.{name}" for name in ("engine_of", "learner_of")},
        "tried_model": "fedgen.federation.learning.build_model",
    },
}
"""Module -> old name of a function, class or constant -> its name in that module, or its full name."""

OLD = (
    *(OldName("function", f"fedgen.{home}", *pair) for home, names in _RENAMED.items() for pair in names.items()),
    OldName("module", "", "fedgen.data.skewed", "fedgen.data.label_skew"),
    OldName("function", _OPTIMIZERS, "opened", "initial_server_state"),
    OldName("function", _OPTIMIZERS, "stepped", "apply_server_optimizer"),
    *(OldName("function", "fedgen.contracts", name, f"{_POOL}.{name}") for name in ("Pool", "BlockFailure")),
    OldName("function", "fedgen.contracts", "Generators", "fedgen.generative.sampling.Generators"),
    OldName("function", "fedgen.errors", "Mistakes", "ErrorCollector"),
    OldName("function", "fedgen.errors", "SeveralMistakes", "SeveralErrors"),
    OldName("function", "fedgen.evaluation.measure", "declared", "declared_traits"),
    OldName("function", "fedgen.evaluation.measure", "finished", "finish_metric"),
    OldName("member", "ErrorCollector", "noted", "collecting"),
    OldName("member", "Experiment", "sealed", "end_to_end_encrypted"),
    OldName("member", "Model", "arranged", "arrange"),
    OldName("member", "Model", "moved", "apply_update"),
    OldName("member", "Trainer", "slopes", "gradients"),
    OldName("argument", "run", "view", "observers", "fedgen.tracking.old_views:with_observers"),
    OldName("argument", "resume", "view", "observers", "fedgen.tracking.old_views:with_observers"),
    OldName("argument", "BaseAttack.__call__", "liars", "byzantine"),
    OldName("argument", "finish_metric", "said", "values"),
    OldName("argument", "finish_metrics", "said", "values"),
    OldName("argument", "to_draw", "held", "counts"),
    OldName("argument", "Statistics.only", "kept", "chosen"),
    OldName("argument", "Replace", "lie", "replacement"),
    OldName("argument", "Distort", "lie", "replacement"),
    OldName("argument", "Weighing", "diagnostics", "by_row"),
    OldName(
        "arguments", "Facts", "classes, model, trainer, server_optimizer", "targets, weights", f"{_PARTS}:new_facts"
    ),
    OldName("attribute", "Facts", "classes", "targets.classes"),
    OldName("attribute", "Facts", "model", "Learner.model, of a field `learner`", f"{_PARTS}:model_of"),
    OldName("attribute", "Facts", "trainer", "Learner.trainer, of a field `learner`", f"{_PARTS}:trainer_of"),
    OldName(
        "attribute",
        "Facts",
        "server_optimizer",
        "Learner.server_optimizer, of a field `learner`",
        f"{_PARTS}:server_of",
    ),
    OldName("arguments", "View", ", ".join(_CONTEXT), "context", f"{_PARTS}:new_view"),
    *(OldName("attribute", "View", old, f"context.{new}") for old, new in _CONTEXT.items()),
    OldName("attribute", "Rule", "needs", "idle"),
    OldName("attribute", "Rule", "from_gram", "gram_weights()", f"{_PARTS}:needs_gram_only"),
    OldName("attribute", "Rule", "mixes", "batched()", f"{_PARTS}:merges_many"),
    OldName("attribute", "Rule", "observe", "batched().observe", f"{_PARTS}:observe_of"),
    OldName("attribute", "Rule", "mix", "batched().merge", f"{_PARTS}:merge_of"),
    OldName("attribute", "Rule", "deltas", "sends_change"),
    OldName("ability", "Rule", "from_gram", "gram_weights", f"{_PARTS}:gram_weights"),
    OldName("ability", "Rule", "mix", "batched", f"{_PARTS}:batched"),
    OldName("ability", "Rule", "deltas", "sends_change", f"{_PARTS}:sends_change"),
    OldName("ability", "Attack", "forge", "forger", f"{_PARTS}:forger"),
    OldName("attribute", "Method", "unused", "idle", f"{_PARTS}:unused_of"),
    OldName("ability", "Method", "findings", "exhibits", f"{_PARTS}:exhibits"),
    OldName("ability", "Method", "logged", "log", f"{_PARTS}:log"),
    OldName("ability", "Method", "replayed", "log", f"{_PARTS}:log"),
    *(OldName("ability", "Method", name, "traits", f"{_PARTS}:traits") for name in _TRAITS),
    OldName("joined", "Method", "generators", "assessment", f"{_PARTS}:assessment"),
    OldName("joined", "Partition", "split_domains", "split", f"{_PARTS}:split"),
)
"""Keys of the experiment file that have moved are in `fedgen.settings.old_keys`."""


def warn(old: str, new: str) -> None:
    """Issue a deprecation warning that points at the caller's caller."""
    warnings.warn(f"{old} is now {new}", FutureWarning, stacklevel=3)


def _translation(row: OldName) -> Callable[..., Any]:
    module, _, name = row.by.partition(":")
    found: Callable[..., Any] = getattr(import_module(module), name)
    return found


def old_functions(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` for a module, which finds its renamed or moved functions by their old names."""
    renamed = {row.old: row.new for row in OLD if row.kind == "function" and row.of == module}

    def find(name: str) -> Any:
        if name not in renamed:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn(f"{module}.{name}", renamed[name])
        home, _, new = renamed[name].rpartition(".")
        return getattr(import_module(home or module), new)

    return find


class _OldMember:
    def __init__(self, row: OldName) -> None:
        self.row = row

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is not None:  # tools read all members of a class
            warn(f"{self.row.of}.{self.row.old}", self.row.new)
        return getattr(owner if instance is None else instance, self.row.new)


def with_old_members(part: Made) -> Made:
    """Give a class its renamed methods and properties under their old names."""
    for row in OLD:
        if row.kind == "member" and row.of == part.__name__ and hasattr(part, row.new):  # two are called Model
            setattr(part, row.old, _OldMember(row))
    return part


def with_old_names(part: Made) -> Made:
    """Let a function or class accept its old argument names, and its instances their old attribute names."""
    rows = [row for row in OLD if row.of == part.__qualname__]
    if not isinstance(part, type):
        return _with_old_arguments(part, rows, part.__qualname__)  # type: ignore[return-value]
    part.__init__ = _with_old_arguments(part.__init__, rows, part.__name__)  # type: ignore[misc]
    readable = {row.old: row for row in rows if row.kind in ("argument", "attribute")}

    def read(self: object, name: str) -> Any:
        if name not in readable:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        row = readable[name]
        value = _translation(row)(self) if row.by else attrgetter(row.new)(self)
        warn(f"{type(self).__name__}.{name}", row.new)
        return value

    part.old_names = frozenset(readable)  # type: ignore[attr-defined]
    part.__getattr__ = read  # type: ignore[attr-defined]
    return part


def _with_old_arguments(function: Callable[..., Any], rows: Sequence[OldName], name: str) -> Callable[..., Any]:
    renamed = {row.old: row for row in rows if row.kind == "argument"}
    others = next((row for row in rows if row.kind == "arguments"), None)
    if not renamed and others is None:
        return function

    @wraps(function)
    def call(*args: Any, **arguments: Any) -> Any:
        for old in renamed.keys() & arguments.keys():
            row = renamed[old]
            warn(f"{name}({old}=...)", row.new)
            value = arguments.pop(old)
            arguments[row.new] = _translation(row)(value, arguments.get(row.new, ())) if row.by else value
        today = None if others is None else _translation(others)(*args, **arguments)
        if today is None:
            return function(*args, **arguments)
        warn(f"{name} with its old arguments", f"{name}({', '.join(today)})")
        return function(*args[:1], **today)

    vars(call)["old_arguments"] = frozenset(renamed) | frozenset(others.old.split(", ") if others else ())
    return call


def with_new_abilities(base: type, part: type) -> type:
    """Return a subclass with adapters for the methods that a component defines under old names, if any."""
    abilities = dict(_abilities(base, part))
    return type(part.__name__, (part,), abilities) if abilities else part


def _abilities(base: type, part: type) -> Iterator[tuple[str, Any]]:
    for row in OLD:
        if row.of == base.__name__ and row.kind in ("ability", "joined"):
            names = (row.old, row.new) if row.kind == "joined" else (row.new, row.old)
            if next((name for each in part.__mro__ for name in names if name in vars(each)), "") == row.old:
                yield row.new, _translation(row)(part)


_MODULES = {row.old: row.new for row in OLD if row.kind == "module"}


class OldModules(MetaPathFinder):
    """Finds renamed modules. It precedes Python's finders, which would take a leftover folder for a package."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, _RenamedLoader(_MODULES[fullname])) if fullname in _MODULES else None


class _RenamedLoader(Loader):
    def __init__(self, new: str) -> None:
        self.new = new

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        warn(module.__name__, self.new)
        sys.modules[module.__name__] = import_module(self.new)
