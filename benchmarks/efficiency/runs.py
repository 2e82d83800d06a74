"""Runs that are evaluated and ended when the benchmark says so, and the search that tunes every method."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.helpers.harness import ROOT
from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.federation.samples import Loaded, load_dataset
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.run.loop_choice import check_federation, loop_of
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal
from fedgen.tracking.record import RoundRecord

KEPT = ROOT / "runs" / "efficiency"

TUNING_SEED = 10
"""The seed of the search, which is none of those that are reported."""


@cache
def _loaded(dataset: str) -> Loaded:
    return load_dataset(Experiment(data={"dataset": dataset}))


@contextmanager
def started(experiment: Experiment) -> Iterator[Callable[[bool], RoundRecord]]:
    """Yield a function that runs and logs the next round of an experiment, with or without evaluation."""
    data = _loaded(experiment.data.dataset.name)
    federation = check_federation(experiment, make=lambda asked: Federation(asked, data))
    loop = loop_of(experiment)
    with TemporaryDirectory() as folder, closing(Journal(Path(folder))) as journal:
        session = Session(
            federation, SerialPool(federation, Interrupt()), RunState(0, loop.initial_state(federation)), journal
        )

        def next_round(evaluate: bool) -> RoundRecord:
            record = loop.run_round(session, evaluate)
            journal.commit(record)
            return record

        yield next_round


def kept(experiment: Experiment, purpose: str, measure: Callable[[], Any]) -> Any:
    """Return the stored result of a measurement, after making it if necessary. Those on digits are not stored."""
    if experiment.data.dataset.name == "digits":
        return measure()
    path = KEPT / f"{sha256(f'{experiment.identity} {purpose}'.encode()).hexdigest()[:16]}.json"
    if not path.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(measure()))
    return json.loads(path.read_text())


Point = dict[str, float]


def tuned(ladders: Mapping[str, Sequence[float]], start: Point, score: Callable[[Point, float], float]) -> Point:
    """Move to the best neighbour on the grid of `ladders` until none has a lower score(point, lowest so far).

    A neighbour differs by one step on one ladder, or by opposite steps on two.
    """
    best, lowest, seen = start, score(start, float("inf")), [start]
    moves = [{name: step} for name in ladders for step in (1, -1)]
    moves += [{up: 1, down: -1} for up in ladders for down in ladders if up != down]
    while True:
        centre = best
        for move in moves:
            places = {name: ladder.index(centre[name]) + move.get(name, 0) for name, ladder in ladders.items()}
            if not all(0 <= place < len(ladders[name]) for name, place in places.items()):
                continue
            point = {name: ladders[name][place] for name, place in places.items()}
            if point not in seen:
                seen.append(point)
                if (value := score(point, lowest)) < lowest:
                    best, lowest = point, value
        if best is centre:
            return best


def doubling(middle: float) -> list[float]:
    return [middle * 2.0**power for power in range(-8, 9)]
