"""A run with sites to which something happens all the time; in the end everybody has the model."""

import hashlib
import random
import shutil
import sys
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path

from benchmarks.helpers.harness import ROOT, table
from benchmarks.helpers.superlink import wait
from benchmarks.survival.lives import home
from benchmarks.survival.pace import Pace
from fedgen.server.store.stored_run import StoredRun

sys.path.append(str(ROOT / "tests" / "helpers"))

from apart import Apart
from networks import connect, joined

NAMES = ("basel", "bern", "chur", "genf", "sion")
LATE = "sion"
"""Comes after a third of the time."""

SERVER, LINK = "played", "link"

ROUND_S = 12.0
"""From the beginning of a round to that of the next, unless the run is behind."""

QUIET_S = 10.0, 50.0
"""Between two events, at least and at most."""

GONE_S = 1.0, 40.0
"""How long a process, or the network of one, is away."""

BUSY_S = 2.0
"""After the beginning of a round, in which it is under way."""

EVENTS = ("participant killed", "its cable pulled", "server killed", "SuperLink killed", "their cable pulled")


def participants(seeds: list[int], tiny: bool) -> str:
    """Five of them and the server, each in a network of its own, for an hour; each is killed or cut off."""
    nginx = shutil.which("nginx")
    if nginx is None:
        return "Not run: it needs nginx."
    with joined(1 + len(NAMES)):
        rows = [_run_case(seed, 13 if tiny else 300, nginx) for seed in seeds]
    heads = ("minutes", "rounds", *EVENTS, "rounds without somebody", "skipped", "accuracy", "equal models in the end")
    return table(heads, rows)


def _run_case(seed: int, rounds: int, nginx: str) -> list[object]:
    with home() as folder:
        pace = Pace(ROUND_S, str(folder / "clock"))
        tables = {
            "data": {"client_test": 0.2},
            "model": {"name": "mlp", "hidden": [32]},
            "privacy": {"sums": "secure"},
            "tracking": {"observers": [{"name": f"{Pace.__module__}:Pace", **asdict(pace)}]},
        }
        study = Apart(folder, NAMES, rounds, tables, later=[LATE], answer_timeout_s=60.0)
        try:
            study.link()
            study.proxy(nginx)
            for name in NAMES[:-1]:
                study.join(name)
            study.run(SERVER)
            wait(Path(pace.clock).exists, "no round")
            happened = _struck(study, pace, rounds * ROUND_S, random.Random(seed))
            study.ended(SERVER)
            minutes = pace.seconds / 60
            assert study.rounds(SERVER) == rounds, study.said(SERVER)
            models = Counter(_model_of(study, name) for name in NAMES)
        finally:
            study.close()
        records = StoredRun(folder / SERVER).records
    return [
        *(f"{minutes:.0f}", len(records), *(happened[event] for event in EVENTS)),
        *(sum(record.clients.admitted < len(NAMES) for record in records), sum(record.skipped for record in records)),
        *(f"{100 * (records[-1].metrics['accuracy'] or 0):.1f} %", f"{max(models.values())} of {len(NAMES)}"),
    ]


def _struck(study: Apart, pace: Pace, seconds: float, draw: random.Random) -> Counter[str]:
    """How often each event has happened in so many seconds, always while a round was under way; all are back then."""
    happened: Counter[str] = Counter()
    while pace.seconds < seconds - QUIET_S[1] - ROUND_S - 2 * GONE_S[1]:
        quiet = draw.uniform(*QUIET_S)
        time.sleep(quiet + -(pace.seconds + quiet) % ROUND_S + draw.uniform(0, BUSY_S))
        if LATE not in study.processes and pace.seconds > seconds / 3:
            study.join(LATE)
        ended = [name for name, process in study.processes.items() if process.poll() is not None]
        assert not ended, study.said(ended[0])
        happened[_strike(study, draw.choice(sorted(study.processes.keys() - {"proxy"})), draw)] += 1
    if LATE not in study.processes:
        study.join(LATE)
    return happened


def _strike(study: Apart, victim: str, draw: random.Random) -> str:
    """Kill a process and start it again, or pull the cable of its machine for a while; returns which of `EVENTS`."""
    away = draw.uniform(*GONE_S)
    if draw.random() < 0.5:
        connect(study.node(victim), False)
        time.sleep(away)
        connect(study.node(victim), True)
        return "its cable pulled" if victim in NAMES else "their cable pulled"
    study.kill(victim)
    time.sleep(away)
    if victim == LINK:
        study.link()
        return "SuperLink killed"
    if victim == SERVER:
        study.start(SERVER, *study.command("resume", SERVER))
        return "server killed"
    study.join(victim)
    return "participant killed"


def _model_of(study: Apart, name: str) -> str:
    """SHA-256 of the model that a participant has."""
    out = Path(name) / "model"
    study.fedgen("site", "model", f"{name}/{name}.toml", "--out", str(out))
    return hashlib.sha256((study.home / out / "model.safetensors").read_bytes()).hexdigest()
