"""Secure sums on a real SuperLink, whose participants die at every step and come back."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest
from superlink_runs import experiment, studies  # noqa: F401

from benchmarks.helpers.superlink import Study, wait
from fedgen import run
from fedgen.plugins.sites.client.secure_aggregation import NUMBERS
from fedgen.plugins.sites.client.states import StateFolder
from fedgen.server.store.stored_run import StoredRun

MORTAL = """
import os, sys
from pathlib import Path
from benchmarks.helpers.crowd import Site, join
from fedgen.plugins.sites.client.request import parse_request

file, usual = Path(sys.argv[1]), Site.answer

def answer(site, common, details):
    if file.with_name(parse_request(common)[0]).exists():
        file.with_name(parse_request(common)[0]).unlink()
        os._exit(9)
    return usual(site, common, details)

Site.answer = answer
join(file)
"""
"""A participant that dies of a request for which there is a file beside its own."""


def in_memory(process: int, sought: Sequence[bytes]) -> set[bytes]:
    """Those that a process has where it can write."""
    found: set[bytes] = set()
    with Path(f"/proc/{process}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{process}/maps").read_text().splitlines():
            place, rights, *_ = line.split()
            first, last = (int(end, 16) for end in place.split("-"))
            with suppress(OSError):  # it was given back
                memory.seek(first if rights.startswith("rw") else 0)
                content = memory.read(last - first) if rights.startswith("rw") else b""
                found |= {each for each in sought if each in content}
    return found


@pytest.mark.release
@pytest.mark.needs("superlink")
@pytest.mark.parametrize("count", [3, 20])
def test_sums_are_correct_whichever_process_dies(count: int, studies: list[Study], tmp_path: Path) -> None:
    names = [f"site{number}" for number in range(count)]
    asked = experiment(data={"clients": count, "partition": "iid"}).replace(privacy={"sums": "secure"})
    study = Study(tmp_path, asked, names)
    studies.append(study)
    first, second = names[:2]

    def start(name: str) -> None:
        study.start(name, sys.executable, "-c", MORTAL, f"{name}/{name}.toml")

    def die(steps: dict[str, str]) -> None:
        for name, step in steps.items():
            (tmp_path / name / step).touch()
        for name in steps:
            assert study.ended(name) == 9, study.said(name)

    def come_back(*names: str) -> None:
        for name in names:
            start(name)
        since = study.rounds("long") + 1
        wait(lambda: any(each.clients.admitted == count for each in StoredRun(tmp_path / "long").records[since:]))

    study.link()
    start(first)
    start(second)
    study.crowd(names[2:])
    study.run("short")
    assert study.ended("short") == 0, study.said("short")
    assert study.result("short")["sha256"] == run(asked, tmp_path / "simulated").sha256

    study.run("long", asked.replace(federation={"rounds": 1000, "evaluate_every": 1}))
    wait(lambda: study.rounds("long") > 0)
    die({first: "train"})
    start(first)
    die({first: "sum begins"})
    come_back(first)
    die({first: "sum opens"})
    come_back(first)
    records = StoredRun(tmp_path / "long").records
    assert not any(record.skipped for record in records)
    (tmp_path / second / "sum list").touch()
    die({first: "train"})
    assert study.ended(second) == 9

    states = StateFolder(tmp_path / second / f"{second}.state")
    last = [each for each in states.ledger.answers() if each.kind == "train"][-1]
    known = states.answer(last)
    assert known is not None
    numbers = known[1][NUMBERS]
    sought = [part.numpy().tobytes() for part in numbers.split(4)[:-1] if part.all()][::4]
    assert len(sought) > 5
    for name in ("long", "link"):
        assert in_memory(study.processes[name].pid, [*sought, second.encode()]) == {second.encode()}
    for file in (tmp_path / "long.log", tmp_path / "link.log", *(tmp_path / "long").glob("*.*")):
        assert not any(each in file.read_bytes() for each in sought)

    come_back(first, second)
    records = StoredRun(tmp_path / "long").records
    assert sum(record.skipped for record in records) == (1 if count == 3 else 0)  # where two of three have died
    losses = [record.metrics["loss"] or 0.0 for record in records]
    assert losses[-1] < max(losses) == losses[0], "a mask that is left in a sum ruins the model"
