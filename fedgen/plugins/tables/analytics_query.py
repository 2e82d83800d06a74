"""Federated analytics: one statistical query over the rows of all participants."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from math import sqrt
from typing import Annotated, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from fedgen.contracts import Block, Broadcast, Inbox, Method, PrivacyCost, ReportContext, RunInfo, Update
from fedgen.contracts.method import Traits
from fedgen.contracts.table import TableQuery
from fedgen.contracts.targets import TargetKind
from fedgen.errors import SettingError, suggest
from fedgen.exhibits import ReportItem, Table
from fedgen.ggeur.setup_exchange import sample_indices_of, take_to_host
from fedgen.machine.device import on_host
from fedgen.machine.exact_noise import add_noise
from fedgen.parameters import Array, Layout, Tensors
from fedgen.plugins.tables.cells import cells_of, conditions_of
from fedgen.plugins.tables.declared.private_runs import check_declared
from fedgen.plugins.tables.declared.schema_keys import table_setting
from fedgen.plugins.tables.rules import Condition
from fedgen.plugins.tables.schema import Column, Schema, schema_of
from fedgen.privacy.accountant import multiplier_for
from fedgen.privacy.fixed_point import STEP
from fedgen.privacy.noise import normal_of
from fedgen.privacy.small_groups import isolates_few_rows
from fedgen.registry import register
from fedgen.settings.idle import TRAINS_NO_MODEL

ANSWER = "answer"
"""The name of the report item with the answer."""

BINS = 10
"""The number of histogram bins of a numeric column."""

Cells = Mapping[str, Array]


class Summary(ABC):
    """The `size` sums over rows that answer a query, with their L2 `sensitivity` and the answer's column `heads`."""

    heads: tuple[str, ...]
    size: int
    sensitivity: float = 1.0

    @abstractmethod
    def sums(self, cells: Cells) -> Array:
        """Return the sums float64[size] over {column: cells[n]}."""

    @abstractmethod
    def answers(self, sums: Array) -> Iterator[tuple[str | float | None, ...]]:
        """Yield the lines of the answer from sums[size]."""

    def without_small_groups(self, cells: Cells, rows: int, smallest: int) -> Array:
        """Return the sums, with 0 for groups of fewer than `smallest` rows.

        The server knows the participant's number of `rows`, so either none or at least `smallest` may be in no sum.
        """
        sums = self.sums(cells)
        sums[sums < smallest] = 0
        if 0 < rows - sums.sum() < smallest:
            sums[np.where(sums > 0, sums, np.inf).argmin()] = 0
        return sums


class Count(Summary):
    """The number of rows."""

    heads = ("rows",)
    size = 1

    def sums(self, cells: Cells) -> Array:
        return np.array([len(next(iter(cells.values())))], np.float64)

    def answers(self, sums: Array) -> Iterator[tuple[str | float | None, ...]]:
        yield (round(sums[0]),)


class Frequencies(Summary):
    """A histogram of a column, with `BINS` bins for numbers."""

    def __init__(self, column: Column) -> None:
        self.heads = (column.name, "rows")
        self._column = column
        low, high = column.low, column.high
        self._edges = None if column.categories or low is None or high is None else np.linspace(low, high, BINS + 1)
        edges = () if self._edges is None else self._edges.tolist()
        between = [f"{first:g} to {last:g}" for first, last in pairwise(edges)]
        self._names = [*(column.categories or between), "missing"]
        self.size = len(self._names)

    def sums(self, cells: Cells) -> Array:
        values = cells[self._column.name]
        if self._edges is None:
            rows = Counter(values.tolist())
            counts = [rows.pop(name, 0) for name in self._names[:-1]]  # a row counts once, whatever the names
        else:
            counts = np.histogram(values[~np.isnan(values)], self._edges)[0].tolist()
        return np.array([*counts, len(values) - sum(counts)], np.float64)

    def answers(self, sums: Array) -> Iterator[tuple[str | float | None, ...]]:
        yield from zip(self._names, np.rint(sums).astype(np.int64).tolist(), strict=True)


class Numbers(Summary):
    """Sums over numeric columns, scaled to -1 .. 1, so that one row changes a sum by at most 1."""

    joint = False  # whether the sums have products of different columns

    def __init__(self, columns: Sequence[Column]) -> None:
        for column in columns:
            if column.low is None or column.high is None or column.categories or column.kind == "date":
                raise SettingError(
                    f"training.method 'question': column {column.name!r} has no numbers; choose another one"
                )
        self._columns = columns
        self._middles = np.array([(column.low + column.high) / 2 for column in columns])  # type: ignore[operator]
        self._halves = np.array([(column.high - column.low) / 2 or 1.0 for column in columns])  # type: ignore[operator]

    @abstractmethod
    def groups(self, sums: Array) -> Array:
        """Return the number of rows [size] behind each sum."""

    @abstractmethod
    def counted(self, cells: Cells) -> Array:
        """Return the mask bool[n, k] of the rows that count in each column's sums."""

    def without_small_groups(self, cells: Cells, rows: int, smallest: int) -> Array:
        """Suppress small groups. If only a few rows are excluded, exclude more, spread evenly over the file."""
        thinned = {}
        for column, is_counted in zip(self._columns, self.counted(cells).T, strict=True):
            thinned[column.name] = values = cells[column.name].astype(np.float64)
            counted_rows = np.flatnonzero(is_counted)
            if len(counted_rows) and 0 < (excluded := rows - len(counted_rows)) < smallest:
                values[counted_rows[np.linspace(0, len(counted_rows) - 1, smallest - excluded).astype(np.int64)]] = (
                    np.nan
                )
        scaled, counted = self._scale_columns(thinned), self.counted(thinned)
        for index, column in enumerate(self._columns):
            summed = scaled[counted[:, index]]
            if isolates_few_rows(summed if self.joint else summed[:, [index]], smallest):
                thinned[column.name][:] = np.nan
        sums = self.sums(thinned)
        return np.where(self.groups(sums) >= smallest, sums, 0.0)

    def _scale_columns(self, cells: Cells) -> Array:
        """Return the k columns as [n, k] in -1 .. 1, with NaN where missing."""
        values = np.stack([cells[column.name].astype(np.float64) for column in self._columns], 1)
        scaled: Array = np.clip((values - self._middles) / self._halves, -1, 1)
        return scaled


class Means(Numbers):
    """The mean and standard deviation of each column."""

    heads = ("column", "mean", "standard deviation", "rows")

    def __init__(self, columns: Sequence[Column]) -> None:
        super().__init__(columns)
        self.size = 3 * len(columns)
        self.sensitivity = sqrt(self.size)

    def sums(self, cells: Cells) -> Array:
        scaled = self._scale_columns(cells)
        return np.concatenate([(~np.isnan(scaled)).sum(0), np.nansum(scaled, 0), np.nansum(scaled**2, 0)])

    def groups(self, sums: Array) -> Array:
        return np.tile(sums[: len(self._columns)], 3)

    def counted(self, cells: Cells) -> Array:
        return np.asarray(~np.isnan(self._scale_columns(cells)))

    def answers(self, sums: Array) -> Iterator[tuple[str | float | None, ...]]:
        count, first, second = sums.reshape(3, -1)
        with np.errstate(invalid="ignore", divide="ignore"):
            means = first / count
            deviations = np.sqrt(np.maximum(second / count - means**2, 0))
        values = means * self._halves + self._middles, deviations * self._halves, count
        for column, mean, deviation, rows in zip(self._columns, *values, strict=True):
            known = rows >= 1
            yield (
                column.name,
                _four_digits(mean) if known else None,
                _four_digits(deviation) if known else None,
                round(rows),
            )


class Correlation(Numbers):
    """The correlation of two columns, over the rows that have both."""

    heads = ("columns", "correlation", "rows")
    size = 6
    sensitivity = sqrt(6)
    joint = True

    def sums(self, cells: Cells) -> Array:
        scaled = self._scale_columns(cells)
        x, y = scaled[~np.isnan(scaled).any(1)].T
        return np.array([len(x), x.sum(), y.sum(), (x * x).sum(), (y * y).sum(), (x * y).sum()])

    def groups(self, sums: Array) -> Array:
        return np.full(self.size, sums[0])

    def counted(self, cells: Cells) -> Array:
        return np.repeat(~np.isnan(self._scale_columns(cells)).any(1, keepdims=True), 2, 1)

    def answers(self, sums: Array) -> Iterator[tuple[str | float | None, ...]]:
        count, x, y, xx, yy, xy = sums
        spread = (count * xx - x * x) * (count * yy - y * y)
        value = (count * xy - x * y) / sqrt(spread) if count >= 1 and spread > 0 else None
        names = " and ".join(column.name for column in self._columns)
        yield names, None if value is None else _four_digits(min(1.0, max(-1.0, value))), round(count)


def _four_digits(value: float) -> float:
    return float(f"{value:.4g}")


Statistic = Literal["count", "mean", "histogram", "correlation"]


@register("method", "question")
@dataclass(frozen=True, kw_only=True)
class Question(TableQuery, Method):
    """Federated analytics: computes counts, means, histograms or a correlation; nothing is trained.

    Every participant sends sums over its rows. With `epsilon`, what the server sees is (epsilon, delta)-differentially
    private for every row. Without it, each participant withholds groups of fewer than `smallest` rows. Raises
    SettingError if the samples are not rows of a table, or the columns do not fit the question.

    Source: none; these are standard statistics.
    """

    run_info: RunInfo
    ask: Annotated[Statistic, Field(description="statistic to compute")] = "count"
    columns: Annotated[tuple[str, ...], Field(strict=False, description="columns of the statistic")] = ()
    where: Annotated[
        tuple[str, ...], Field(strict=False, description='conditions that select the rows, such as "age >= 60"')
    ] = ()
    epsilon: Annotated[
        Annotated[float, Field(gt=0)] | Literal["none"],
        Field(description="epsilon of row-level differential privacy; none: no noise"),
    ] = "none"
    delta: Annotated[float, Field(gt=0, lt=1, description="delta of (epsilon, delta)-differential privacy")] = 1e-5
    smallest: Annotated[
        int, Field(ge=2, description="without an epsilon: minimum size of a group that is reported")
    ] = 10
    modes: ClassVar[frozenset[str]] = frozenset({"star"})
    target_types: ClassVar[tuple[TargetKind, ...]] = ("classes", "numbers")
    traits: ClassVar[Traits] = Traits(gradients=False, one_shot=True)
    ignored_settings = (TRAINS_NO_MODEL,)
    setup_rounds: ClassVar[int] = 1
    setup_protected: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.run_info.table is None:
            raise SettingError(
                f"training.method 'question' needs a table, and the data set is not one; set "
                f"{table_setting(self.run_info.cross_silo)}"
            )
        _ = self.summary, self.conditions

    def check_new_run(self) -> None:
        if self.private:
            check_declared(self.run_info, "training.method 'question'", "leave its epsilon out")

    @property
    def private(self) -> bool:
        return self.epsilon != "none"

    @property
    def schema(self) -> Schema:
        return schema_of(self.run_info.table)

    @cached_property
    def summary(self) -> Summary:
        known = {column.name: column for column in self.schema.columns if column.role in ("feature", "target")}
        for name in self.columns:
            if name not in known:
                raise SettingError(f"training.method 'question': no column {name!r}; {suggest(name, known)}")
        columns = [known[name] for name in self.columns]
        needed = {"count": 0, "histogram": 1, "correlation": 2}.get(self.ask, max(1, len(columns)))
        if len(columns) != needed:
            raise SettingError(
                f"training.method 'question': {self.ask!r} needs {needed} columns, but {len(columns)} are given"
            )
        if self.ask == "count":
            return Count()
        if self.ask == "histogram":
            return Frequencies(columns[0])
        return Means(columns) if self.ask == "mean" else Correlation(columns)

    @cached_property
    def conditions(self) -> tuple[Condition, ...]:
        return conditions_of(self.where, self.schema)

    @property
    def each(self) -> bool:
        """Whether the answer of every participant is reported, beside that of all."""
        return not self.run_info.min_clients_per_sum and (self.run_info.cross_silo or not self.private)

    @property
    def layout(self) -> Layout:
        """The sums of all and, where they are reported, of each participant."""
        return Layout({"answers": (1 + self.run_info.clients * self.each, self.summary.size)}, torch.float64)

    def initial_state(self, replica: int) -> Tensors:
        return {"model": torch.zeros(self.layout.size, dtype=torch.float64)}

    def broadcast(self, state: Tensors, round: int) -> Broadcast:
        return Broadcast(
            state["model"][:0],
            Layout({"sums": (self.summary.size,)}, torch.float64),
            phase="question",
            reduce="gather" if self.each else "sum",
            everyone=True,
        )

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        rows = torch.from_numpy(
            np.stack([self._sums(*take_to_host(block.samples, places)) for places in sample_indices_of(block)])
        )
        if self.private:
            normal = normal_of(self.run_info, "question", block.round, block.clients, rows.shape[1])
            deviation = self._multiplier * self.summary.sensitivity / sqrt(self._noise_shares)
            rows = add_noise(rows, deviation, normal, STEP if self.run_info.min_clients_per_sum else 0.0)
        return Update(rows.to(block.start.device), torch.ones(len(rows), dtype=torch.float64))

    def _sums(self, x: Tensor, y: Tensor) -> Array:
        """Return one participant's sums over the rows that satisfy the conditions."""
        features = (x if self.run_info.scaling is None else self.run_info.scaling.restored(x)).numpy()
        cells = cells_of(self.schema, features, y.numpy())
        selected = np.ones(len(y), np.bool_)
        for condition in self.conditions:
            selected &= condition.holds(cells)[0]
        chosen = {name: each[selected] for name, each in cells.items()}
        if self.private:
            return self.summary.sums(chosen)
        return self.summary.without_small_groups(chosen, len(y), self.smallest)

    @cached_property
    def _multiplier(self) -> float:
        return multiplier_for(float(self.epsilon), self.delta)

    @property
    def _noise_shares(self) -> int:
        """The number of participants whose noise shares add up to the full noise."""
        return 1 if self.run_info.shows_rows else self.run_info.noise_shares

    def planned(self, round: int) -> tuple[PrivacyCost, ...]:
        return (PrivacyCost("the answer", self._multiplier),) if self.private and round < 0 else ()

    def spent(self, broadcast: Broadcast, inbox: Inbox) -> tuple[PrivacyCost, ...]:
        if not self.private:
            return ()
        participation = 1.0 if self.run_info.shows_rows else len(inbox.clients) / self.run_info.noise_shares
        return (PrivacyCost("the answer", self._multiplier * sqrt(participation)),) if participation else ()

    def server_update(self, state: Tensors, inbox: Inbox, round: int) -> Tensors:
        answers = torch.zeros(self.layout.shapes["answers"], dtype=torch.float64)
        if self.each:
            assert inbox.updates is not None
            answers[1 + inbox.clients] = on_host(inbox.updates.collect()).double()
            answers[0] = answers[1:].sum(0)
        else:
            answers[0] = on_host(inbox.aggregate)
        return {**state, "model": answers.flatten()}

    def evaluate(self, state: Tensors, x: Tensor, y: Tensor) -> Tensors:
        """Return no metrics, as no model is trained."""
        return {}

    def exhibits(self, state: Tensors, context: ReportContext) -> Sequence[ReportItem]:
        answers = self.layout.view(on_host(state["model"]))["answers"].numpy()
        participants = ["all", *(context.names or map(str, range(self.run_info.clients)))][: len(answers)]
        lines = [
            (name, *line)
            for name, sums in zip(participants, answers, strict=True)
            for line in self.summary.answers(sums)
        ]
        suppressed = f"under {self.smallest}" if self.ask == "count" and not self.where else "withheld"
        table_rows = tuple((*line, suppressed if not rows and not self.private else rows) for *line, rows in lines)
        return [
            Table(
                ANSWER,
                "Answer",
                ("participant", *self.summary.heads),
                table_rows,
                caption=f"{self.question}. {self._protection_note}",
            )
        ]

    @property
    def _protection_note(self) -> str:
        """A sentence on how single rows are protected."""
        if self.private:
            return "With noise; the ledger of the run has its epsilon."
        return (
            f"Each participant leaves out groups of fewer than {self.smallest} rows, and others that would reveal them."
        )

    @property
    def question(self) -> str:
        about = f" of {' and '.join(self.columns)}" if self.columns else " of rows"
        where = f" where {' and '.join(map(str, self.conditions))}" if self.conditions else ""
        return f"{self.ask.capitalize()}{about}{where}"
