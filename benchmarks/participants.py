"""The cost of a cross-silo deployment on one machine, with certificates, keys and a SuperLink as in a study.

python -m benchmarks.participants [--tiny] [PART ...]

Parts: rounds (seconds of a round beside its training), bytes (that cross the network, over those of the updates),
secure (sums of which the server sees no part, beside plain ones), crowd (100 participants), large (a model of 100
million weights: seconds and memory).
"""

import json
import os
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from benchmarks.helpers.harness import table
from benchmarks.helpers.superlink import Study, wait
from fedgen.settings.experiment import Experiment

NAMES = ("one", "two", "three")


def experiment(hidden: list[int], rounds: int) -> Experiment:
    return Experiment(
        data={"clients": len(NAMES), "validation": 0.0},
        model={"name": "mlp", "hidden": hidden},
        training={"steps": 1, "batch_size": 4, "engine": "sequential"},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        runtime={"checkpoint_every": rounds},
        tracking={"report": False},
    )


class Counter:
    """Passes connections on to a port, and counts their bytes: up to the server, and down."""

    def __init__(self, port: int) -> None:
        self.up = self.down = 0
        self._target = port
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            near, _ = self._server.accept()
            far = socket.create_connection(("127.0.0.1", self._target))
            for source, to, counts in ((near, far, "up"), (far, near, "down")):
                threading.Thread(target=self._pass, args=(source, to, counts), daemon=True).start()

    def _pass(self, source: socket.socket, to: socket.socket, counts: str) -> None:
        try:
            while data := source.recv(1 << 16):
                setattr(self, counts, getattr(self, counts) + len(data))
                to.sendall(data)
        except OSError:  # the other side has closed
            pass
        for each in (source, to):
            each.close()


@contextmanager
def study(
    asked: Experiment, counted: bool = False, names: Sequence[str] = NAMES
) -> Iterator[tuple[Study, Counter | None]]:
    """With a SuperLink and all participants; counted: the first connects through a counter."""
    with tempfile.TemporaryDirectory() as home:
        begun = Study(Path(home), asked, names)
        counter = Counter(begun.port) if counted else None
        if counter is not None:
            begun.edit(begun.home / names[0] / f"{names[0]}.toml", server=f"127.0.0.1:{counter.port}")
        try:
            begun.link()
            for name in names:
                begun.join(name)
            yield begun, counter
        finally:
            begun.close()


def seconds_of(begun: Study, out: str) -> list[float]:
    """Of every round's exchange."""
    lines = (begun.home / out / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line)["seconds"]["train"] for line in lines]


def rounds(tiny: bool) -> list[str]:
    with study(experiment([16], 4 if tiny else 50)) as (begun, _):
        begun.run("played")
        assert begun.ended("played") == 0, begun.said("played")
        return ["seconds of a round", f"{median(seconds_of(begun, 'played')[1:]):.2f}"]


def transferred(tiny: bool) -> list[str]:
    """Payload: an update up and the model down, in every round."""
    hidden = [64] if tiny else [4_000]
    rounds_run = 3 if tiny else 10
    size = 4 * (65 * hidden[0] + 11 * hidden[0] - hidden[0] + 10)
    with study(experiment(hidden, rounds_run), counted=True) as (begun, counter):
        assert counter is not None
        begun.run("played")
        assert begun.ended("played") == 0, begun.said("played")
        return [
            f"bytes over those of an update of {size / 1e6:.1f} MB, up and down",
            f"{counter.up / rounds_run / size:.2f}, {counter.down / rounds_run / size:.2f}",
        ]


def secure(tiny: bool) -> list[str]:
    """Ten participants and a million weights, with secure aggregation and without, interleaved."""
    names = NAMES if tiny else tuple("abcdefghij")
    hidden = [16] if tiny else [13_000]
    size = 4 * (65 * hidden[0] + 11 * hidden[0] - hidden[0] + 10)
    plain = experiment(hidden, 2 if tiny else 6).replace(data={"clients": len(names)})
    asked = {"plain": plain, "secure": plain.replace(privacy={"sums": "secure"})}
    seconds: dict[str, list[float]] = {kind: [] for kind in asked}
    sent: dict[str, float] = {}
    with study(plain, counted=True, names=names) as (begun, counter):
        assert counter is not None
        for turn in range(1 if tiny else 3):
            for kind, each in asked.items():
                before, out = counter.up, f"{kind}{turn}"
                begun.run(out, each)
                assert begun.ended(out) == 0, begun.said(out)
                seconds[kind] += seconds_of(begun, out)[1:]
                sent[kind] = (counter.up - before) / size / each.federation.rounds
    spent = {kind: f"{median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for kind, each in seconds.items()}
    return [
        f"{len(names)} participants, {size / 4e6:.1f} million weights, plain and secure: seconds of a round; bytes "
        "sent, over those of an update",
        f"{spent['plain']}, {spent['secure']}; {sent['plain']:.2f}, {sent['secure']:.2f}",
    ]


def crowd(tiny: bool, count: int = 100) -> list[str]:
    """Small models, 25 participants in a process.  What limits it is whose processor seconds grow with their number."""
    names = [f"site{number}" for number in range(6 if tiny else count)]
    rounds = 2 if tiny else 10
    chosen = experiment([16], rounds).replace(data={"clients": len(names), "partition": "iid"})
    with tempfile.TemporaryDirectory() as home:
        begun = Study(Path(home), chosen, names)
        try:
            begun.link()
            for first in range(0, len(names), 25):
                begun.crowd(names[first : first + 25])
            begun.run("played")
            wait(lambda: begun.rounds("played") >= 1, begun.said("played"))
            before = {name: cpu_seconds(process.pid) for name, process in begun.processes.items()}
            wait(lambda: begun.rounds("played") >= rounds - 1, begun.said("played"))
            after = {name: cpu_seconds(process.pid) for name, process in begun.processes.items()}
            assert begun.ended("played") == 0, begun.said("played")
            seconds = median(seconds_of(begun, "played")[1:])
        finally:
            begun.close()
    spent = {name: (after[name] - before[name]) / max(1, rounds - 2) for name in after}
    link, server = spent.pop("link"), spent.pop("played")
    return [
        f"{len(names)} participants, small models: seconds of a round; processor seconds of "
        "SuperLink, server and participants",
        f"{seconds:.1f}; {link:.1f}, {server:.1f}, {sum(spent.values()):.1f}",
    ]


def cpu_seconds(process: int) -> float:
    """Of a process and those that it has started, which live."""
    total = 0.0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            words = stat.read_text().rpartition(")")[2].split()
        except OSError:  # it has ended
            continue
        if process in (int(stat.parent.name), int(words[1])):
            total += (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")
    return total


def large(tiny: bool) -> list[str]:
    """Memory: the most that the server's process occupied, less what it occupies with a small model."""
    hidden = [1_000] if tiny else [10_000, 9_900]
    peaks = []
    for layers in ([16], hidden):
        with study(experiment(layers, 2)) as (begun, _):
            begun.run("played")
            peak = 0.0
            process = begun.processes["played"]
            while process.poll() is None:
                peak = max(peak, memory_of(process.pid))
                wait(lambda: True)
                threading.Event().wait(0.1)
            assert begun.ended("played") == 0, begun.said("played")
            peaks.append(peak)
            spent = median(seconds_of(begun, "played"))
    weights = sum(below * above + above for below, above in zip([64, *hidden], [*hidden, 10], strict=True))
    updates = 4 * weights * len(NAMES) / 1e9
    return [
        f"{weights / 1e6:.0f} million weights: seconds of a round, memory of the server over its updates",
        f"{spent:.0f}, {(peaks[1] - peaks[0]) / updates:.1f}",
    ]


def memory_of(process: int) -> float:
    """GB that a process and its children occupy."""
    total = 0.0
    for status in Path("/proc").glob("[0-9]*/status"):
        try:
            fields = dict(line.split(":", 1) for line in status.read_text().splitlines() if ":" in line)
        except OSError:  # it has ended
            continue
        if str(process) in (fields["Pid"].strip(), fields["PPid"].strip()) and "VmRSS" in fields:
            total += int(fields["VmRSS"].split()[0]) / 1e6
    return total


PARTS = {"rounds": rounds, "bytes": transferred, "secure": secure, "crowd": crowd, "large": large}

if __name__ == "__main__":
    words = [word for word in sys.argv[1:] if word != "--tiny"]
    print(table(("measure", "value"), [PARTS[word]("--tiny" in sys.argv) for word in words or PARTS]))
