"""The numbers of a run, kept in a folder if there is one, so that a benchmark that was stopped resumes."""

import json
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path

from benchmarks.fedsyn.setting import BASE, Tables, merged
from fedgen import Experiment, run

KEPT = "FEDGEN_BENCHMARK_RUNS"
"""Environment variable: a folder of findings. Empty it when the code has changed."""


@dataclass(frozen=True)
class Finding:
    """Of one run: its last and first metrics, CPU seconds, and bytes a participant sent and received in all."""

    metrics: Mapping[str, float]
    first: Mapping[str, float]
    seconds: float
    megabytes: float


def run_cached(seed: int, *changes: Tables, base: Tables = BASE) -> Finding:
    """Run one experiment, or read what was found before.

    Raises FedgenError if it fails.
    """
    tables = merged(*changes, {"experiment": {"seed": seed}}, base=base)
    name = sha256(json.dumps(tables, sort_keys=True).encode()).hexdigest()[:16]
    kept = Path(os.environ[KEPT], f"{name}.json") if KEPT in os.environ else None
    if kept is not None and kept.exists():
        return Finding(**json.loads(kept.read_text())["found"])
    found = _measure(Experiment(**tables))
    line = json.dumps({"asked": tables, "found": asdict(found)})
    print(line, file=sys.stderr, flush=True)
    if kept is not None:
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.write_text(line)
    return found


def _measure(experiment: Experiment) -> Finding:
    begun = time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        result = run(experiment, Path(folder) / "run")
    traffic = sum(record.bytes.up + record.bytes.down for record in result.records if record.bytes is not None)
    last, first = (
        {name: float("nan") if value is None else float(value) for name, value in metrics.items()}
        for metrics in (result.metrics, result.records[0].metrics)
    )
    return Finding(last, first, time.process_time() - begun, traffic / experiment.data.clients / 1e6)
