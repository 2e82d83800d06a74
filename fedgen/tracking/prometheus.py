"""Metrics of a run for Prometheus."""

import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from threading import Event as Flag
from threading import Lock, Thread
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from fedgen.basics.idle import NoEffect
from fedgen.basics.notes import Topic
from fedgen.basics.sharing.masking import mask_text
from fedgen.errors import FedgenError
from fedgen.evaluation.metric_names import MetricName
from fedgen.machine.linux import resident_bytes
from fedgen.registry import register
from fedgen.settings.runtime_sections import PrometheusSection
from fedgen.tracking.observer import Observer, Plan
from fedgen.tracking.record import Event, RoundRecord
from fedgen.tracking.result import Result
from fedgen.tracking.usage import ClusterUsage, WorkerUsage

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry, Counter, Gauge, Metric

REASONS = {"update": "not_finite", "norm": "norm", "weight": "weight", "statistic": "statistics"}
"""First word of the reason of a rejection -> its label; any other is a malformed message."""

KEYS = PrometheusSection.model_fields
"""The fields of `tracking.prometheus`, which are the exporter's parameters."""

MAX_SCRAPE_INTERVAL_S = 60.0
"""A page that is scraped at least this often stays open for one more scrape, which tells an end from a death."""


@register("observer", "prometheus")
@dataclass(frozen=True, kw_only=True)
class Exporter(Observer):
    """Counters and gauges for Prometheus, on a page or through a push gateway; the same as `tracking.prometheus`.

    The label `run` is the name of the run folder. There are no per-client series. Rounds and events are counted at
    scrape time, as a round may be as short as a few milliseconds.
    """

    ignored_settings: ClassVar[tuple[NoEffect, ...]] = PrometheusSection.ignored_settings
    port: Annotated[int, KEYS["port"]] = KEYS["port"].default
    address: Annotated[str, KEYS["address"]] = KEYS["address"].default
    gateway: Annotated[str | None, KEYS["gateway"]] = KEYS["gateway"].default
    every_s: Annotated[float, KEYS["every_s"]] = KEYS["every_s"].default
    _series: list[PrometheusMetrics] = field(default_factory=list, init=False, repr=False, compare=False)

    def start(self, plan: Plan) -> None:
        self._series[:] = [PrometheusMetrics(self, plan)]

    def round(self, record: RoundRecord) -> None:
        self._series[0].note(record)

    def event(self, event: Event) -> None:
        self._series[0].note(event)

    def end(self, result: Result) -> None:
        self._series.pop().close(has_failed=result.state == "failed")


class PrometheusMetrics:
    """The Prometheus metrics of one run, since its start."""

    def __init__(self, settings: Exporter, plan: Plan) -> None:
        from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector

        self.port = settings.port
        self.address = settings.address
        self.gateway = settings.gateway
        self.every_s = settings.every_s
        self._untold: deque[tuple[float, RoundRecord | Event]] = deque()
        self._telling = Lock()
        self._usage = ClusterUsage()  # as far as it has been counted
        self._server: tuple[Any, Thread] | None = None
        self._pusher = Thread(target=self._push_on, name="fedgen-metrics", daemon=True)
        self._over, self._was_scraped = Flag(), Flag()
        self._scrape_times: deque[float] = deque(maxlen=2)
        self.plan = plan
        self.run = plan.folder.resolve().name
        self.registry: CollectorRegistry = CollectorRegistry()
        self.registry.register(self)  # the first one whose `collect` is called
        ProcessCollector(registry=self.registry)  # memory and CPU seconds of this process

        def counter(name: str, what: str, *labels: str) -> Callable[..., Counter]:
            series = Counter(f"fedgen_{name}", what, ("run", *labels), registry=self.registry)
            return cache(partial(series.labels, self.run))  # looking a series up costs more than changing it

        def gauge(name: str, what: str, *labels: str) -> Callable[..., Gauge]:
            series = Gauge(f"fedgen_{name}", what, ("run", *labels), registry=self.registry)
            return cache(partial(series.labels, self.run))

        self.rounds = counter("rounds", "Rounds run by this process")
        self.skipped = counter("rounds_skipped", "Rounds with too few updates, which kept the state")
        self.seconds = counter("round_seconds", "Wall time of the rounds, by phase", "phase")
        self.activity = counter("worker_seconds", "The same time as the mean worker spends it, by activity", "activity")
        self.busy = counter("worker_busy_seconds", "Time in which a Ray worker computes", "worker")
        self.worker_bytes = counter("worker_bytes", "Bytes that a Ray worker receives and sends", "worker")
        self.outside = counter("outside_rounds_seconds", "Wall time outside the rounds, by activity", "activity")
        self.updates = counter("client_updates", "Clients of the rounds, by outcome", "outcome")
        self.rejections = counter("rejections", "Rejected updates, by reason", "reason")
        self.bytes = counter("traffic_bytes", "Payload bytes, up from the clients and down to them", "direction")
        self.events = counter("events", "Events of events.jsonl, by kind", "event")
        self.metric = gauge(
            "metric", "Metrics of the last evaluated round, such as accuracy and loss", "metric", "split"
        )
        self.round_number = gauge("last_round", "Number of the last round")
        self.round_time = gauge("last_round_timestamp_seconds", "When the last round ended, or the run began")
        self.workers = gauge("workers", "Ray workers that run; 0 without Ray")
        self.wanted = gauge("workers_wanted", "Ray workers that the run asks for; 0 without Ray")
        self.blocks = gauge("blocks_waiting", "Blocks of clients without a result, in the step that is computed now")
        self.state = gauge("running", "1 while the run is training, 0 when it has ended")
        self.failed = gauge("failed", "1 if the run has ended as failed")
        self.resident = gauge("memory_bytes", "Memory of the run's process")
        self.memory = gauge("gpu_memory_bytes", "GPU memory that tensors take, at most since the start")
        gauge("rounds_planned", "Rounds of the whole run")().set(plan.rounds)
        self._begin(plan)
        self._serve()

    def _begin(self, plan: Plan) -> None:
        """Every series exists from the start, so that rates and alerts see its first change."""
        for outcome in ("admitted", "rejected", "failed", "late", "lost"):
            self.updates(outcome)
        for reason in (*REASONS.values(), "message"):
            self.rejections(reason)
        for series in (self.rounds, self.skipped, self.workers, self.wanted, self.failed):
            series()
        for event in ("retried", "block_failed", "not_finite", "failed"):
            self.events(event)
        self.round_number().set(plan.first_round - 1)
        self.round_time().set_to_current_time()
        self.state().set(1)

    def _serve(self) -> None:
        """Open the page, or push now and then from a thread, as a gateway that hangs must not hold up the rounds."""
        from prometheus_client import start_http_server

        if self.gateway is not None:
            try:
                self._push(self.gateway)
            except OSError as error:
                problem = mask_text(f"metrics do not reach {self.gateway} ({error})")
                self.plan.note(
                    Topic.REPORTING.warning(f"{problem}; the run keeps retrying, so start the gateway at that address")
                )
            self._pusher.start()
            return
        try:
            self._server = start_http_server(self.port, addr=self.address, registry=self.registry)
        except OSError as error:
            raise FedgenError(
                f"tracking.prometheus: port {self.port} of {self.address} cannot be opened ({error.strerror}); another "
                "run may use it: choose another port, or 0 for a free one"
            ) from error
        self.plan.note(f"metrics for Prometheus: http://{self.address}:{self._server[0].server_port}/metrics")

    def note(self, news: RoundRecord | Event) -> None:
        self._untold.append((time.time(), news))
        if len(self._untold) > 1000:
            self._count_news()

    def collect(self) -> list[Metric]:
        """Count what is new; the metrics themselves are collected after it."""
        self._scrape_times.append(time.monotonic())
        self._was_scraped.set()
        self._count_news()
        return []

    def _count_news(self) -> None:
        self.blocks().set(self.plan.blocks_waiting())
        self.resident().set(resident_bytes())
        with self._telling:
            self._count_usage(self.plan.usage())
            while self._untold:
                at, news = self._untold.popleft()
                if isinstance(news, Event):
                    self._count_event(news)
                else:
                    self._count_round(news, at)

    def _count_usage(self, usage: ClusterUsage) -> None:
        before, self._usage = self._usage, usage
        for name, worker in usage.workers.items():
            counted = before.workers.get(name, WorkerUsage())
            self.busy(name).inc(worker.busy_s - counted.busy_s)
            self.worker_bytes(name).inc(worker.bytes - counted.bytes)
        for activity, seconds in usage.outside_rounds_s.items():
            self.outside(activity).inc(seconds - before.outside_rounds_s.get(activity, 0.0))

    def _count_round(self, record: RoundRecord, at: float) -> None:
        self.rounds().inc()
        self.skipped().inc(record.skipped)
        self.round_number().set(record.round)
        self.round_time().set(at)
        for phase, seconds in record.seconds.items():
            self.seconds(phase).inc(max(seconds, 0.0))
        for activity, spent in record.worker_seconds.items():
            self.activity(activity).inc(max(spent or 0.0, 0.0))
        for outcome, count in vars(record.clients).items():
            self.updates(outcome).inc(count)
        self.bytes("up").inc(record.bytes.up)
        self.bytes("down").inc(record.bytes.down)
        for name, value in record.metrics.items():
            metric = MetricName.of(name)
            self.metric(metric.base, metric.split).set(math.nan if value is None else value)
        self.memory().set(_gpu_bytes())

    def _count_event(self, event: Event) -> None:
        self.events(event.event).inc()
        if event.event == "rejected":
            word = str(event.details.get("reason")).partition(" ")[0]
            self.rejections(REASONS.get(word, "message")).inc()
        for key, gauge in (("running", self.workers), ("wanted", self.wanted)):
            value = event.details.get(key)
            if event.event == "workers" and isinstance(value, int):
                gauge().set(value)

    def close(self, has_failed: bool) -> None:
        self.failed().set(has_failed)
        self.state().set(0)
        if self._server is not None:
            self._await_last_scrape()
            server, thread = self._server
            server.shutdown()
            server.server_close()
            thread.join()
        elif self.gateway is not None:
            self._over.set()
            self._pusher.join()
            with suppress(OSError):
                self._push(self.gateway)

    def _await_last_scrape(self) -> None:
        self._was_scraped.clear()
        times = [*self._scrape_times]
        if len(times) == 2 and (interval_s := times[1] - times[0]) < MAX_SCRAPE_INTERVAL_S + 1:
            self._was_scraped.wait(times[1] + 1.2 * interval_s - time.monotonic())

    def _push_on(self) -> None:
        while not self._over.wait(self.every_s):
            with suppress(OSError):  # the gateway may come back
                self._push(str(self.gateway))

    def _push(self, gateway: str) -> None:
        from prometheus_client import push_to_gateway

        push_to_gateway(gateway, "fedgen", self.registry, {"run": self.run}, timeout=5)


def _gpu_bytes() -> int:
    import torch

    from fedgen.machine.device import has_memory_statistics

    return torch.cuda.max_memory_allocated() if torch.cuda.is_initialized() and has_memory_statistics() else 0
