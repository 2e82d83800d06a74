"""Faults of Ray workers and nodes, with both transports."""

import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from itertools import groupby, islice, product
from operator import itemgetter
from pathlib import Path
from threading import Timer
from typing import Any

from benchmarks.helpers.harness import table
from benchmarks.survival.lives import MODES, child, experiment, home, outcome, undisturbed, verdict
from benchmarks.survival.pace import Pace
from benchmarks.traffic.cases import TRANSPORTS
from benchmarks.traffic.cluster import HEAD, Machines, cluster, start
from fedgen import Experiment, Observer, Plan, RoundRecord, RunFailed, run
from fedgen.server import experiment_file
from fedgen.server.pools.on_ray import ray_supervisor
from fedgen.server.pools.on_ray.ray_workers import workers_kept
from fedgen.server.store import file_names
from fedgen.server.store.logs import read_lines

ROUNDS, PASSES = 12, 8
FROZEN_S, ROUND_S = 10.0, 0.5


class Fault(Observer):
    """Sends a signal to a random worker of the run, at a random moment of a random round."""

    def __init__(self, number: signal.Signals, draw: random.Random) -> None:
        self._number, self._draw = number, draw
        self._after_round = draw.randrange(1, ROUNDS - 4)

    def start(self, plan: Plan) -> None:
        self._usage = plan.usage

    def round(self, record: RoundRecord) -> None:
        if record.round == self._after_round:
            pid = int(self._draw.choice(list(self._usage().workers)).split()[1])  # "process 123 on this machine"
            Timer(self._draw.uniform(0, sum(record.seconds.values())), os.kill, (pid, self._number)).start()


def _faults(passes: int) -> Iterator[tuple[str, str, signal.Signals]]:
    """Yield (mode, transport, signal). The object store gives up a frozen worker's block, so its workers only die."""
    for number, mode, transport in product(range(passes), MODES, TRANSPORTS):
        is_frozen = transport == "collective" and number % 4 == 1
        yield mode, transport, signal.SIGSTOP if is_frozen else signal.SIGKILL


def signals(seeds: list[int], tiny: bool) -> str:
    """One of three Ray workers is killed or frozen at a random moment. The transports take turns."""

    def disturb() -> None:
        ray_supervisor.PATIENCE_S = 600  # every run begins with all workers, however busy the machine is
        with workers_kept(), (folder / "ends").open("w") as ends:
            for number, (mode, transport, sent) in enumerate(islice(_faults(PASSES), 2 if tiny else None)):
                limit = {"block_timeout_s": FROZEN_S} if sent == signal.SIGSTOP else {}
                chosen = experiment(mode, ROUNDS, backend="ray", workers=3, transport=transport, **limit)
                done = folder / str(number)
                try:
                    run(chosen, done, observers=[Fault(sent, random.Random(f"{number} {seeds}"))])
                except RunFailed as error:  # which counts as a different result
                    print(f"{transport}, {mode}, {sent.name}: {error}", flush=True)
                end = transport, sent.name, bool(_events(done, "retried")), outcome(done) == expected[mode]
                print(json.dumps(end), file=ends, flush=True)

    with home() as folder:
        expected = {mode: undisturbed(experiment(mode, ROUNDS), folder / mode) for mode in MODES}
        assert child(disturb) == 0
        ends = sorted(map(json.loads, (folder / "ends").read_text().splitlines()))
    rows = []
    for key, runs in groupby(ends, itemgetter(0, 1)):
        *_, recovered, same = zip(*runs, strict=True)
        rows.append([*key, sum(recovered), verdict(sum(same), len(same))])
    return table(("transport", "signal", "runs that had to recover", "equal runs"), rows)


def _events(folder: Path, kind: str) -> list[dict[str, Any]]:
    return [line for line in read_lines(folder / file_names.EVENTS) if line["event"] == kind]


def nodes(seeds: list[int], tiny: bool) -> str:
    """One of three nodes loses its network, and later joins again. Ray has its default timeouts."""
    if tiny:
        return "This part has no tiny form."
    rows = []
    with cluster() as machines:
        for victim, mode in zip((2, 3, 4), ("star", "gossip", "robust star"), strict=True):
            for transport in TRANSPORTS:
                with home() as folder:
                    chosen = experiment(mode, 100_000)
                    stalled_s = _lose_and_join(machines, chosen, transport, victim, folder)
                    rounds, *_ = found = outcome(folder / "run")
                    same = found == undisturbed(chosen.replace(federation={"rounds": rounds}), folder / "whole")
                rows.append([transport, mode, f"{stalled_s:.0f}", rounds, verdict(same, 1)])
                print(*rows[-1], file=sys.stderr)
    return table(("transport", "mode", "s until the next round", "rounds", "equal runs"), sorted(rows))


def _lose_and_join(machines: Machines, chosen: Experiment, transport: str, victim: int, folder: Path) -> float:
    """Return the seconds from the loss until the run has logged it, which it does with its next round."""
    from networks import connect, end, wait_for

    pace = {"name": f"{Pace.__module__}:Pace", "round_s": ROUND_S, "clock": str(folder / "clock")}
    runtime = {"backend": "ray", "address": HEAD, "transport": transport}
    spread = chosen.replace(runtime=runtime, tracking={"observers": [pace]})
    (folder / "experiment.toml").write_text(experiment_file.dump(spread))
    process = machines.run("run", str(folder / "experiment.toml"), "--out", str(folder / "run"), "--json")

    def running() -> int:
        return [3, *(event.get("running") for event in _events(folder / "run", "workers"))][-1]

    def wait_for_rounds() -> None:
        """Wait until all three workers run, and then for some rounds."""
        wait_for(lambda: running() == 3, 600)
        rounds = len(read_lines(folder / "run" / file_names.METRICS)) + 10
        wait_for(lambda: len(read_lines(folder / "run" / file_names.METRICS)) > rounds, 600)

    wait_for_rounds()
    wait_for_rounds()
    connect(victim, False)
    began = time.monotonic()
    wait_for(lambda: _events(folder / "run", "retried"), 600)
    stalled_s = time.monotonic() - began
    end(victim)
    wait_for(lambda: running() == 2, 600)
    connect(victim, True)
    start(machines, victim)
    wait_for_rounds()
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=600)
    return stalled_s
