"""Random histories of runs, and what must hold of their logs."""

import os
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.helpers.harness import table
from benchmarks.survival.lives import MODES, child, experiment, home, outcome, resume_run, undisturbed, verdict, warm_up
from fedgen.clients.cohort import ExchangeInputs
from fedgen.federation import Federation
from fedgen.server.pools.pool import BlockFailure, Item, Result, SerialPool, Shared, WorkLost
from fedgen.server.run import pool_factory
from fedgen.server.store import file_names
from fedgen.server.store.json_lines import Line
from fedgen.server.store.logs import read_lines

ROUNDS = 8
Task = Callable[[Federation, Shared, Item], Result]


class Faulty(SerialPool):
    """A pool in which now and then a block fails, results are lost, or the process is stopped or killed."""

    draw = random.Random()

    def map(
        self, task: Task[Shared, Item, Result], items: Sequence[Item], shared: Shared, keep: int = 0
    ) -> Iterator[Result | BlockFailure]:
        for result in super().map(task, items, shared, keep):
            fate = self.draw.random()
            if fate < 0.005:
                os.kill(os.getpid(), signal.SIGKILL)
            if fate < 0.01:
                self._interrupt.requested = True
            elif fate < 0.02:
                raise WorkLost("a result was lost")
            failed = fate < 0.04 and isinstance(shared, ExchangeInputs)
            yield BlockFailure("no worker computed it") if failed else result


class Failing(SerialPool):
    """A pool in which exactly these blocks fail: (round, number of the block)."""

    blocks: frozenset[tuple[int, int]] = frozenset()

    def map(
        self, task: Task[Shared, Item, Result], items: Sequence[Item], shared: Shared, keep: int = 0
    ) -> Iterator[Result | BlockFailure]:
        for number, result in enumerate(super().map(task, items, shared, keep)):
            failed = isinstance(shared, ExchangeInputs) and (shared.round, number) in self.blocks
            yield BlockFailure("no worker computed it") if failed else result


def histories(seeds: list[int], tiny: bool) -> str:
    """Random histories: a block fails, results are lost, the process is stopped or killed, and resumed until it ends.

    A run in which only the same blocks fail must be equal, and the log of events must agree with the metrics.
    """
    warm_up()
    rows = []
    for mode in MODES:
        lives: Counter[int] = Counter()
        wrong: list[str] = []
        count = same = failures = 0
        for seed in seeds:
            for number in range(2 if tiny else 50):
                with home() as folder:
                    lives.update(_lived(mode, random.Random(f"{mode} {seed} {number}"), folder / "run"))
                    blocks = _failed_blocks(folder / "run")
                    with patch.object(pool_factory, "SerialPool", Failing), patch.object(Failing, "blocks", blocks):
                        expected = undisturbed(experiment(mode, ROUNDS), folder / "whole")
                    same += outcome(folder / "run") == expected
                    wrong += violations(folder / "run", mode)
                    count += 1
                    failures += len(blocks)
        rows.append([mode, count, lives[-signal.SIGKILL], lives[1], failures, len(wrong), verdict(same, count)])
        if wrong:
            rows.append([wrong[0], *[""] * 6])
    return table(("mode", "histories", "kills", "stops and failures", "failed blocks", "contradictions", "equal"), rows)


def _lived(mode: str, draw: random.Random, folder: Path) -> Iterator[int]:
    """The exit codes of all lives of a run, until it has ended."""
    code = 1
    while code:
        Faulty.draw = random.Random(draw.random())
        with patch.object(pool_factory, "SerialPool", Faulty):
            code = child(lambda: resume_run(experiment(mode, ROUNDS), folder))
        yield code


def _failed_blocks(folder: Path) -> frozenset[tuple[int, int]]:
    events = read_lines(folder / file_names.EVENTS)
    return frozenset((event["round"], event["block"]) for event in events if event["event"] == "block_failed")


def violations(folder: Path, mode: str) -> Iterator[str]:
    """Where the logs of a run that has ended contradict each other."""
    events = read_lines(folder / file_names.EVENTS)
    rounds = read_lines(folder / file_names.METRICS)
    if [line["round"] for line in rounds] != list(range(ROUNDS)):
        yield "a round is missing, or there twice"
    numbers = [event["round"] for event in events if "round" in event]
    if numbers != sorted(numbers):
        yield "events are not in the order of rounds"
    for line in rounds:
        reported = [event for event in events if event.get("round") == line["round"]]
        if line["skipped"] != any(event["event"] == "skipped" for event in reported):
            yield f"round {line['round']}: skipped or not"
        if "star" in mode:
            yield from _clients(line, reported)


def _clients(line: Line, reported: list[dict[str, Any]]) -> Iterator[str]:
    """Every client of the cohort has one fate, the one that the metrics count."""
    fates = {"admitted": "admitted", "rejected": "rejected", "failed": "failed", "block_failed": "failed"}
    found = [
        (client, fates[event["event"]])
        for event in reported
        if event["event"] in fates
        for client in event.get("clients", [event.get("client")])
    ]
    if len({client for client, _ in found}) != len(found):
        yield f"round {line['round']}: a client has two fates"
    if Counter(fate for _, fate in found) != Counter(line["clients"]):
        yield f"round {line['round']}: {line['clients']}, but the events say something else"
