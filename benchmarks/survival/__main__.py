"""Whether a run loses anything: processes are killed, the disk is full, files are damaged, blocks fail.

python -m benchmarks.survival [--tiny] [SEED ...] [PART ...]

Every part compares with runs that nothing happened to: the hash of the state, the hash of what clients keep, and all
rounds of metrics.jsonl except their seconds. What clients keep lies in files, as in large runs.
"""

import ctypes
import json
import os
import random
import shutil
import signal
import subprocess
import time
from collections import Counter
from functools import partial
from pathlib import Path

from benchmarks.helpers.harness import run_benchmark, table
from benchmarks.scale import private_kib
from benchmarks.survival.clusters import nodes, signals
from benchmarks.survival.histories import histories
from benchmarks.survival.lives import MODES, child, experiment, home, outcome, resume_run, undisturbed, verdict
from benchmarks.survival.participants import participants
from fedgen import Experiment, Observer, RoundRecord, resume, run
from fedgen.server.memory_plan import client_placement
from fedgen.server.run.chaos import Chaos
from fedgen.server.store import file_names
from fedgen.server.store.logs import read_lines
from fedgen.server.store.per_client import client_store
from fedgen.tracking.observer import Event


def workers(seeds: list[int], tiny: bool) -> str:
    """Ray workers killed while they compute a block, one every second, two at work."""
    rows = []
    for mode in ("star",) if tiny else ("star", "robust star", "gossip"):
        with home() as folder:
            chosen = experiment(mode, 100_000, hidden=1_000, checkpoint_every=1_000)
            spread = chosen.replace(runtime={"backend": "ray", "workers": 2})
            child(partial(run, spread, folder / "run", observers=[Chaos(1.0), Stopping(2 if tiny else 12)]))
            rounds, *_ = found = outcome(folder / "run")
            deaths = sum(event["event"] == "retried" for event in read_lines(folder / "run" / file_names.EVENTS))
            same = found == undisturbed(chosen.replace(federation={"rounds": rounds}), folder / "whole")
        rows.append([mode, deaths, rounds, verdict(same, 1)])
    return table(("mode", "workers killed", "rounds", "equal runs"), rows)


class Stopping(Observer):
    """Stops the run after so many deaths of workers."""

    def __init__(self, deaths: int) -> None:
        self.left = deaths

    def event(self, event: Event) -> None:
        if event.event == "retried":
            self.left -= 1
            if self.left == 0:
                signal.raise_signal(signal.SIGINT)


def drivers(seeds: list[int], tiny: bool) -> str:
    """The run's own process killed at random moments, and while it writes a checkpoint; resumed each time."""
    rows = []
    for mode in MODES:
        draw = random.Random(f"{mode} {seeds}")
        killed: Counter[str] = Counter()
        with home() as folder:
            chosen = experiment(mode, 30, hidden=128)
            began = time.monotonic()
            expected = undisturbed(chosen, folder / "whole")
            length = time.monotonic() - began
            runs = same = 0
            while killed.total() < (2 if tiny else 13):
                while (moment := run_until_killed(chosen, folder / "run", draw, length)) != "":
                    killed[moment] += 1
                runs += 1
                same += outcome(folder / "run") == expected
                shutil.rmtree(folder / "run")
        rows.append([mode, killed["any moment"], killed["checkpoint"], verdict(same, runs)])
    return table(("mode", "killed at random", "killed in a checkpoint", "equal runs"), rows)


def run_until_killed(chosen: Experiment, folder: Path, draw: random.Random, length: float) -> str:
    """Run until the process is killed; returns when that was, or "" if the run has ended."""
    end = time.monotonic() + draw.uniform(0, length)
    inside = draw.random() < 0.3

    def fatal() -> bool:
        return any(folder.glob("checkpoints/*.tmp")) if inside else time.monotonic() > end

    if child(lambda: resume_run(chosen, folder), fatal) == 0:
        return ""
    return "checkpoint" if any(folder.glob("checkpoints/*.tmp")) else "any moment"


def disk(seeds: list[int], tiny: bool) -> str:
    """A tmpfs on which a random part of the run folder has room; once there is more, the run continues."""
    rows = []
    with home() as folder:
        small = folder / "small"
        small.mkdir()
        mount(small, 64 * 2**20)
        for mode in MODES:
            draw = random.Random(f"{mode} {seeds}")
            chosen = experiment(mode, 12, hidden=128)
            expected = undisturbed(chosen, folder / mode)
            needed = sum(path.stat().st_size for path in (folder / mode).rglob("*") if path.is_file())
            refused = same = 0
            trials = 2 if tiny else 12
            for _ in range(trials):
                ballast = small / "ballast"
                with ballast.open("wb") as file:
                    free = shutil.disk_usage(small).free
                    os.posix_fallocate(file.fileno(), 0, free - draw.randrange(needed))
                refused += child(partial(resume_run, chosen, small / "run")) == 1
                ballast.unlink()
                child(partial(resume_run, chosen, small / "run"))
                same += outcome(small / "run") == expected
                shutil.rmtree(small / "run")
            rows.append([mode, refused, verdict(same, trials)])
        subprocess.run(["umount", str(small)], check=True)
    return table(("mode", "runs that ended on the full disk", "equal runs"), rows)


def mount(folder: Path, size: int) -> None:
    """A tmpfs of so many bytes, which only this process and its children see."""
    if ctypes.CDLL(None).unshare(0x20000):  # CLONE_NEWNS
        raise SystemExit("disk: a file system of its own needs root")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "fedgen", str(folder)], check=True)


def damage(seeds: list[int], tiny: bool) -> str:
    """One or two files of the checkpoints torn or with a flipped bit, at a random place; the run is lengthened."""
    rows = []
    for mode in MODES:
        draw = random.Random(f"{mode} {seeds}")
        ends: Counter[str] = Counter()
        with home() as folder:
            undisturbed(experiment(mode, 12), folder / "whole")
            expected = undisturbed(experiment(mode, 14), folder / "longer")
            for _ in range(4 if tiny else 40):
                shutil.copytree(folder / "whole", folder / "run")
                for path in draw.sample(
                    sorted((folder / "run" / file_names.CHECKPOINTS).iterdir()), draw.choice([1, 2])
                ):
                    harm(path, draw)
                code = child(lambda: resume(folder / "run", rounds=14))
                ends["refused" if code else "equal" if outcome(folder / "run") == expected else "DIFFERENT"] += 1
                shutil.rmtree(folder / "run")
        rows.append([mode, ends.total(), ends["equal"], ends["refused"], ends["DIFFERENT"]])
    return table(("mode", "damaged folders", "equal runs", "refused: no checkpoint is whole", "different"), rows)


def harm(path: Path, draw: random.Random) -> None:
    data = bytearray(path.read_bytes())
    place = draw.randrange(len(data))
    if draw.random() < 0.5:
        del data[place:]
    else:
        data[place] ^= 1 << draw.randrange(8)
    path.write_bytes(data)


def soak(seeds: list[int], tiny: bool) -> str:
    """500 rounds: what the run's own process holds after a tenth of them and at the end.

    In the star two Ray workers train, and one is killed every ten seconds.
    """
    rounds = 40 if tiny else 500
    rows = [soaked(experiment(mode, rounds, hidden=128), mode == "star") for mode in ("star", "virtual time")]
    return table(("trained by", "private memory, MiB", "open files", "threads", "equal runs"), rows)


def soaked(chosen: Experiment, spread: bool) -> list[str]:
    """spread: on Ray."""
    backend = {"backend": "ray", "workers": 2} if spread else {}
    with home() as folder:
        holding = Holding(folder / "held", (chosen.federation.rounds // 10, chosen.federation.rounds - 1))
        observers = [holding, Chaos(10.0)]
        child(lambda: run(chosen.replace(runtime=backend), folder / "run", observers=observers))
        held = [json.loads(line) for line in (folder / "held").read_text().splitlines()]
        same = outcome(folder / "run") == undisturbed(chosen, folder / "whole")
    growth = [f"{early} / {late}" for early, late in zip(*held, strict=True)]
    return ["star, Ray" if spread else "virtual time, serial", *growth, verdict(same, 1)]


class Holding(Observer):
    """Writes down what this process holds after some rounds: memory, open files, threads."""

    def __init__(self, path: Path, rounds: tuple[int, ...]) -> None:
        self.path = path
        self.rounds = rounds

    def round(self, record: RoundRecord) -> None:
        if record.round in self.rounds:
            held = [private_kib("self") // 1024, len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))]
            with self.path.open("a") as file:
                file.write(json.dumps(held) + "\n")


PARTS = {
    "workers": workers,
    "signals": signals,
    "nodes": nodes,
    "drivers": drivers,
    "disk": disk,
    "damage": damage,
    "histories": histories,
    "soak": soak,
    "participants": participants,
}

if __name__ == "__main__":
    client_store.IN_MEMORY_BYTES = 0  # all client state goes to files, after every round
    vars(client_placement)["free_bytes"] = lambda: 0
    run_benchmark("survival", ("torch", "numpy", "ray"), PARTS, PARTS.keys() - {"workers", "nodes", "soak"}, seeds=1)
