"""The table [sweep] of an experiment file: which settings vary, and how."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Annotated, Any, Literal, Self, TypeGuard

from pydantic import AfterValidator, BeforeValidator, Field, ValidationError, model_validator

from fedgen.basics.json_types import Table
from fedgen.errors import SettingError, suggest
from fedgen.files.keys import paths
from fedgen.server.compare.labels import ends_in, find_keys, heads_of, short_names
from fedgen.server.compare.scales import Axis, Sides
from fedgen.server.early_stopping import complaint
from fedgen.settings.choice import Count, Section, conflict
from fedgen.settings.experiment import parts_first, set_in
from fedgen.settings.explain import explain
from fedgen.settings.old_keys import check_agreement, new_path

SEED, LABEL = "experiment.seed", "experiment.label"
VARYING = ("grid", "zip", "list", "random")
"""The keys of [sweep] whose tables define what varies."""


def flat(table: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield the (dotted key, value) pairs of nested tables. A component's table and a range count as single values.

    >>> dict(flat({"training": {"epochs": 2, "optimizer": {"name": "adam", "lr": 0.1}}}))
    {'training.epochs': 2, 'training.optimizer': {'name': 'adam', 'lr': 0.1}}
    """
    yield from paths(
        table, lambda path, inner: not inner or (path != "experiment" and not {"name", "low"}.isdisjoint(inner))
    )


def _flatten_keys(value: object) -> object:
    if not isinstance(value, Mapping):
        return value
    settings = dict(flat(value))
    check_agreement(settings)
    return {LABEL if key == "label" else new_path(key): each for key, each in settings.items()}


def _wrap_table(value: object) -> object:
    return [value] if isinstance(value, Mapping) else value


def _check_values(value: object) -> object:
    table = _flatten_keys(value)
    for key, values in table.items() if isinstance(table, Mapping) else ():
        if not isinstance(values, list) or not values:
            raise conflict(f"sweep: {key}: expected a list of values, got {values!r}")
    return table


def _texts(value: object, above: str = "") -> dict[str, str]:
    """Flatten nested tables to {dotted key or KEY.values.VALUE: text on one line}. KEY.name stands for KEY."""
    if isinstance(value, Mapping):
        inner = [_texts(each, f"{above}.{key}" if above else str(key)) for key, each in value.items()]
        return {path: text for texts in inner for path, text in texts.items()}
    if not isinstance(value, str) or not above:
        raise conflict(f"sweep.labels{above and f'.{above}'}: expected a text, got {value!r}")
    return {new_path(above.removesuffix(".name")): " ".join(value.split())}


Values = Annotated[dict[str, list[object]], BeforeValidator(_check_values)]
"""The values that each dotted key takes."""

Texts = Annotated[dict[str, str], BeforeValidator(_texts)]
"""The display name of each dotted key, suffix of one, or KEY.values.VALUE."""

Settings = Annotated[Table, BeforeValidator(_flatten_keys)]
"""{dotted key: value}."""


NewPath = Annotated[str, AfterValidator(new_path)]
ManyValues = Annotated[tuple[Values, ...], Field(strict=False), BeforeValidator(_wrap_table)]
ManySettings = Annotated[tuple[Settings, ...], Field(strict=False), BeforeValidator(_wrap_table)]
Cost = Literal["rounds", "updates", "upload", "bytes", "time"]
Seeds = Count | Annotated[list[Annotated[int, Field(ge=0)]], Field(min_length=1)] | None


class Random(Section):
    """A random search. Every further key is a setting, with a range { low, high, log } or a list to choose from."""

    count: Count = Field(description="number of points of the random search")
    seed: int = Field(0, ge=0, description="seed of the draws; a larger count keeps the first points")
    draws: Settings = Field(default_factory=dict, description="ranges, or lists to choose from, by dotted key")

    @model_validator(mode="before")
    @classmethod
    def _gather(cls, value: object) -> object:
        if not isinstance(value, Mapping):
            return value
        own = {key: item for key, item in value.items() if key in ("count", "seed")}
        return {**own, "draws": {key: item for key, item in value.items() if key not in own}}

    @model_validator(mode="after")
    def _ranges(self) -> Self:
        if not self.draws:
            raise conflict("sweep.random: name a setting to draw, such as training.optimizer.lr")
        for key, drawn in self.draws.items():
            if not (isinstance(drawn, list) and drawn) and not isinstance(drawn, Mapping):
                raise conflict(f"sweep.random.{key}: expected {{ low = ..., high = ... }} or a list, got {drawn!r}")
            if isinstance(drawn, Mapping):
                _check_range(key, drawn)
        return self


def _check_range(key: str, drawn: Mapping[str, object]) -> None:
    low = drawn.get("low")
    high = drawn.get("high")
    known = not drawn.keys() - {"low", "high", "log"} and isinstance(drawn.get("log", False), bool)
    if not known or not _is_number(low) or not _is_number(high) or low >= high:
        raise conflict(
            f"sweep.random.{key}: expected two numbers low < high, and log = true for a logarithmic range; got "
            f"{dict(drawn)!r}"
        )
    if drawn.get("log") and low <= 0:
        raise conflict(f"sweep.random.{key}: a logarithmic range begins above 0, got low = {low}")


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float) and not isinstance(value, bool)


class When(Section):
    """Conditional settings: runs that match `case` also get `set`."""

    case: Settings = Field(description="settings that a run must have; a list matches any of its values")
    set: Settings = Field(description="settings that such runs get")


ManyRules = Annotated[tuple[When, ...], Field(strict=False), BeforeValidator(_wrap_table)]


class SelectSection(Section):
    """Hyperparameter selection: for every combination of the other settings, report the best runs on validation."""

    on: str = Field("validation_accuracy", description="validation metric; its mean over the seeds decides")
    over: Annotated[tuple[NewPath, ...], Field(strict=False, min_length=1)] = Field(
        description="hyperparameters that are selected, such as training.optimizer.lr"
    )
    rounds: Count | None = Field(None, description="number of rounds to which only the selected runs are continued")

    @model_validator(mode="after")
    def _not_on_test(self) -> Self:
        if wrong := complaint(self.on):
            raise conflict(f"sweep.select.{wrong}")
        return self


class Sweep(Section):
    """The table [sweep]. Every combination of grid, zip, list, random and seeds is one run."""

    seeds: Seeds = Field(None, description="number of seeds, counted from 0, or a list of seeds")
    grid: Values = Field(
        default_factory=dict, description="grid search: lists of values, of which every combination is run"
    )
    zip: ManyValues = Field((), description="lists of equal length, whose values are paired by position")
    list: ManySettings = Field((), description="explicit combinations of settings, one table each")
    random: Random | None = Field(None, description="random search: settings that are drawn from ranges")
    when: ManyRules = Field((), description="conditional settings; runs that become equal are run once")
    skip: ManySettings = Field((), description="combinations to skip; a list matches any of its values")
    select: SelectSection | None = Field(None, description="select hyperparameters by a validation metric")
    labels: Texts = Field(default_factory=dict, description="display names of settings and values in tables and plots")
    metrics: Annotated[tuple[str, ...], Field(strict=False)] = Field(
        (), description="metrics of the tables and plots; also upload_MB, memory_MB and membership_auc"
    )
    against: Annotated[tuple[Cost, ...], Field(strict=False)] = Field(
        (), description="costs against which the metrics are drawn"
    )
    target: float | None = Field(
        None, allow_inf_nan=False, description="value of the first metric; the table has the costs of reaching it"
    )
    rows: str | None = Field(None, description="setting for the rows of heat maps, or several: KEY+KEY")
    columns: str | None = Field(None, description="setting for the columns of heat maps")

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        for together in self.zip:
            lengths = {key: len(values) for key, values in together.items()}
            if len(set(lengths.values())) > 1:
                counts = ", ".join(f"{key} has {count}" for key, count in lengths.items())
                raise conflict(f"sweep.zip: the lists must have equal lengths; {counts}")
        named = [key for keys in self.axes for key in keys]
        if twice := sorted({key for key in named if named.count(key) > 1}):
            raise conflict(f"sweep: {twice[0]} varies in two places; keep one of them")
        if self.select and (missing := [key for key in self.select.over if key not in named]):
            raise conflict(f"sweep.select.over: {missing[0]} does not vary; name one of {', '.join(named)}")
        if self.select and self.select.rounds and "federation.rounds" in named:
            raise conflict("sweep.select.rounds: federation.rounds varies; give all runs the same number to choose by")
        if both := set(self.sides.rows) & set(self.sides.columns):
            raise conflict(f"sweep.columns: {both.pop()} is the setting of the rows already; name another one")
        return self

    @property
    def sides(self) -> Sides:
        return Sides(self._side("rows", self.rows), self._side("columns", self.columns))

    def _side(self, name: str, words: str | None) -> Axis:
        """Return the dotted keys of the settings that `words` names by key, suffix or heading."""
        varying = [key for keys in self.axes for key in keys if key != SEED]
        heads = heads_of(varying, [])
        keys_of_side = []
        for word in [] if words is None else words.split("+"):
            keys = find_keys(word, heads)
            if len(keys) != 1:
                raise conflict(
                    f"sweep.{name}: {word!r} is not a setting that varies; "
                    f"{suggest(word, short_names(varying).values())}"
                )
            keys_of_side += keys
        return tuple(keys_of_side)

    @property
    def axes(self) -> tuple[tuple[str, ...], ...]:
        """The keys that vary, grouped if they vary together. The listed cases come first, and the seeds last."""
        single = [(key,) for key in self.grid]
        joint = [tuple(together) for together in self.zip]
        cases = [tuple(dict.fromkeys(key for case in self.list for key in case))] if self.list else []
        drawn = [tuple(self.random.draws)] if self.random else []
        return (*cases, *single, *joint, *drawn, *([(SEED,)] if self.seeds is not None else []))


def parse_sweep(table: object, source: str) -> Sweep:
    """Validate the table [sweep] of a file. Raises SettingError."""
    if not isinstance(table, Mapping):
        raise SettingError(f"{source}: sweep: expected a table, got {table!r}")
    try:
        return Sweep.model_validate(dict(table))
    except ValidationError as error:
        lines = [line if line.startswith("sweep") else f"sweep.{line}" for line in explain(error, Sweep, of="sweep")]
        raise SettingError("\n".join(f"{source}: {line}" for line in lines)) from error


def settings_of(sweep: Mapping[str, object]) -> Iterator[str]:
    """Yield the dotted keys, as written, of all settings that a file's table [sweep] names."""
    rules = [rule.get(part) for rule in _tables(sweep.get("when")) for part in ("case", "set")]
    for part in (*(sweep.get(name) for name in (*VARYING, "skip")), *rules, sweep.get("labels")):
        yield from (key for table in _tables(part) for key, _ in flat(table))


def override_sweep(
    tables: Mapping[str, Any], values: Mapping[str, Sequence[object]], seeds: int | Sequence[int] | None = None
) -> Table:
    """Apply `--set` and `--seeds` to a file's tables: a single value is set, and several vary (except in [sweep])."""
    values = dict(values)
    tables = {**tables, "sweep": deepcopy(tables.get("sweep", {}))}
    for key in [key for key in values if key.startswith("sweep.")]:
        given = values.pop(key)
        set_in(tables, key, given[0] if len(given) == 1 else list(given))
    check_agreement(values)
    single = {key: choices[0] for key, choices in values.items() if len(choices) == 1}
    sweep = _without(tables.get("sweep", {}), set(map(new_path, values)), set(map(new_path, single)))
    varying = {new_path(key) for part in VARYING for table in _tables(sweep.get(part)) for key, _ in flat(table)}
    inside = {  # parameters of a component that varies
        key for key in single if any(new_path(key).startswith(f"{other}.") for other in varying)
    }
    several = {key: list(choices) for key, choices in values.items() if len(choices) > 1 or key in inside}
    sweep["grid"] = {**sweep.get("grid", {}), **several}
    if seeds is not None:
        sweep["seeds"] = seeds
    changed = deepcopy({name: table for name, table in tables.items() if name != "sweep"})
    for key, value in parts_first(single).items():
        if key not in inside:
            set_in(changed, key, value)
    return {**changed, "sweep": sweep}


def _tables(part: object) -> list[Mapping[str, object]]:
    """Return one or several tables of [sweep] as a list. Other values are refused later."""
    return [each for each in (part if isinstance(part, list) else [part]) if isinstance(each, Mapping)]


def _without(sweep: Mapping[str, object], keys: Collection[str], fixed: Collection[str]) -> Table:
    """Remove these dotted keys from what varies in [sweep], and the `fixed` ones from select, rows and columns."""
    remaining = dict(sweep)
    for part in VARYING:
        if tables := _tables(sweep.get(part)):
            kept = [{key: value for key, value in flat(table) if new_path(key) not in keys} for table in tables]
            # these keys of `random` are not settings
            with_settings = [table for table in kept if table.keys() - {"count", "seed"}]
            remaining[part] = (kept if part == "list" else with_settings) if with_settings else []
            if not isinstance(sweep[part], list):
                remaining[part] = with_settings[0] if with_settings else None
    select = remaining.get("select")
    if isinstance(select, Mapping) and isinstance(select.get("over"), list):
        over = [key for key in select["over"] if new_path(key) not in fixed]
        remaining["select"] = {**select, "over": over} if over else None
    for side in ("rows", "columns"):
        words = str(remaining.get(side) or "").split("+")
        if any(ends_in(key, new_path(word.strip())) for key in fixed for word in words):
            remaining[side] = None
    return {key: value for key, value in remaining.items() if value is not None}
