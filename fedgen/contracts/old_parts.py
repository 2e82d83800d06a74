"""Adapters from the component interfaces of earlier releases to the current ones (see `fedgen.old_names`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from importlib import import_module
from inspect import getattr_static
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from fedgen.basics.cached_property import lazy_property
from fedgen.basics.used_settings import mark_used
from fedgen.exhibits import Table
from fedgen.old_names import OLD, warn
from fedgen.parameters import Layout, Tensors


def _load_contract(name: str) -> Any:
    """Import a current contract lazily, because the contracts import this module."""
    return getattr(import_module("fedgen.contracts"), name)


# Rules and attacks.


def needs_gram_only(rule: Any) -> bool:
    return rule.gram_weights() is not None


def merges_many(rule: Any) -> bool:
    return rule.batched() is not None


def observe_of(rule: Any) -> Any:
    return rule.batched().observe


def merge_of(rule: Any) -> Any:
    return rule.batched().merge


def gram_weights(part: type) -> Any:
    return lambda rule: rule.coefficients if rule.from_gram else None


def sends_change(part: type) -> Any:
    return property(lambda rule: bool(rule.deltas))


def forger(part: type) -> Any:
    return lambda attack: attack.forge


def batched(part: type) -> Any:

    def merges(rule: Any) -> Any:
        def merge(inboxes: Any) -> Any:
            mixed = rule.mix(inboxes)
            return replace(mixed, diagnostics=diagnostics_of_inboxes(mixed.diagnostics))

        def observe(*seen: Any) -> Tensors:
            return rule.observe(*seen) if hasattr(rule, "observe") else {}

        return _load_contract("BatchedMerge")(observe, merge) if getattr(rule, "mixes", True) else None

    return merges


class ReadAsTable:
    """The mapping interface {name: tensor} that diagnostics had in earlier releases."""

    if not TYPE_CHECKING:

        def __getitem__(self, name: str) -> Tensor:
            warn(f"diagnostics[{name!r}]", f"diagnostics.all[{name!r}]")
            return self.all[name]

        def __contains__(self, name: object) -> bool:
            return name in self.all

        def __iter__(self) -> Iterator[str]:
            return iter(self.all)

        def keys(self) -> Any:
            return self.all.keys()

        def values(self) -> Any:
            return self.all.values()

        def items(self) -> Any:
            return self.all.items()

        def get(self, name: str, default: Any = None) -> Any:
            return self.all.get(name, default)


def diagnostics_of(table: Mapping[str, Tensor]) -> Any:
    return _split_diagnostics(table, 0, "by_row")


def diagnostics_of_inboxes(table: Any) -> Any:
    """Convert a table with a leading dimension of inboxes; values that are not scalars are per weight tensor."""
    return _split_diagnostics(table, 1, "by_weight") if isinstance(table, Mapping) else table


def _split_diagnostics(table: Mapping[str, Tensor], scalar: int, others: str) -> Any:

    warn("diagnostics={name: tensor}", f"diagnostics=Diagnostics(scalars=..., {others}=...)")
    single = {name: value for name, value in table.items() if value.dim() == scalar}
    return _load_contract("Diagnostics")(
        **{"scalars": single, others: {name: table[name] for name in table.keys() - single.keys()}}
    )


ATTACK_SIGNATURE = (
    *("byzantine", "clients", "weights", "round", "streams", "reference", "rule", "f", "memory", "layout"),
    *("rule_memory", "root", "share", "receiver"),
)
"""The old constructor arguments of `AttackContext`."""

IN_CONTEXT = {
    row.old: row.new.removeprefix("context.") for row in OLD if (row.kind, row.of) == ("attribute", "AttackContext")
}
"""Old attribute of an `AttackContext` -> attribute of its context."""


def new_attack_context(attack_context: object, *args: Any, **arguments: Any) -> dict[str, Any] | None:
    """Translate the old constructor arguments of `AttackContext`; return None if they are current."""
    context_of = _load_contract("Context")

    if len(args) > 2 and not isinstance(args[2], context_of):
        arguments = {**dict(zip(ATTACK_SIGNATURE, args, strict=False)), **arguments}
    elif not IN_CONTEXT.keys() & arguments.keys():
        return None
    known = {IN_CONTEXT[name]: arguments.pop(name) for name in list(arguments) if name in IN_CONTEXT}
    if "context" in arguments:  # from `dataclasses.replace`
        return {**arguments, "context": replace(arguments["context"], **known)}
    return {**arguments, "context": context_of(**{"layout": Layout({}), **known})}


# Methods.

MOST_CLIENTS = 100
"""The maximum number of clients whose samples `findings` receives."""


def unused_of(method: Any) -> dict[str, str]:
    return {path: idle.why for idle in method.ignored_settings for path in idle.settings if idle.refused}


def exhibits(part: type) -> Any:
    def call_old(method: Any, state: Tensors, context: Any) -> list[Table]:
        if not context.last:  # findings describe the setup phase
            return []
        blocks = (context.block(client[None]) for client in context.honest[:MOST_CLIENTS])
        findings = method.findings(state, blocks, context.dataset.domain)
        rows = tuple((name, str(findings[name])) for name in findings)
        return [Table("findings", "Findings", ("of", "value"), rows)]

    return call_old


TRAITS = {row.old: row.new for row in OLD if row.of == "Traits"}
"""Old name of a trait -> its new name."""


def traits(part: type) -> Any:
    """Return the nearest inherited traits, overridden by the old class attributes of subclasses."""

    names = [row.old for row in OLD if (row.of, row.new) == ("Method", "traits")]
    values: dict[str, Any] = {}
    for each in part.__mro__:
        if "traits" in vars(each):
            return replace(vars(each)["traits"], **values)
        values = {**{TRAITS.get(name, name): vars(each)[name] for name in names if name in vars(each)}, **values}
    return _load_contract("Traits")(**values)


TRANSLATED = "translated"
"""The attribute that marks a function as the adapter of an old method."""


def log(part: type) -> Any:
    def call_old(method: Any) -> Any:

        return _load_contract("Log")(method.logged, method.replayed)

    vars(call_old)[TRANSLATED] = True
    return call_old


def state_evaluator(part: Any) -> Any:
    def call_old(method: Any) -> Any:

        own = part.state_evaluator(method) if hasattr(part, "state_evaluator") else None
        return replace(own or _load_contract("Evaluator")(lambda *_: {}, {}), generators=method.generators)

    vars(call_old)[TRANSLATED] = True
    return call_old


class _Trait:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, method: object, owner: Any) -> Any:
        return getattr(owner.traits, self._name)


class _NoQuestion:
    """The default of `Method.question`, which only a `TableQuery` has now."""

    def __get__(self, method: object, owner: type) -> str:
        if method is not None:  # tools read all members of a class
            warn("Method.question", "fedgen.contracts.table.TableQuery.question")
        return ""


def old_question(method: Any) -> str:
    """Return the question of a method that defines one without being a `TableQuery`, or ""."""
    return "" if isinstance(getattr_static(method, "question"), _NoQuestion) else method.question


class OldMethod:
    """The base-class methods that subclasses from earlier releases call through `super()`."""

    if not TYPE_CHECKING:
        question = _NoQuestion()

        def logged(self, state: Tensors) -> tuple[bytes, bytes]:
            warn("Method.logged", "Method.log().added")
            log = _call_inherited(self, "log")
            return (b"", b"") if log is None else log.added(state)

        def replayed(self, state: Tensors, log: bytes, last: int | None) -> Iterator[tuple[int, Tensors]]:
            warn("Method.replayed", "Method.log().replayed")
            known = _call_inherited(self, "log")
            return iter(()) if known is None else known.replayed(state, log, last)

        def generators(self, state: Tensors, client_state: Tensors) -> Any:
            warn("Method.generators", "Method.state_evaluator().generators")
            evaluator = _call_inherited(self, "state_evaluator")
            return None if evaluator is None else evaluator.generators(state, client_state)


for row in OLD:
    if (row.of, row.new) == ("Method", "traits"):
        setattr(OldMethod, row.old, _Trait(TRAITS.get(row.old, row.old)))


def _call_inherited(method: object, name: str) -> Any:
    """Call the nearest implementation of `name` that is not an adapter."""
    known = (vars(each)[name] for each in type(method).__mro__ if name in vars(each))
    return next(each for each in known if not hasattr(each, TRANSLATED))(method)


SAID = "said_of_samples"
"""The attribute of a mean that holds its per-sample values."""


def values_of(method: Any, state: Tensors, x: Tensor, y: Tensor, counts: Sequence[int] = ()) -> Tensors:
    """Return {metric: float64[..., s, ...]} for x[s, ...], y[s], broadcasting the means that old methods return.

    `counts` splits the samples into clients that are evaluated separately.
    """
    values: Tensors = method.evaluate(state, x, y)
    lead = state["model"].dim() - 1
    means = {name for name, value in values.items() if value.dim() == lead and not hasattr(value, SAID)}
    if means and len(counts) > 1:
        parts = [
            values_of(method, state, *part) for part in zip(x.split(list(counts)), y.split(list(counts)), strict=True)
        ]
        return {name: torch.cat([part[name] for part in parts], lead) for name in values}
    return {
        name: value[..., None].expand(*value.shape, len(y)) if name in means else getattr(value, SAID, value)
        for name, value in values.items()
    }


# RunInfo, which also had the model, the trainer and the server optimiser, and the fields of `TableInfo`.

LEARNER_SIGNATURE = ("clients", "input_shape", "classes", "model", "trainer", "server_optimizer", "streams")
"""The constructor arguments of `RunInfo` when it had the fields of a learner."""

TABLE_SIGNATURE = (
    *("clients", "input_shape", "targets", "streams", "weights", "rounds", "class_counts", "scaling"),
    *("repeatable_noise", "private", "cross_silo", "min_clients_per_sum", "schema", "suggested", "draft"),
    *("token_format", "embedded", "byzantine", "robust", "gossip", "noisy_updates"),
)
"""The constructor arguments of `RunInfo` when it had the fields of a table."""


class OldLearner:
    """The learner attributes that `RunInfo` used to have. They are dropped on pickling."""

    def __init__(self, model: object = None, trainer: object = None, optimizer: object = None) -> None:
        self._model = model
        self._trainer = trainer
        self.optimizer: Any = optimizer

    def __reduce__(self) -> tuple[type[OldLearner], tuple[()]]:
        return OldLearner, ()

    @lazy_property
    def model(self) -> Any:
        return _with_mixin(self._model, Averaging)

    @lazy_property
    def trainer(self) -> Any:
        return _with_mixin(self._trainer, Training)


def attach_old_learner(run_info: object, learner: Any) -> None:
    """Store the learner in a `RunInfo`, for its deprecated attributes `model`, `trainer` and `server_optimizer`."""
    vars(run_info)["_old_learner"] = OldLearner(learner.model, learner.trainer, learner.server_optimizer)


def new_run_info(run_info: object, *args: Any, **arguments: Any) -> dict[str, Any] | None:
    """Translate the old constructor arguments of `RunInfo`; return None if they are current."""
    with_classes = {**dict(zip(LEARNER_SIGNATURE, args, strict=False)), **arguments}
    if isinstance(with_classes.get("classes"), int):
        return _without_learner(run_info, with_classes)
    return _with_table({**dict(zip(TABLE_SIGNATURE, args, strict=False)), **arguments})


def _with_table(arguments: dict[str, Any]) -> dict[str, Any] | None:
    """Collect the arguments that describe a table in one `TableInfo`; return None if there are none."""
    of_table = {name: arguments.pop(name) for name in ("schema", "suggested", "draft") if name in arguments}
    if not of_table:
        return None
    if (table := arguments.get("table")) is not None:  # from `dataclasses.replace`
        of_table = vars(table) | of_table
    has_schema = of_table.get("schema") is not None
    return {**arguments, "table": _load_contract("TableInfo")(**of_table) if has_schema else None}


def schema_of(run_info: Any) -> object:
    return run_info.table and run_info.table.schema


def suggested_of(run_info: Any) -> object:
    return run_info.table and run_info.table.suggested


def draft_of(run_info: Any) -> object:
    return run_info.table and run_info.table.draft


def _without_learner(run_info: object, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the arguments of `LEARNER_SIGNATURE`, and keep the learner on the object."""
    from fedgen.contracts.targets import Targets

    vars(run_info)["_old_learner"] = OldLearner(arguments["model"], arguments["trainer"], arguments["server_optimizer"])
    names = tuple(map(str, range(arguments["classes"])))
    return {
        "clients": arguments["clients"],
        "input_shape": arguments["input_shape"],
        "targets": Targets("classes", len(names), names),
        "streams": arguments["streams"],
        "weights": torch.ones(arguments["clients"], dtype=torch.float64),
    }


def model_of(run_info: object) -> object:
    return _old_learner(run_info).model


def trainer_of(run_info: object) -> object:
    return _old_learner(run_info).trainer


def server_of(run_info: object) -> object:
    mark_used("federation.server_optimizer")
    return _old_learner(run_info).optimizer


def _old_learner(run_info: object) -> OldLearner:
    held: OldLearner = vars(run_info).get("_old_learner", OldLearner())
    if held.optimizer is None:
        raise AttributeError("this RunInfo has no learner; a field `learner` of a method gets it")
    return held


def _with_mixin(part: Any, more: type) -> object:
    made = copy(part)
    object.__setattr__(made, "__class__", type(type(part).__name__, (more, type(part)), {}))
    return made


class Averaging:
    """A model whose `evaluate` returns means over the samples."""

    def evaluate(self, rows: Tensor, x: Tensor, y: Tensor) -> Tensors:
        said: Tensors = super().evaluate(rows, x, y)  # type: ignore[misc]
        means = {name: value.flatten(rows.dim() - 1).mean(-1) for name, value in said.items()}
        for name, mean in means.items():
            setattr(mean, SAID, said[name])
        return means


class Training:
    """A trainer with the old result: the client state as `optimizer_state`, and one loss per client."""

    def train(self, *args: Any, **given: Any) -> Any:
        trained = super().train(*args, **given)  # type: ignore[misc]
        changed = copy(trained)
        object.__setattr__(changed, "optimizer_state", trained.client_state)
        object.__setattr__(changed, "losses", trained.losses.sum(1))
        return changed


# Partitions, which had a second function for samples of several domains.


def split(part: type) -> Any:
    plain: Callable[..., Any] = getattr(part, "split", None)  # type: ignore[assignment]

    def split_all(partition: Any, labels: Any, clients: int, generator: Any, domain: Any = None) -> Any:
        if domain is None:
            return plain(partition, labels, clients, generator)
        return partition.split_domains(labels, domain, clients, generator)

    return split_all
