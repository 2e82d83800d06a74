"""An exporter of metrics is one file: an observer that is registered with its parameters."""

import json
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fedgen import Experiment, registry, run
from fedgen.errors import SettingError

STATSD = '''
"""Metrics of a run for StatsD."""

import socket
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from fedgen import Observer, Plan, Result, RoundRecord
from fedgen.registry import register
from fedgen.tracking.record import Event


@register("observer", "statsd")
@dataclass(kw_only=True, eq=False)
class StatsD(Observer):
    """Counters and gauges as datagrams."""

    port: Annotated[int, Field(ge=1, le=65535, description="port of StatsD on this machine")] = 8125

    def start(self, plan: Plan) -> None:
        self.plan = plan
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        plan.note(f"metrics go to port {self.port}")

    def send(self, name: str, value: float, kind: str) -> None:
        self.socket.sendto(f"fedgen.{name}:{value}|{kind}".encode(), ("127.0.0.1", self.port))

    def round(self, record: RoundRecord) -> None:
        self.send("accuracy", record.metrics["accuracy"], "g")
        self.send("seconds.train", record.seconds["train"], "g")
        self.send("blocks", self.plan.blocks_waiting(), "g")

    def event(self, event: Event) -> None:
        self.send(f"events.{event.event}", 1, "c")

    def end(self, result: Result) -> None:
        self.send(f"ended.{result.state}", 1, "c")
        self.socket.close()
'''


@pytest.fixture
def statsd(user_module: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch) -> None:
    """A module of that name, which registers the exporter for this test."""
    monkeypatch.setitem(registry._MEMBERS, "observer", dict(registry.members("observer")))
    user_module("own_statsd", STATSD)
    __import__("own_statsd")


@pytest.fixture
def received() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        receiver.setblocking(False)
        yield receiver


def receive_all(receiver: socket.socket) -> list[str]:
    """All that has come."""
    found = []
    while True:
        try:
            found.append(receiver.recv(1000).decode())
        except BlockingIOError:
            return found


@pytest.mark.ci
@pytest.mark.usefixtures("statsd")
def test_a_new_exporter_is_one_file(received: socket.socket, tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    port = received.getsockname()[1]
    experiment = tiny(tracking={"report": False, "observers": [{"name": "statsd", "port": port}]})
    result = run(experiment, tmp_path / "run")
    lines = receive_all(received)
    assert [line for line in lines if "accuracy" in line] == [
        f"fedgen.accuracy:{value}|g" for value in result.history["accuracy"].tolist()
    ]
    assert [line for line in lines if "seconds.train" in line] == [
        f"fedgen.seconds.train:{record.seconds['train']}|g" for record in result.records
    ]
    assert lines.count("fedgen.blocks:0|g") == len(result.records)
    assert any(line.startswith("fedgen.events.") for line in lines)
    assert lines[-1] == "fedgen.ended.completed:1|c"
    with pytest.raises(SettingError, match="port"):
        tiny(tracking={"observers": [{"name": "statsd", "port": 0}]})


@pytest.mark.ci
def test_prometheus_is_an_observer_as_others_are(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    """The table of `tracking.prometheus` has its parameters."""
    member = registry.parameters(registry.find("observer", "prometheus"))
    section = tiny(tracking={"prometheus": {}}).tracking.prometheus
    assert section is not None
    assert member().model_dump() == section.model_dump()
    with pytest.raises(SettingError, match="port"):
        tiny(tracking={"observers": [{"name": "prometheus", "port": 70_000}]})
    assert run(tiny(tracking={"observers": [{"name": "prometheus", "port": 0}]}), tmp_path / "run").exit_code == 0
    events = [json.loads(line) for line in (tmp_path / "run" / "events.jsonl").read_text().splitlines()]
    assert "observer_dropped" not in {event["event"] for event in events}
