"""`runtime.backend = "auto"`: where a run trains, why, and that it is said."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from messages import missing

from fedgen.federation import Federation
from fedgen.server.report import run_record
from fedgen.server.report.tables import event_rows
from fedgen.server.run import backend
from fedgen.server.run.backend import Backend, backend_of, blocks_a_round
from fedgen.server.run.result import Result
from fedgen.server.run.start import resume, run
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment
from fedgen.tracking.observer import Observer


@pytest.mark.parametrize(("block", "cores", "why"), [(100, 2, "one block"), (1, 1, "there is one CPU core")])
def test_auto_chooses_serial_if_workers_cannot_save_time(
    block: int, cores: int, why: str, tiny: Callable[..., Experiment], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "cores", lambda: cores)
    found = backend_of(Federation(tiny(training={"block": block}, runtime={"backend": "auto"})), {})
    assert found.name == "serial"
    assert why in found.reason


def test_auto_chooses_processes_for_several_blocks_and_cores(
    tiny: Callable[..., Experiment], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Which begin once they are seen to save time."""
    monkeypatch.setattr(backend, "cores", lambda: 4)
    found = backend_of(Federation(tiny(training={"block": 1}, runtime={"backend": "auto"})), {})
    assert found == Backend("processes", sparing=True)


def test_idle_cores_are_reported(tiny: Callable[..., Experiment], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backend, "cores", lambda: 8)
    found = backend_of(Federation(tiny(training={"block": 1}, runtime={"backend": "auto"})), {})
    assert not missing(found.reason, "4 of 8 CPU cores")


@pytest.mark.ci
def test_blocks_per_round_depend_on_the_mode_and_the_gossip_clock(tiny: Callable[..., Experiment]) -> None:
    """All peers in rounds; in virtual time, those whose training of ten ticks ends in one."""
    training = {"block": 1}
    gossip = [{"federation": {"mode": "gossip"}}, {"federation": {"mode": "gossip"}, "gossip": {"clock": "events"}}]
    counts = [blocks_a_round(Federation(tiny(training=training, **tables))) for tables in ({}, *gossip)]
    assert counts == [4, 12, 2]


@pytest.mark.parametrize(
    ("runtime", "variables", "asked"),
    [
        ({"address": "10.0.0.5:6379"}, {}, "runtime.address"),
        ({"address": "local"}, {"RAY_ADDRESS": "10.0.0.5:6379"}, "runtime.address"),
        ({}, {"RAY_ADDRESS": "10.0.0.5:6379"}, "RAY_ADDRESS"),
        ({}, {"RAY_ADDRESS": ""}, ""),
        ({}, {}, ""),
    ],
)
def test_auto_chooses_ray_if_an_address_is_given(
    runtime: dict[str, Any], variables: dict[str, str], asked: str, tiny: Callable[..., Experiment]
) -> None:
    found = backend_of(Federation(tiny(runtime={"backend": "auto", **runtime})), variables)
    assert (found.name, found.reason) == (
        ("ray", f"{asked} is given")
        if asked
        else ("serial", "a round is one block, which one worker would train alone")
    )


@pytest.mark.parametrize("name", ["serial", "processes", "ray"])
def test_an_explicit_backend_is_used(name: str, tiny: Callable[..., Experiment]) -> None:
    federation = Federation(tiny(runtime={"backend": name, "workers": 2}))
    assert backend_of(federation, {"RAY_ADDRESS": "x"}) == backend.Backend(name)  # type: ignore[arg-type]


# A run says it.


class Listening(Observer):
    def __init__(self) -> None:
        self.told: list[str] = []

    def note(self, message: str) -> None:
        self.told.append(message)


REASON = "serial, as a round is one block, which one worker would train alone"


def backend_reasons(folder: Path) -> list[str]:
    return [event["reason"] for event in read_lines(folder / "events.jsonl") if event["event"] == "backend"]


@pytest.mark.ci
def test_view_and_log_say_what_was_decided(
    tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    view = Listening()
    result = run(tiny(runtime={"backend": "auto"}), tmp_path / "run", observers=[view])
    assert result.state == "completed"
    assert view.told == [], "nobody asks this of a short run"
    assert backend_reasons(result.folder) == [REASON]
    assert event_rows(run_record.RunFolder.read(result.folder)) == [], "nothing out of the ordinary"


@pytest.mark.ci
def test_an_explicit_choice_gets_no_note(tiny: Callable[..., Experiment], run_in: Callable[..., Result]) -> None:
    assert backend_reasons(run_in(tiny()).folder) == []


@pytest.mark.ci
def test_resume_decides_again(tiny: Callable[..., Experiment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """From "auto" to a backend that is named and back, with one hash; a run that is over has nothing to decide."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    folder, experiment = tmp_path / "run", tiny(runtime={"backend": "auto"})
    run(experiment, folder)
    assert 'backend = "auto"' in (folder / "resolved.toml").read_text()
    resume(folder, rounds=3, overrides={"runtime.backend": "serial"})
    assert 'backend = "serial"' in (folder / "resolved.toml").read_text()
    resumed = resume(folder, rounds=4, overrides={"runtime.backend": "auto"})
    assert backend_reasons(folder) == [REASON, REASON]
    resume(folder)
    assert backend_reasons(folder) == [REASON, REASON]
    assert resumed.sha256 == run(experiment.replace(federation={"rounds": 4}), tmp_path / "whole").sha256


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_ray_is_started_where_it_is_asked_for(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    experiment = tiny(training={"block": 2}, runtime={"backend": "auto", "workers": 2, "address": "local"})
    view = Listening()
    spread = run(experiment, tmp_path / "ray", observers=[view])
    assert view.told[0] == "backend: ray, as runtime.address is given"
    alone = {"backend": "serial", "workers": "auto", "address": None}
    assert spread.sha256 == run(experiment.replace(runtime=alone), tmp_path / "serial").sha256
