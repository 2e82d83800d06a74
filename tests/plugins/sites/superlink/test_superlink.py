"""Participants on a real SuperLink of Flower, with certificates and keys, as their commands start them."""

from pathlib import Path

import pytest
from site_runs import CASES
from site_runs import experiment as simulated
from sites import NAMES
from superlink_runs import (
    experiment,
    studies,  # noqa: F401
)

from benchmarks.helpers.superlink import Study, wait
from fedgen import Result, run
from fedgen.server.store.logs import read_lines

DEGRADED = 3
"""Exit code of a run that has played all rounds, some without everybody."""


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_every_method_has_the_hash_of_its_simulation(studies: list[Study], tmp_path: Path) -> None:
    """In a simulation, with participants in memory (tests/plugins/sites/server/test_sites.py) and on a SuperLink."""
    study = Study(tmp_path, simulated(), NAMES)
    studies.append(study)
    study.link()
    for name in NAMES:
        study.edit(tmp_path / name / f"{name}.toml", tell=["label_counts", "class_statistics"])
        study.join(name)
    for method, tables in CASES.items():
        asked = simulated(**tables)
        out = method.replace(" ", "-")
        study.run(out, asked)
        expected = run(asked, tmp_path / f"{out}-simulated")
        assert study.ended(out) == 0, study.said(out)
        assert study.result(out)["sha256"] == expected.sha256, method


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_nothing_is_lost_when_superlink_server_and_participants_are_killed(
    studies: list[Study], tmp_path: Path
) -> None:
    asked = experiment(training={"method": "scaffold"}, federation={"rounds": 30, "min_clients": 3})
    expected = run(asked, tmp_path / "simulated")
    study = Study(tmp_path, asked, NAMES)
    studies.append(study)
    study.link()
    for name in NAMES:
        study.join(name)
    study.run("played")
    wait(lambda: study.rounds("played") > 3)
    study.kill("link")
    study.link()
    before = study.rounds("played")
    wait(lambda: study.rounds("played") > before + 3, "the run does not go on after the SuperLink")
    study.kill("played")
    for name in NAMES:
        study.kill(name)
        study.join(name)
    study.start("again", *study.command("resume", "played"))
    assert study.ended("again") == 0, study.said("again")
    assert study.result("played")["sha256"] == expected.sha256


@pytest.mark.release
@pytest.mark.needs("superlink")
def test_200_rounds_complete_though_a_site_dies_every_10(studies: list[Study], tmp_path: Path) -> None:
    names = tuple(f"site{number}" for number in range(8))
    asked = experiment(data={"clients": 8}, federation={"rounds": 200, "min_clients": 4})
    study = Study(tmp_path, asked, names, answer_timeout_s=30.0)
    studies.append(study)
    study.link()
    for name in names:
        study.join(name)
    study.run("played")
    for place in range(19):
        wait(lambda: study.rounds("played") >= 10 * (place + 1), "a round does not end")  # noqa: B023
        name = names[place % len(names)]
        study.kill(name)
        study.join(name)
    assert study.ended("played") in (0, DEGRADED), study.said("played")
    records = Result.open(tmp_path / "played").records
    assert [record.round for record in records] == list(range(200))
    assert max(record.seconds["train"] for record in records) < 31
    failed = [event for event in read_lines(tmp_path / "played" / "events.jsonl") if event["event"] == "failed"]
    assert sum(record.clients.failed for record in records) == len(failed)
    assert len(failed) < 19 * 25
