"""Runs cases from the head node of a cluster, and prints a line of JSON with the costs of a round of each.

python -m benchmarks.traffic.meter ADDRESS FOLDER NAMESPACE,... WEIGHTS ROUNDS CASE ...
"""

import gc
import json
import subprocess
import sys
import threading
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from time import monotonic, sleep
from typing import Any
from unittest.mock import patch

from benchmarks.traffic.cases import experiment_of
from fedgen import Observer, Plan, RoundRecord, run
from fedgen.machine.memory import free_heap
from fedgen.server.pools.on_ray.ray_workers import workers_kept

WARM_ROUNDS = 2
"""Rounds in which the workers get their first models and touch their memory; they are not counted."""


def link_bytes(namespace: str) -> tuple[int, int]:
    """(received, sent) by the link of a node, as the kernel counts them."""
    command = ["ip", "-n", namespace, "-json", "-statistics", "link", "show", "eth0"]
    counters = json.loads(subprocess.check_output(command))[0]["stats64"]
    return counters["rx"]["bytes"], counters["tx"]["bytes"]


def private_bytes() -> int:
    """The anonymous memory of this process, which leaves out Ray's object store and mapped files."""
    return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])


class Calls:
    """Counts the calls of Ray actors in a `with` block, and the handles that they take and return."""

    def __enter__(self) -> Calls:
        from ray import ObjectRef
        from ray.actor import ActorHandle

        self.calls = self.objects = 0
        call = ActorHandle._actor_method_call

        def counted(actor: ActorHandle, *words: Any, **named: Any) -> Any:
            returned = call(actor, *words, **named)
            self.calls += 1
            self.objects += sum(isinstance(argument, ObjectRef) for argument in named.get("args") or ())
            self.objects += len(returned) if isinstance(returned, list) else 1
            return returned

        self._patch = patch.object(ActorHandle, "_actor_method_call", counted)
        self._patch.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._patch.stop()


class Meter(Observer):
    """Reads the counters after every round, and watches this process's memory from the start of the run."""

    def __init__(self, namespaces: list[str], calls: Calls) -> None:
        self._namespaces, self._calls = namespaces, calls
        self._readings: list[dict[str, float]] = []
        self._records: list[RoundRecord] = []
        self._seconds: list[float] = []
        self._resumed = 0.0
        self._over = threading.Event()
        self._first_bytes = self._peak_bytes = 0

    def start(self, plan: Plan) -> None:
        self._first_bytes = self._peak_bytes = private_bytes()
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        while not self._over.wait(0.01):
            self._peak_bytes = max(self._peak_bytes, private_bytes())

    def round(self, record: RoundRecord) -> None:
        self._seconds.append(monotonic() - self._resumed)  # with the calls and logs, which the record leaves out
        sleep(0.05)  # for acknowledgements on their way
        head, *workers = map(link_bytes, self._namespaces)
        reading = {"coordinator": sum(head), "calls": self._calls.calls, "objects": self._calls.objects}
        self._readings.append(reading | {f"node {number}": max(link) for number, link in enumerate(workers)})
        self._records.append(record)
        self._resumed = monotonic()

    def costs(self, model_bytes: int) -> dict[str, float]:
        """Medians over the rounds between the first ones and the last; bytes are in models."""
        self._over.set()
        pairs = list(zip(self._readings[WARM_ROUNDS - 1 : -2], self._readings[WARM_ROUNDS:-1], strict=True))
        counts = {name: median(after[name] - before[name] for before, after in pairs) for name in pairs[0][0]}
        records = self._records[WARM_ROUNDS:-1]
        seconds = self._seconds[WARM_ROUNDS:-1]
        return {
            "coordinator": counts["coordinator"] / model_bytes,
            "node": max(value for name, value in counts.items() if name.startswith("node")) / model_bytes,
            "calls": counts["calls"],
            "objects": counts["objects"],
            "memory": (self._peak_bytes - self._first_bytes) / model_bytes,
            "seconds": median(seconds),
            "fastest": min(seconds),
            "slowest": max(seconds),
            **{
                part: median(record.worker_seconds[part] or 0 for record in records)
                for part in records[0].worker_seconds
            },
        }


def main(address: str, folder: str, namespaces: str, weights: str, rounds: str, *cases: str) -> None:
    with workers_kept(), Calls() as calls:
        # A small run starts the workers and imports the libraries, whose memory is not that of a model.
        run(experiment_of("gossip", 1_000, 1, address=address), Path(mkdtemp(dir=folder), "run"))
        for case in cases:
            gc.collect()
            free_heap()
            meter = Meter(namespaces.split(","), calls)
            name, _, transport = case.partition("/")
            runtime = {"address": address, "transport": transport or "object_store"}
            experiment = experiment_of(name, int(weights), int(rounds), **runtime)
            result = run(experiment, Path(mkdtemp(dir=folder), "run"), observers=[meter])
            print(json.dumps({"case": case, "sha256": result.sha256, **meter.costs(4 * int(weights))}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
