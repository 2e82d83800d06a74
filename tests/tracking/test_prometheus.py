"""Metrics for Prometheus: what a scrape finds during a run, at the end, and when a port is taken."""

import re
import socket
import time
from collections.abc import Callable
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from urllib.request import urlopen

import pytest
from ports import free_port

from fedgen import Observer, Plan, RoundRecord, run
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.run.observers import Backlog, Counted
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment
from fedgen.tracking.prometheus import Exporter, PrometheusMetrics


class Scraper(Observer):
    """Reads the page after every round."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.pages: list[dict[str, float]] = []

    def round(self, record: RoundRecord) -> None:
        with urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=5) as page:
            lines = page.read().decode().splitlines()
        self.pages.append(
            {name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line[0] != "#")}
        )


@pytest.mark.ci
def test_a_scrape_finds_the_numbers_of_the_rounds(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    port = free_port()
    scraper = Scraper(port)
    experiment = tiny(
        byzantine={"attack": "garbage", "clients": 3},
        federation={"rounds": 3, "cohort": 12},
        tracking={"report": False, "prometheus": {"port": port}},
    )
    result = run(experiment, tmp_path / "scraped", observers=[Later(scraper)])
    page = scraper.pages[-1]

    def value(name: str, **labels: str) -> float:
        label_text = ",".join(f'{key}="{text}"' for key, text in sorted({"run": "scraped", **labels}.items()))
        return page[f"fedgen_{name}{{{label_text}}}"]

    finished_rounds = result.records[:2]
    rejected = sum(record.clients.rejected for record in result.records)  # events of the third round have been written
    assert value("rounds_total") == value("last_round") + 1 == 2
    assert value("metric", metric="accuracy", split="test") == finished_rounds[-1].metrics["accuracy"]
    assert value("client_updates_total", outcome="admitted") == sum(
        record.clients.admitted for record in finished_rounds
    )
    assert value("rejections_total", reason="not_finite") == value("events_total", event="rejected") == rejected > 0
    assert value("traffic_bytes_total", direction="up") == sum(record.bytes.up for record in finished_rounds)
    assert value("memory_bytes") > 1e7
    assert value("memory_bytes") == pytest.approx(page["process_resident_memory_bytes"], rel=0.1)


class Later(Observer):
    """Calls another observer one round late, when all others have seen the round."""

    def __init__(self, inner: Observer) -> None:
        self.inner = inner
        self.rounds = 0

    def start(self, plan: Plan) -> None:
        self.inner.start(plan)

    def round(self, record: RoundRecord) -> None:
        self.rounds += 1
        if self.rounds > 1:
            self.inner.round(record)


@pytest.mark.ci
def test_a_port_in_use_drops_the_exporter_but_the_run_completes(
    tiny: Callable[..., Experiment], tmp_path: Path
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = run(tiny(tracking={"report": False, "prometheus": {"port": port}}), tmp_path / "run")
    assert result.state == "completed"
    (event,) = [event for event in read_lines(result.folder / "events.jsonl") if event["event"] == "observer_dropped"]
    assert re.search(f"Exporter is dropped.*port {port} .*Address already in use.*choose another port", event["reason"])


class Reader(Observer):
    """Reads the page at the address of a note."""

    page = ""

    def note(self, message: str) -> None:
        self.address = message.partition("metrics for Prometheus: ")[2]

    def round(self, record: RoundRecord) -> None:
        with urlopen(self.address, timeout=5) as page:
            self.page = page.read().decode()


@pytest.mark.ci
def test_a_free_port_is_named_in_a_note(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    reader = Reader()
    run(tiny(tracking={"report": False, "prometheus": {"port": 0}}), tmp_path / "run", observers=[reader])
    assert "fedgen_running" in reader.page


@pytest.mark.ci
def test_the_page_stays_open_for_the_scrape_that_shows_the_end(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    class Planned(Observer):
        def start(self, plan: Plan) -> None:
            self.plan = plan

    planned, scraper = Planned(), Scraper(free_port())
    (record, *_) = run(tiny(), tmp_path / "run", observers=[planned]).records
    metrics = PrometheusMetrics(Exporter(port=scraper.port), replace(planned.plan, note=lambda note: None))
    metrics._scrape_times.extend([time.monotonic() - 50, time.monotonic()])
    closing = Thread(target=metrics.close, args=[True])
    closing.start()
    closing.join(1)
    scraper.round(record)
    closing.join()
    assert (scraper.pages[-1]['fedgen_running{run="run"}'], scraper.pages[-1]['fedgen_failed{run="run"}']) == (0, 1)


def test_the_backlog_is_counted(tiny: Callable[..., Experiment]) -> None:
    """Of a call that is given up, and of the next one."""

    def double(federation: object, shared: object, item: int) -> int:
        return 2 * item

    backlog = Backlog()
    pool = Counted(SerialPool(Federation(tiny()), Interrupt()), backlog)
    given_up = pool.map(double, range(4), None)
    assert (next(given_up), next(given_up), backlog.blocks) == (0, 2, 2)
    assert (list(pool.map(double, range(3), None)), backlog.blocks) == ([0, 2, 4], 0)


class Gateway(ThreadingHTTPServer):
    """Takes what is pushed. The second push gets no answer before the last round has ended."""

    def __init__(self) -> None:
        self.pushed: list[tuple[str, str]] = []
        self.second, self.ended = Event(), Event()
        self.in_time = False
        super().__init__(("127.0.0.1", 0), Receiver)


class Receiver(BaseHTTPRequestHandler):
    server: Gateway

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.pushed.append((self.path, body))
        if len(self.server.pushed) == 2:
            self.server.second.set()
            self.server.in_time = self.server.ended.wait(4)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *words: object) -> None:
        pass


class Waiting(Observer):
    """Lets the last round end while a push is on its way."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway

    def start(self, plan: Plan) -> None:
        self.rounds = plan.rounds

    def round(self, record: RoundRecord) -> None:
        assert self.gateway.second.wait(20)
        if record.round + 1 == self.rounds:
            self.gateway.ended.set()


@pytest.mark.ci
def test_a_gateway_that_hangs_holds_up_no_round(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    with Gateway() as gateway:
        Thread(target=gateway.serve_forever, daemon=True).start()
        settings = {"gateway": f"http://127.0.0.1:{gateway.server_port}", "every_s": 0.01}
        experiment = tiny(tracking={"report": False, "prometheus": settings})
        result = run(experiment, tmp_path / "pushed", observers=[Waiting(gateway)])
        gateway.shutdown()
    path, last = gateway.pushed[-1]
    assert gateway.in_time
    assert path == "/metrics/job/fedgen/run/pushed"
    assert f'fedgen_rounds_total{{run="pushed"}} {float(len(result.records))}' in last
    assert 'fedgen_running{run="pushed"} 0.0' in last


@pytest.mark.ci
def test_an_unreachable_gateway_is_reported_and_the_run_completes(
    tiny: Callable[..., Experiment], tmp_path: Path
) -> None:
    notes: list[str] = []

    class Listening(Observer):
        def note(self, message: str) -> None:
            notes.append(message)

    gateway = f"http://127.0.0.1:{free_port()}"
    experiment = tiny(tracking={"report": False, "prometheus": {"gateway": gateway}})
    assert run(experiment, tmp_path / "run", observers=[Listening()]).state == "completed"
    assert [note for note in notes if f"metrics do not reach {gateway}" in note]


@pytest.mark.parametrize("settings", [{"port": 70_000}, {"prot": 1}, 9400])
def test_wrong_settings_are_refused(settings: object, tiny: Callable[..., Experiment]) -> None:
    from fedgen.errors import SettingError

    with pytest.raises(SettingError, match=r"tracking\.prometheus"):
        tiny(tracking={"prometheus": settings})
