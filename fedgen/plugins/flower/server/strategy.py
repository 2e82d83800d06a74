"""Aggregation rules as strategies of Flower: robust aggregation for an unmodified ClientApp."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from logging import INFO, WARNING, getLogger
from math import inf
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

from fedgen.aggregation.admission import WEIGHT_LIMIT, Limits, decide
from fedgen.aggregation.aggregate import default_f, rule_of
from fedgen.contracts import Context
from fedgen.parameters import Array, Tensors
from fedgen.plugins.flower.messages import WEIGHTS, metrics_of, to_legacy
from fedgen.plugins.flower.private import LEGACY_INSTRUCTIONS
from fedgen.plugins.flower.server.model import ModelArrays
from fedgen.rows import LocalRows
from fedgen.streams import Streams

log = getLogger("flwr").log

Summary = Callable[[list[RecordDict], str], MetricRecord]
"""FedAvg's type of function that aggregates metrics: (contents of replies, name of the weight) -> metrics."""


def reported(
    replies: Sequence[Message], weight: str, weighted: bool, summarise: Summary | None = None, robust: bool = False
) -> MetricRecord | None:
    """Return the result of `summarise`, else every metric's mean, or its median if `robust`; None without replies.

    weight: name of the metric that counts samples, by which the mean is weighted if `weighted`. Metrics are those that
    most nodes report; a node that lacks one, or has no valid weight, is left out, with a line in the log.
    """
    replies = _drop_duplicates(replies)

    # 1. A metric is kept if more than half of the nodes report it in the same shape.
    shapes_of_replies = [_shapes(reply.content) for reply in replies]
    votes = Counter(item for shapes in shapes_of_replies for item in shapes.items())
    common = {name: shape for (name, shape), count in votes.items() if 2 * count > len(replies)}
    for name in sorted({name for shapes in shapes_of_replies for name in shapes} - common.keys()):
        log(WARNING, "\t> Metrics without %r, which few nodes report", name)

    # 2. A node counts if it reports all of these, and a valid weight where one is needed.
    valid = []
    for reply, shapes in zip(replies, shapes_of_replies, strict=True):
        lacking = [name for name in common if shapes.get(name) != common[name]]
        problem = ""
        if lacking:
            problem = f"reports no {lacking[0]!r} as the others do"
        elif weighted and not 0 <= _weight(reply.content, weight) <= WEIGHT_LIMIT:
            problem = f"has no valid number {weight!r} among its metrics"
        if problem:
            log(WARNING, "\t> Metrics without node %d, which %s", reply.metadata.src_node_id, problem)
        else:
            valid.append(reply.content)

    # 3. Aggregate the metrics. In a mean, the number of samples is not weighted by itself.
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


def _drop_duplicates(replies: Sequence[Message]) -> list[Message]:
    """Keep the first reply of every node."""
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
    """Return the shape of each metric."""
    return {name: np.shape(value) for name, value in _metrics(content).items()}


def _weight(content: RecordDict, name: str) -> float:
    """Return a reply's weight, or NaN if it is not a number."""
    value = _metrics(content).get(name)
    return float(value) if isinstance(value, int | float) else np.nan


class RuleStrategy(FedAvg):
    """FedAvg with another aggregation rule and admission of replies.

    Clients send models, and the rule aggregates their differences from the global model. Duplicate, malformed and
    non-finite replies are rejected and logged. A round with too few replies for the rule is skipped. Nodes that have a
    `client_fn` receive `FitIns` and `EvaluateIns`.

    >>> strategy = RuleStrategy("flag", f=2, wrappers=["nnm"], fraction_evaluate=0.5)

    Args:
        rule, parameters, wrappers: See `fedgen.aggregate`.
        f: The number of Byzantine replies per round that the rule must tolerate, by default as in `fedgen.aggregate`.
        weights: "equal", or "samples" to weight replies and metrics by the metric `weighted_by_key`.
        norm_limit: The largest L2 norm of an admitted difference.
        root: Trains the arrays on the server's data, for rules such as FLTrust.
        fedavg: The keywords of FedAvg.

    Raises:
        SettingError: A rule or one of its parameters is unknown.
    """

    def __init__(
        self,
        rule: Any = "mean",
        *,
        f: int | None = None,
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
        if f is not None and f < 0:
            raise ValueError(f"f is the number of Byzantine replies per round, at least 0; got {f}")
        self.rule = rule_of(rule, wrappers, parameters or {})
        self.f = default_f(self.rule) if f is None else f
        self.root = root
        if root is None and self.rule.root_samples:
            raise ValueError(f"rule {rule!r} needs the server's own update: give root, which trains the arrays")
        self.weights = weights
        self.norm_limit = norm_limit
        self.streams = Streams(seed)
        self.memory: Tensors = {}
        self.numbers: dict[int, int] = {}
        self.model: ModelArrays | None = None
        self._is_legacy = False
        self._first: tuple[Grid, list[Message]] | None = None

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        self.model = ModelArrays.of(arrays)
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self._first = None if self.numbers or self._is_legacy else (grid, messages)
        return self._in_form(messages, server_round)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        return self._in_form(list(super().configure_evaluate(server_round, arrays, config, grid)), server_round)

    def _in_form(self, messages: list[Message], server_round: int) -> list[Message]:
        """Convert messages to the form that the nodes read."""
        if not self._is_legacy:
            return messages
        sent = ((each.content, each.metadata.dst_node_id, each.metadata.message_type) for each in messages)
        return [Message(to_legacy(content, kind), to, kind, group_id=str(server_round)) for content, to, kind in sent]

    def _receive(self, replies: Iterable[Message], server_round: int, is_train: bool) -> list[Message]:
        """Return the replies without errors, after sending again if all nodes have missed the records of `FitIns`."""
        replies = list(replies)
        missed = [each.has_error() and f"{LEGACY_INSTRUCTIONS['train']}." in str(each.error.reason) for each in replies]
        if self._first is not None and any(missed) and all(each.has_error() for each in replies):
            grid, messages = self._first
            self._is_legacy = True
            replies = list(grid.send_and_receive(self._in_form(messages, server_round)))
        self._first = None
        valid, _ = self._check_and_log_replies(replies, is_train=is_train, validate=False)
        for reply in valid if self._is_legacy else ():
            metrics = {
                self.weighted_by_key if name in WEIGHTS else name: float(value)
                for name, value in metrics_of(reply.content).items()
            }
            content = RecordDict({"metrics": MetricRecord({**metrics})})
            for key, record in reply.content.array_records.items():  # surplus arrays keep their numbers
                names = dict(enumerate(self.model.arrays if self.model else ()))
                content[key] = ArrayRecord({names.get(at, str(at)): array for at, array in enumerate(record.values())})
            reply.content = content
        return valid

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        assert self.model is not None, "call configure_train first"

        # 1. The replies become differences from the global model. Those that cannot be read are rejected.
        valid = self._receive(replies, server_round, is_train=True)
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

        # 2. Admission rejects more. Only the admitted replies contribute metrics.
        decision = decide(self.rule, LocalRows(rows), weights, context, Limits(self.norm_limit, inf), len(rejected))
        assert decision.admission is not None
        rejected |= decision.admission.reasons_by_client([reply.metadata.src_node_id for reply in readable])
        for node, reason in rejected.items():
            log(WARNING, "\t> Left out node %d: %s", node, reason)
        kept = [reply for reply, good in zip(readable, decision.admission.mask.tolist(), strict=True) if good]
        metrics = self._summarise(kept, self.own_train_metrics) or MetricRecord()
        metrics["rejected"] = len(rejected)

        # 3. The rule aggregates. Without a quorum no arrays are returned, so Flower keeps the current ones.
        quorum = decision.quorum
        if not quorum.met:
            counts = quorum.rows, quorum.needed, quorum.f
            log(WARNING, "\t> Round skipped: %d replies, the rule needs %d for f = %d", *counts)
            return None, metrics
        if quorum.lowered:
            log(WARNING, "\t> %s", quorum.lowered.replace("aggregation.f", "f"))
        self.memory = decision.aggregation.memory
        return self.model.apply_update(decision.aggregation.aggregate), metrics

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        return self._summarise(self._receive(replies, server_round, is_train=False), self.own_evaluate_metrics)

    def _summarise(self, replies: Sequence[Message], summarise: Summary | None) -> MetricRecord | None:
        return reported(replies, self.weighted_by_key, self.weights == "samples", summarise, not self.rule.linear)

    def summary(self) -> None:
        log(INFO, "\t├──> Rule: %s, f = %d, weights = %s", self.rule, self.f, self.weights)
        super().summary()

    def _number(self, node: int) -> int:
        """A 32-bit client number for random streams, as node ids have 64 bits."""
        return self.numbers.setdefault(node, len(self.numbers))

    def _read(
        self, model: ModelArrays, replies: Sequence[Message]
    ) -> tuple[list[Message], Tensor, Tensor, dict[int, str]]:
        """Return the valid replies sorted by node, their rows and weights, and why the others are rejected."""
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
    """Return a reply's array or metric record. Raises ValueError unless there is exactly one."""
    records = list((content.array_records if kind == "array" else content.metric_records).values())
    if len(records) != 1:
        raise ValueError(f"{len(records)} {kind} records instead of one")
    return records[0]
