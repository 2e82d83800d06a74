"""Reads the metrics and the global arrays of a ServerApp from the objects in which Flower's strategies keep them."""

from collections.abc import Iterator, Mapping, Sequence
from numbers import Real
from operator import is_
from typing import Any

from flwr.app import Array, Context
from flwr.server import History, Server
from flwr.serverapp.strategy import Result, Strategy

from fedgen.plugins.flower.private import NOISY_STRATEGIES, WORKFLOW_ARRAYS
from fedgen.plugins.flower.server.series import Key


class ServerOutputs:
    """The metrics and arrays of a ServerApp. `created` is the list that `private.observing` fills."""

    def __init__(self, created: Sequence[Any], context: Context) -> None:
        self._created, self._context = created, context
        self._seen: set[tuple[int, int]] = set()
        self._initial: dict[int, list[bytes]] = {}

    def note_initial_arrays(self) -> None:
        """Call before any reply arrives. A `Result` holds the initial arrays until its strategy returns others."""
        for each in self._created:
            if isinstance(each, Result) and id(each) not in self._initial:
                self._initial[id(each)] = [array.data for array in each.arrays.values()]

    def _has_initial_arrays(self, result: Result) -> bool:
        initial = self._initial.get(id(result), [])
        now = [array.data for array in result.arrays.values()]
        return len(now) == len(initial) and all(map(is_, now, initial, strict=True))

    @property
    def has_strategy(self) -> bool:
        """Whether a strategy of Flower runs the rounds, rather than a loop of the app."""
        return any(isinstance(each, Result | History | Server) for each in self._created)

    @property
    def adds_noise(self) -> bool:
        """Whether one of Flower's wrappers for differential privacy aggregates the replies."""
        return any(isinstance(each, NOISY_STRATEGIES) for each in self._created)

    @property
    def averages_weights(self) -> bool:
        """Whether only Flower's own code has sent the model and aggregates the replies."""
        methods: list[Any] = []
        for each in self._created:
            if isinstance(each, Strategy):
                methods += [each.configure_train, each.aggregate_train]
            elif isinstance(each, Server):
                methods += [each.fit, each.fit_round, each.strategy.configure_fit, each.strategy.aggregate_fit]
        return bool(methods) and all(str(getattr(each, "__module__", "")).startswith("flwr.") for each in methods)

    def take_metrics(self) -> tuple[dict[Key, float], dict[Key, float]]:
        """Return the metrics of the newest round and those of the initial model, unless they were taken before."""
        newest: dict[Key, float] = {}
        initial: dict[Key, float] = {}
        for source, series, round, metrics in self._newest():
            if (id(series), round) not in self._seen:
                self._seen.add((id(series), round))
                scalars = {(source, name): float(value) for name, value in metrics.items() if isinstance(value, Real)}
                (newest if round else initial).update(scalars)
        return newest, initial

    def _newest(self) -> Iterator[tuple[str, object, int, Mapping[str, Any]]]:
        """Yield (source, series, round, metrics) of round 0 and of the newest round of each series."""
        for each in self._created:
            if isinstance(each, Result):
                records = each.train_metrics_clientapp, each.evaluate_metrics_clientapp, each.evaluate_metrics_serverapp
                for source, rounds in zip(("train", "evaluate", "server"), records, strict=True):
                    yield from (
                        (source, rounds, round, rounds[round]) for round in {0, max(rounds, default=0)} & {*rounds}
                    )
            elif isinstance(each, History):
                histories: dict[str, Mapping[str, Any]] = {
                    "train": each.metrics_distributed_fit,
                    "evaluate": {"loss": each.losses_distributed, **each.metrics_distributed},
                    "server": {"loss": each.losses_centralized, **each.metrics_centralized},
                }
                for source, named in histories.items():
                    for name, past in named.items():
                        first = [entry for entry in past[:1] if entry[0] == 0]
                        yield from ((source, past, round, {name: value}) for round, value in (*first, *past[-1:]))

    def arrays(self) -> Mapping[str, Array]:
        """Return the global arrays; none if the ServerApp keeps them in variables of its own."""
        for each in reversed(self._created):
            if isinstance(each, Result) and each.arrays and not self._has_initial_arrays(each):
                return each.arrays
            if isinstance(each, Server) and (held := each.parameters).tensors:
                return {str(number): Array("", (), held.tensor_type, data) for number, data in enumerate(held.tensors)}
        return self._context.state.array_records.get(WORKFLOW_ARRAYS, {})
