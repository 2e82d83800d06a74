"""Every rule as a strategy of Flower: robust aggregation for an unmodified ClientApp.

Importing this module imports flwr; nothing else of fedgen does.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from logging import INFO, WARNING
from math import inf
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgen.aggregation.admission import WEIGHT_LIMIT, Limits, decide
from fedgen.aggregation.aggregate import rule_of
from fedgen.contracts import Context
from fedgen.old_names import with_old_members
from fedgen.parameters import Array, Layout, Tensors
from fedgen.rows import LocalRows
from fedgen.streams import Streams

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # flwr's own imports
    from flwr.app import Array as SentArray
    from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import FedAvg
    from flwr.supercore import log

Summary = Callable[[list[RecordDict], str], MetricRecord]
"""A function of the user's own, as FedAvg takes one: (contents of replies, name of the weight) -> metrics."""


def reported(
    replies: Sequence[Message], weight: str, weighted: bool, summarise: Summary | None = None, robust: bool = False
) -> MetricRecord | None:
    """Return the result of `summarise`, else every metric's mean, or its median if `robust`; None without replies.

    weight: name of the metric that counts samples, by which the mean is weighted if `weighted`. Metrics are those that
    most nodes report; a node that lacks one, or has no valid weight, is left out, with a line in the log.
    """
    replies = _once(replies)
    shapes_of_replies = [_shapes(reply.content) for reply in replies]
    most = Counter(item for shapes in shapes_of_replies for item in shapes.items())
    common = {name: shape for (name, shape), times in most.items() if 2 * times > len(replies)}
    for name in sorted({name for shapes in shapes_of_replies for name in shapes} - common.keys()):
        log(WARNING, "\t> Metrics without %r, which few nodes report", name)
    valid = []
    for reply, shapes in zip(replies, shapes_of_replies, strict=True):
        wrong = next(
            (f"reports no {name!r} as the others do" for name in common if shapes.get(name) != common[name]), ""
        )
        if not wrong and weighted and not 0 <= _weight(reply.content, weight) <= WEIGHT_LIMIT:
            wrong = f"has no valid number {weight!r} among its metrics"
        if wrong:
            log(WARNING, "\t> Metrics without node %d, which %s", reply.metadata.src_node_id, wrong)
        else:
            valid.append(reply.content)
    if summarise is not None and valid:
        return summarise(valid, weight)
    if robust and valid:
        return MetricRecord({name: _median(valid, name) for name in common})
    shares = np.array([_weight(content, weight) if weighted else 1.0 for content in valid])
    if not shares.any():
        return None
    return MetricRecord(
        {name: _mean(valid, name, np.ones_like(shares) if name == weight else shares) for name in common}
    )


def _once(replies: Sequence[Message]) -> list[Message]:
    """The first reply of every node."""
    first: dict[int, Message] = {}
    for reply in replies:
        if first.setdefault(reply.metadata.src_node_id, reply) is not reply:
            log(WARNING, "\t> Metrics without a second reply of node %d", reply.metadata.src_node_id)
    return list(first.values())


def _mean(contents: Sequence[RecordDict], name: str, shares: Array) -> float | list[float]:
    mean = np.average([_metrics(content)[name] for content in contents], axis=0, weights=shares)
    return [float(value) for value in mean] if np.ndim(mean) else float(mean)


def _median(contents: Sequence[RecordDict], name: str) -> float | list[float]:
    """NaN sorts last and so counts as an extreme value, whereas one of them would make `np.median` NaN."""
    ordered = np.sort(np.array([_metrics(content)[name] for content in contents], dtype=np.float64), axis=0)
    median: float | list[float] = ordered[(len(ordered) - 1) // 2 : len(ordered) // 2 + 1].mean(0).tolist()
    return median


def _metrics(content: RecordDict) -> MetricRecord:
    return next(iter(content.metric_records.values()), MetricRecord())


def _shapes(content: RecordDict) -> dict[str, tuple[int, ...]]:
    """{metric: shape}, () of a number."""
    return {name: np.shape(value) for name, value in _metrics(content).items()}


def _weight(content: RecordDict, name: str) -> float:
    """NaN where it is no number."""
    value = _metrics(content).get(name)
    return float(value) if isinstance(value, int | float) else np.nan


@with_old_members
@dataclass(frozen=True)
class Model:
    """The arrays that a round starts from: floating-point arrays as one row, others unchanged.

    Arrays named running_... are statistics, which do not affect the decisions of a rule. An array that is not finite,
    such as a mask of -inf, is a constant.
    """

    arrays: ArrayRecord
    layout: Layout
    row: Tensor

    @classmethod
    def of(cls, arrays: ArrayRecord) -> Model:
        values = {name: array.numpy() for name, array in arrays.items() if _floating(array)}
        values = {name: value for name, value in values.items() if np.isfinite(value).all()}
        dtype = torch.float64 if any(value.dtype == np.float64 for value in values.values()) else torch.float32
        layout = Layout.of_state({name: value.shape for name, value in values.items()}, dtype)
        return cls(arrays, layout, _flat(layout, values))

    def difference(self, arrays: ArrayRecord) -> Tensor:
        """The update of a client as a row.

        Raises ValueError for arrays that cannot be decoded, or have other names, shapes or dtypes.
        """
        if set(arrays) != set(self.arrays):
            odd = sorted(set(arrays) ^ set(self.arrays))
            raise ValueError(f"arrays have other names than the model: {', '.join(odd[:3])}")
        values = {}
        for name, array in arrays.items():
            wanted = self.arrays[name]
            try:
                values[name] = value = array.numpy()
            except Exception as error:  # what a sender says of its bytes may be wrong in any way
                raise ValueError(f"array {name!r} cannot be decoded ({type(error).__name__}: {error})") from error
            if value.shape != tuple(wanted.shape) or str(value.dtype) != wanted.dtype:
                raise ValueError(f"array {name!r} is {value.dtype}{value.shape}, not {wanted.dtype}{wanted.shape}")
        return _flat(self.layout, {name: values[name] for name in self.layout.shapes}) - self.row

    def apply_update(self, update: Tensor) -> ArrayRecord:
        """The arrays after an aggregated update."""
        views = self.layout.view(self.row + update)
        for name in self.layout.variances:
            views[name].clamp_(min=0)
        return ArrayRecord(
            {
                name: SentArray(views[name].numpy().astype(array.dtype)) if name in views else array
                for name, array in self.arrays.items()
            }
        )


def _floating(array: SentArray) -> bool:
    return np.issubdtype(np.dtype(array.dtype), np.floating)


def _flat(layout: Layout, values: Mapping[str, Any]) -> Tensor:
    parts = [torch.from_numpy(np.array(values[name])).to(layout.dtype).flatten() for name in layout.shapes]
    return torch.cat(parts) if parts else torch.zeros(0, dtype=layout.dtype)


class RuleStrategy(FedAvg):
    """FedAvg with another aggregation rule and admission of replies.

    Clients send models, as for FedAvg; the rule gets their differences from the model that was sent to them. A reply is
    rejected, with a reason in the log, if it has other names, shapes or dtypes, values that are not finite, a
    difference longer than norm_limit, or if the node has already replied. With too few replies for the rule the round
    is skipped and the model kept.

    rule, parameters, wrappers: as in `fedgen.aggregate`. f: number of Byzantine replies per round that the rule must
    tolerate. weights: of replies and of their metrics, "equal", or "samples" for the value that clients report as
    `weighted_by_key`. root: ArrayRecord -> ArrayRecord, trains on the server's own data for rules that trust such an
    update. Other keywords as for FedAvg.

    >>> strategy = RuleStrategy("flag", f=2, wrappers=["nnm"], fraction_evaluate=0.5)

    Raises SettingError for unknown names and parameters of rules.
    """

    def __init__(
        self,
        rule: Any = "mean",
        *,
        f: int = 0,
        wrappers: Sequence[str | Mapping[str, object]] = (),
        parameters: Mapping[str, object] | None = None,
        weights: str = "equal",
        norm_limit: float = inf,
        seed: int = 0,
        root: Callable[[ArrayRecord], ArrayRecord] | None = None,
        **fedavg: Any,
    ) -> None:
        super().__init__(**fedavg)
        self.own_train_metrics: Summary | None = fedavg.get("train_metrics_aggr_fn")
        self.own_evaluate_metrics: Summary | None = fedavg.get("evaluate_metrics_aggr_fn")
        if weights not in ("equal", "samples"):
            raise ValueError(f"weights must be 'equal' or 'samples', got {weights!r}")
        if f < 0:
            raise ValueError(f"f is the number of Byzantine replies per round, at least 0; got {f}")
        self.rule = rule_of(rule, wrappers, parameters or {})
        self.f = f
        self.root = root
        if root is None and self.rule.root_samples:
            raise ValueError(f"rule {rule!r} needs the server's own update: give root, which trains the arrays")
        self.weights = weights
        self.norm_limit = norm_limit
        self.streams = Streams(seed)
        self.memory: Tensors = {}
        self.numbers: dict[int, int] = {}
        self.model: Model | None = None

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        self.model = Model.of(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        assert self.model is not None, "call configure_train first"
        valid, _ = self._check_and_log_replies(replies, is_train=True, validate=False)
        readable, rows, weights, rejected = self._read(self.model, valid)
        root_update = None if self.root is None else self.model.difference(self.root(self.model.arrays))
        context = Context(
            reference=self.model.row,
            layout=self.model.layout,
            clients=torch.tensor([self._number(reply.metadata.src_node_id) for reply in readable], dtype=torch.int64),
            f=self.f,
            memory=self.memory,
            round=server_round,
            streams=self.streams,
            root=root_update,
        )
        decision = decide(self.rule, LocalRows(rows), weights, context, Limits(self.norm_limit, inf), len(rejected))
        assert decision.admission is not None
        rejected |= decision.admission.of([reply.metadata.src_node_id for reply in readable])
        for node, reason in rejected.items():
            log(WARNING, "\t> Left out node %d: %s", node, reason)
        kept = [reply for reply, good in zip(readable, decision.admission.mask.tolist(), strict=True) if good]
        metrics = self._reported(kept, self.own_train_metrics) or MetricRecord()
        metrics["rejected"] = len(rejected)
        quorum = decision.quorum
        if not quorum.met:
            log(
                WARNING,
                "\t> Round skipped: %d replies, the rule needs %d for f = %d",
                quorum.rows,
                quorum.needed,
                quorum.f,
            )
            return None, metrics
        if quorum.lowered:
            log(WARNING, "\t> %s", quorum.lowered.replace("aggregation.f", "f"))
        self.memory = decision.aggregation.memory
        return self.model.apply_update(decision.aggregation.aggregate), metrics

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        valid, _ = self._check_and_log_replies(replies, is_train=False, validate=False)
        return self._reported(valid, self.own_evaluate_metrics)

    def _reported(self, replies: Sequence[Message], summarise: Summary | None) -> MetricRecord | None:
        return reported(replies, self.weighted_by_key, self.weights == "samples", summarise, not self.rule.linear)

    def summary(self) -> None:
        log(INFO, "\t├──> Rule: %s, f = %d, weights = %s", self.rule, self.f, self.weights)
        super().summary()

    def _number(self, node: int) -> int:
        """A 32-bit client number for random streams, as node ids have 64 bits."""
        return self.numbers.setdefault(node, len(self.numbers))

    def _read(self, model: Model, replies: Sequence[Message]) -> tuple[list[Message], Tensor, Tensor, dict[int, str]]:
        """(replies that fit the model, by node, their rows and weights, reasons of the others)."""
        read: list[Message] = []
        rows = []
        weights = []
        rejected = {}
        for reply in sorted(replies, key=lambda message: message.metadata.src_node_id):
            node = reply.metadata.src_node_id
            try:
                if read and read[-1].metadata.src_node_id == node:
                    raise ValueError("a second reply in one round")
                row = model.difference(_only(reply.content, "array"))
                weight = self._weight(reply.content)
            except ValueError as error:
                rejected[node] = str(error)
                continue
            read.append(reply)
            rows.append(row)
            weights.append(weight)
        matrix = torch.stack(rows) if rows else torch.zeros(0, model.layout.size, dtype=model.layout.dtype)
        return read, matrix, torch.tensor(weights, dtype=torch.float64), rejected

    def _weight(self, content: RecordDict) -> float:
        if self.weights == "equal":
            return 1.0
        weight = _only(content, "metric").get(self.weighted_by_key)
        if not isinstance(weight, int | float):
            raise ValueError(f"no number {self.weighted_by_key!r} among the metrics")
        return float(weight)


def _only(content: RecordDict, kind: str) -> Any:
    """The only array or metric record of a reply.

    Raises ValueError if it has none or several.
    """
    records = list((content.array_records if kind == "array" else content.metric_records).values())
    if len(records) != 1:
        raise ValueError(f"{len(records)} {kind} records instead of one")
    return records[0]
