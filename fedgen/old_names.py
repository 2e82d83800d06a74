"""Deprecated Python names of released versions. Each still works, with a warning; `OLD` lists them all."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import cache, wraps
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import Any, Literal, NamedTuple, TypeVar

from fedgen.moved_modules import CURRENT_PATHS, stable_path

Made = TypeVar("Made", bound=Callable[..., Any])


class OldName(NamedTuple):
    """A deprecated name in the module, function or class `of`.

    Attributes:
        kind: What was renamed.
            "module", or "function": a function, class or constant of a module.
            "member": a method or attribute of a class. Subclasses may read, set and override it by its old name.
            "field": a member that is also an argument of the constructor.
            "argument": one argument, which is also readable as an attribute. "arguments": a whole old signature.
            "attribute": a value that can be read, but is now computed or stored elsewhere.
            "ability": a method that custom components define, and that has another form now.
            "joined": an ability that has become part of another.
        by: The lazily imported adapter "module:function". It returns the new arguments, the attribute's value, or the
            ability's new method.
    """

    kind: Literal["module", "function", "member", "field", "argument", "arguments", "attribute", "ability", "joined"]
    of: str
    old: str
    new: str
    by: str = ""


_PARTS = "fedgen.contracts.old_parts"

_POOL = "fedgen.server.pools.pool"

_OPTIMIZERS = "fedgen.training.server_optimizers"

_TRAITS = ("in_turns", "gradients", "replicated", "running_mean", "suggested", "once")

COMPONENT = "Component"
"""Stands in `OldName.of` for every registered component."""

FACTS, RUN_INFO = "facts", "run_info"
"""The old and the new name of the field, or constructor argument, in which a component receives the `RunInfo`."""

_CONTEXT = {name: name for name in ("clients", "round", "streams", "reference", "f", "layout", "root", "share")}
_CONTEXT |= {"rule_memory": "memory"}

_RENAMED = {
    "aggregation.base": {"centred": "centre_gram", "refuse_broken": "check_finite"},
    "aggregation.krum": {
        "Best": "BestRows",
        "Selection": "BestRows",
        "by_score": "krum_order",
        "nearest": "count_neighbours",
    },
    "attacks.base": {"Draws": "AttackerDraws"},
    "basics.idle": {"Idle": "NoEffect"},
    "basics.leaves": {"Held": "RemoteRef"},
    "contracts": {
        "Added": "WeightedSum",
        "Assessment": "Evaluator",
        "Exhibit": "ReportItem",
        "Facts": "RunInfo",
        "Mixed": "MergeResult",
        "Occasion": "ReportContext",
        "SlabFunction": "ChunkFunction",
        "Spent": "PrivacyCost",
        "View": "AttackContext",
    },
    "contracts.attack": {"View": "AttackContext"},
    "contracts.exchange": {"Added": "WeightedSum", "Occasion": "ReportContext"},
    "contracts.generators": {"Learned": "GeneratorState", "Ready": "StandaloneGenerator"},
    "contracts.intake": {"Intake": "InputReader"},
    "contracts.method": {"Assessment": "Evaluator", "Exam": "EvalData", "Facts": "RunInfo", "Spent": "PrivacyCost"},
    "contracts.rule": {"Mixed": "MergeResult", "SlabFunction": "ChunkFunction"},
    "data.intake": {"Intake": "InputReader"},
    "data.dataset": {
        **{name: f"fedgen.contracts.samples.{name}" for name in ("Change", "Making", "Samples")},
        **{name: f"fedgen.contracts.dataset.{name}" for name in ("FAR", "MEASURED_NUMBERS", "Places")},
        "twins": "count_duplicates",
    },
    "evaluation.measure": {"finished_each": "finish_metrics"},
    "exhibits": {"Exhibit": "ReportItem"},
    "files.folders": {"located": "locate"},
    "geometry.sampler": {
        "Augmented": "AugmentedSet",
        "Recall": "AugmentationCache",
        "COLUMNS": "BLOCK_COLUMNS",
        "DRAWN_TOGETHER": "NOISE_BATCH_SIZE",
        "MOST_BYTES": "MAX_CACHE_BYTES",
    },
    "geometry.shapes": {"truncated": "truncate_axes"},
    "geometry.uploads": {
        "Packed": "PackedUpload",
        "Sums": "SumsUpload",
        "joined": "join_exponents",
        "packed": "pack_triangle",
        "unpacked": "unpack_triangle",
    },
    "judging.judge": {"judge": "evaluate_samples"},
    "privacy.release": {"clipped": "clip_rows", "Leaving": "MechanismContext", "Release": "PrivacyMechanism"},
    "registry": {"declared": "declared_class", "imported": "import_object", "searched": "search_folders"},
    "rows": {"slab_gram": "chunk_gram", "slab_squares": "chunk_squares"},
    "training.learner": {
        "engine_of": "fedgen.federation.trials.engine_choice.engine_of",
        "learner_of": "fedgen.federation.setup.learner_setup.learner_of",
        "tried_model": "fedgen.federation.model.model_setup.build_model",
    },
}
"""Module -> old name of a function, class or constant -> its name in that module, or its full name."""

_MEMBERS = {
    "Spsa": {
        "first_state": "build_initial_state",
        "form": "log_format",
        "near_limit": "describe_near_limit",
        "on_grid": "round_to_grid",
        "relayed": "relay",
    },
    "Attack": {"takes": "target_types"},
    "Broadcast": {"ruled": "uses_aggregator"},
    COMPONENT: {"idle": "ignored_settings"},
    "Components": {FACTS: RUN_INFO},
    "ErrorCollector": {"noted": "collecting"},
    "Experiment": {
        "apart": "cross_silo",
        "fewest_of": "min_clients_of",
        "idle": "ignored_settings",
        "sealed": "end_to_end_encrypted",
    },
    "FedSyn": {"stays": "local_columns", "travels": "sent_columns"},
    "Generative": {
        "constants": "class_statistics",
        "first": "initial_model",
        "judge": "sample_evaluator",
        "known": "label_counts",
        "part": "layout_of_columns",
        "rows_of": "assemble_models",
        "scattered": "has_local_generators",
        "trained": "generators_of",
    },
    "GeneratorState": {
        "beside": "concatenate",
        "holding": "with_tensors",
        "law": "label_distribution",
        "of_data": "with_scaling",
    },
    "Ggeur": {"augmentations": "augment_clients", "augmented": "augment_block", "head": "fit_head"},
    "Layout": {"measured": "statistics_slice"},
    "LocalRows": {"slabs": "chunks"},
    "Measure": {"takes": "target_types"},
    "Method": {
        "assessment": "state_evaluator",
        "idle": "ignored_settings",
        "own_models": "personalised_models",
        "prepared": "prepare_samples",
        "shows": "exposes",
        "takes": "target_types",
        "trainings": "step_multiplier",
    },
    "Model": {
        "arranged": "arrange",
        "but": "replace",
        "first_kept": "initial_client_buffers",
        "goals": "objectives",
        "own": "copy_if_needed",
    },
    "ModelArrays": {"moved": "apply_update"},
    "Partition": {"takes": "target_types"},
    "PrivacyMechanism": {"expects": "fixed_divisor"},
    "RunInfo": {"sharers": "noise_shares"},
    "ServerGen": {"sent": "update_layout"},
    "StandaloneGenerator": {"law": "label_distribution"},
    "Trainer": {"slopes": "gradients"},
}
"""Class -> old name of a member -> its new name."""

_FIELDS = {
    "Broadcast": {"expects": "reply_layout", "lasting": "static_tensors"},
    COMPONENT: {FACTS: RUN_INFO},
    "Declared": {"takes": "target_types"},
    "Evaluator": {"judge": "evaluate"},
    "Generators": {"jury": "sample_filter", "known": "label_counts", "law": "label_distribution"},
    "History": {"strict": "earlier_form"},
    "Inbox": {"rows": "updates"},
    "Model": {"kept": "client_buffers", "remembers": "changing_attribute", "settled": "changes_only_weights"},
    "RunInfo": {"apart": "cross_silo", "fewest_summed": "min_clients_per_sum", "held": "class_counts"},
    "TrainedGenerator": {"law": "label_distribution"},
    "Traits": {"in_turns": "alternating", "once": "one_shot"},
    "Tables": {"judge": "evaluate"},
}
"""Dataclass -> old name of a field -> its new name."""

_ARGUMENTS = {
    **{f"{base}.exhibits": {"occasion": "context"} for base in ("Attack", "Method", "Rule")},
    **{name: {"rows": "updates"} for name in ("aggregate", "apply_rule", "best_rows", "finite_gram")},
    **{f"{name}.of": {"view": "attack_context"} for name in ("AttackerDraws", "Replace")},
    **{f"{name}.__call__": {"slab": "chunk"} for name in ("Combine", "Distort", "Replace", "Scaled")},
    **{name: {"slab": "chunk"} for name in ("apply", "carrier", "chunk_gram", "chunk_squares", "total", "wide")},
    **{f"Measure.{name}": {"said": "values"} for name in ("finish", "tally")},
    **{name: {"said": "values"} for name in ("finish_metric", "finish_metrics", "mean", "tally_of")},
    "Attack.corrupt": {"rows": "updates", "view": "attack_context"},
    "build": {FACTS: RUN_INFO},
    "Model.replace": _FIELDS["Model"],
    "PrivacyMechanism.combined": {"leaving": "context"},
    "PrivacyMechanism.sent": {"leaving": "context", "rows": "updates"},
    "PrivacyMechanism.spent": {"leaving": "context"},
    "Rule.aggregate": {"rows": "updates"},
    "Trainer.gradients": {"goal": "objective"},
    "Trainer.train": {"goals": "objectives"},
}
"""Function or method -> old name of an argument -> its new name. It holds for fedgen's overrides of a method, too."""

OLD = (
    *(OldName("function", f"fedgen.{home}", *pair) for home, names in _RENAMED.items() for pair in names.items()),
    OldName("attribute", "fedgen", "judge", "evaluate_samples"),
    OldName("module", "", "fedgen.data.skewed", "fedgen.data.label_skew"),
    OldName("module", "", "fedgen.aggregation.statistics", "fedgen.aggregation.running_statistics"),
    OldName("function", _OPTIMIZERS, "opened", "initial_server_state"),
    OldName("function", _OPTIMIZERS, "stepped", "apply_server_optimizer"),
    *(OldName("function", "fedgen.contracts", name, f"{_POOL}.{name}") for name in ("Pool", "BlockFailure")),
    OldName("function", "fedgen.contracts", "Generators", "fedgen.generative.sampling.Generators"),
    OldName("function", "fedgen.errors", "Mistakes", "ErrorCollector"),
    OldName("function", "fedgen.errors", "SeveralMistakes", "SeveralErrors"),
    OldName("function", "fedgen.evaluation.measure", "declared", "declared_traits"),
    OldName("function", "fedgen.evaluation.measure", "finished", "finish_metric"),
    *(OldName("member", of, *pair) for of, names in _MEMBERS.items() for pair in names.items()),
    *(OldName("field", of, *pair) for of, names in _FIELDS.items() for pair in names.items()),
    *(OldName("argument", of, *pair) for of, names in _ARGUMENTS.items() for pair in names.items()),
    OldName("argument", "run", "view", "observers", "fedgen.tracking.old_views:with_observers"),
    OldName("argument", "resume", "view", "observers", "fedgen.tracking.old_views:with_observers"),
    OldName("argument", "BaseAttack.__call__", "liars", "byzantine"),
    OldName("argument", "Evaluator.notes", "exam", "eval_data"),
    OldName("argument", "to_draw", "held", "counts"),
    OldName("argument", "Statistics.only", "kept", "chosen"),
    OldName("argument", "Replace", "lie", "replacement"),
    OldName("argument", "Distort", "lie", "replacement"),
    OldName("argument", "Weighing", "diagnostics", "by_row"),
    OldName(
        "arguments",
        "RunInfo",
        "classes, model, trainer, server_optimizer, schema, suggested, draft",
        "targets, weights, table",
        f"{_PARTS}:new_run_info",
    ),
    *(
        OldName("attribute", "RunInfo", name, f"table.{name}", f"{_PARTS}:{name}_of")
        for name in ("schema", "suggested", "draft")
    ),
    OldName("attribute", "Run", "counts", "is_usable"),
    OldName("attribute", "Run", "given", "study_labels"),
    OldName("attribute", "RunInfo", "classes", "targets.classes"),
    OldName("attribute", "RunInfo", "model", "Learner.model, of a field `learner`", f"{_PARTS}:model_of"),
    OldName("attribute", "RunInfo", "trainer", "Learner.trainer, of a field `learner`", f"{_PARTS}:trainer_of"),
    OldName(
        "attribute",
        "RunInfo",
        "server_optimizer",
        "Learner.server_optimizer, of a field `learner`",
        f"{_PARTS}:server_of",
    ),
    OldName("arguments", "AttackContext", ", ".join(_CONTEXT), "context", f"{_PARTS}:new_attack_context"),
    *(OldName("attribute", "AttackContext", old, f"context.{new}") for old, new in _CONTEXT.items()),
    OldName("attribute", "Rule", "needs", "ignored_settings"),
    OldName("attribute", "Rule", "from_gram", "gram_weights()", f"{_PARTS}:needs_gram_only"),
    OldName("attribute", "Rule", "mixes", "batched()", f"{_PARTS}:merges_many"),
    OldName("attribute", "Rule", "observe", "batched().observe", f"{_PARTS}:observe_of"),
    OldName("attribute", "Rule", "mix", "batched().merge", f"{_PARTS}:merge_of"),
    OldName("attribute", "Rule", "deltas", "sends_change"),
    OldName("ability", "Rule", "from_gram", "gram_weights", f"{_PARTS}:gram_weights"),
    OldName("ability", "Rule", "mix", "batched", f"{_PARTS}:batched"),
    OldName("ability", "Rule", "deltas", "sends_change", f"{_PARTS}:sends_change"),
    OldName("ability", "Attack", "forge", "forger", f"{_PARTS}:forger"),
    OldName("attribute", "Method", "unused", "ignored_settings", f"{_PARTS}:unused_of"),
    OldName("attribute", "Method", "question", "`question` of a `fedgen.contracts.table.TableQuery`"),
    OldName("ability", "Method", "findings", "exhibits", f"{_PARTS}:exhibits"),
    OldName("ability", "Method", "logged", "log", f"{_PARTS}:log"),
    OldName("ability", "Method", "replayed", "log", f"{_PARTS}:log"),
    *(OldName("ability", "Method", name, "traits", f"{_PARTS}:traits") for name in _TRAITS),
    OldName("joined", "Method", "generators", "state_evaluator", f"{_PARTS}:state_evaluator"),
    OldName("joined", "Partition", "split_domains", "split", f"{_PARTS}:split"),
)

RENAMED_KEYS = {"federation.fewest": "federation.min_clients", "gossip.keep": "gossip.self_weight"}
"""Keys of the experiment file that stored runs have under their old names. See `fedgen.settings.old_keys`."""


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
    """The old name of a member, on the class that has renamed it."""

    def __init__(self, row: OldName) -> None:
        self.row = row

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is not None:  # tools read all members of a class
            warn(f"{self.row.of}.{self.row.old}", self.row.new)
        target = owner if instance is None else instance
        # An override under the old name gets here through super(), and must not be called again under the new one.
        overriding = [each for each in owner.__mro__ if _defines(each, self.row.old)]
        return getattr(super(overriding[-1], target) if overriding else target, self.row.new)

    def __set__(self, instance: object, value: object) -> None:
        object.__setattr__(instance, self.row.new, value)


class _Forwarded:
    """The new name of a value that a subclass has under the old one, as a class attribute or as a field."""

    def __init__(self, old: str) -> None:
        self.old = old

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.old)


def _defines(part: type, old: str) -> bool:
    return old in vars(part) and not isinstance(vars(part)[old], _OldMember)


@cache
def _rows_of(name: str) -> tuple[OldName, ...]:
    return tuple(row for row in OLD if row.of == name)


def _members_of(name: str) -> list[OldName]:
    return [row for row in _rows_of(name) if row.kind in ("member", "field")]


def _adopt_overrides(part: type, rows: Sequence[OldName]) -> None:
    """Make the members that a class or its mixins define under old names take effect under the new names."""
    for row in rows:
        for each in part.__mro__:
            if _defines(each, row.old) and row.new not in vars(each):
                member = vars(each)[row.old]
                setattr(each, row.new, member if hasattr(member, "__get__") else _Forwarded(row.old))


def _accept_old_arguments(part: type, base: str) -> None:
    """Let the methods that a class defines accept the old argument names of the methods of `base`."""
    for name, member in list(vars(part).items()):
        if (method := f"{base}.{name}") in _ARGUMENTS:
            setattr(part, name, _with_old_arguments(member, _rows_of(method), method))


def with_old_members(part: Made) -> Made:
    """Give a class and its subclasses the old names of their members, fields and method arguments."""
    assert isinstance(part, type)
    base = part.__name__
    rows = _members_of(base)
    for row in rows:
        setattr(part, row.old, _OldMember(row))
    if fields := [row._replace(kind="argument") for row in rows if row.kind == "field"]:
        part.__init__ = _with_old_arguments(part.__init__, fields, base)  # type: ignore[misc]
    _accept_old_arguments(part, base)

    def init_subclass(subclass: type, **keywords: Any) -> None:
        super(part, subclass).__init_subclass__(**keywords)  # type: ignore[arg-type]
        _adopt_overrides(subclass, rows)
        if subclass.__module__.startswith("fedgen."):  # other classes choose their own argument names
            _accept_old_arguments(subclass, base)

    part.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, method-assign, arg-type]
    part.old_names = getattr(part, "old_names", frozenset()) | {row.old for row in rows}  # type: ignore[attr-defined]
    return part


def add_old_component_members(part: object) -> None:
    """Give a registered component the old names of the members that components of all kinds may have."""
    if not isinstance(part, type):
        return
    fields = getattr(part, "__dataclass_fields__", {})
    for row in _members_of(COMPONENT):
        if (hasattr(part, row.new) or row.new in fields) and not hasattr(part, row.old):
            setattr(part, row.old, _OldMember(row))


def declared_member(part: object, name: str, default: Any) -> Any:
    """Return an optional member of a class, instance or function that needs no base class, also by its old name."""
    old = next(row.old for row in OLD if row.kind == "member" and row.new == name)
    for holder in part.__mro__ if isinstance(part, type) else (part, *type(part).__mro__):
        members = getattr(holder, "__dict__", {})
        if old in members and not isinstance(members[old], _OldMember):
            return getattr(part, old)
        if name in members:
            return getattr(part, name)
    return default


def with_old_names(part: Made, name: str = "") -> Made:
    """Let a function or class accept its old argument names, and its instances their old attribute names.

    `name` is that under which `OLD` lists it, if it is not its own.
    """
    name = name or part.__qualname__
    rows = _rows_of(name)
    if not isinstance(part, type):
        return _with_old_arguments(part, rows, name)  # type: ignore[return-value]
    part.__init__ = _with_old_arguments(part.__init__, rows, part.__name__)  # type: ignore[misc]
    readable = {row.old: row for row in rows if row.kind in ("argument", "attribute")}

    def read(self: object, name: str) -> Any:
        if name not in readable:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        row = readable[name]
        value = _translation(row)(self) if row.by else attrgetter(row.new)(self)
        warn(f"{type(self).__name__}.{name}", row.new)
        return value

    part.old_names = getattr(part, "old_names", frozenset()) | {*readable}  # type: ignore[attr-defined]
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

    accepted = {*renamed, *(others.old.split(", ") if others else ()), *getattr(function, "old_arguments", ())}
    vars(call)["old_arguments"] = frozenset(accepted)
    return call


def with_new_abilities(base: type, part: type) -> type:
    """Return a subclass with adapters for the methods that a component defines under old names, if any."""
    _adopt_overrides(part, _members_of(base.__name__))  # of a duck-typed class, or set after its definition
    abilities = dict(_abilities(base, part))
    return type(part.__name__, (part,), abilities) if abilities else part


def _abilities(base: type, part: type) -> Iterator[tuple[str, Any]]:
    for row in _rows_of(base.__name__):
        if row.kind in ("ability", "joined"):
            names = (row.old, row.new) if row.kind == "joined" else (row.new, row.old)
            if next((name for each in part.__mro__ for name in names if name in vars(each)), "") == row.old:
                yield row.new, _translation(row)(part)


_DEPRECATED_MODULES = {row.old: row.new for row in OLD if row.kind == "module"}

# A module that has become a package of the same name is found by Python itself.
_MODULES = _DEPRECATED_MODULES | {old: new for old, new in CURRENT_PATHS.items() if not new.startswith(f"{old}.")}


class OldModules(MetaPathFinder):
    """Finds moved modules. It precedes Python's finders, which would take a leftover folder for a package."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        # `from old_package import module` asks for the module's old name under the package's current path.
        package, _, name = fullname.rpartition(".")
        current = _MODULES.get(fullname) or _MODULES.get(f"{stable_path(package)}.{name}", fullname)
        return None if current == fullname else ModuleSpec(fullname, _RenamedLoader(current))


class _RenamedLoader(Loader):
    def __init__(self, new: str) -> None:
        self.new = new

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in _DEPRECATED_MODULES:  # the others are also named by pickles, which nobody can edit
            warn(module.__name__, self.new)
        sys.modules[module.__name__] = import_module(self.new)
