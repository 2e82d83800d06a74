"""The part of `fedgen doctor --gpu` that tests the collective transport: all GPUs must reach the hash of one."""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from fedgen.errors import FedgenError, SettingError
from fedgen.server.doctor.gpu import ANSWER_S, EVERYONE, Tables, experiment_of
from fedgen.server.doctor.trial_runs import quietly
from fedgen.server.run.start import run
from fedgen.server.store import file_names, run_folder
from fedgen.settings.experiment import Experiment

CASES: dict[str, Tables] = {
    "mean": {"federation": EVERYONE},
    "flag": {"aggregation": {"rule": "flag"}, "federation": EVERYONE},
    "gossip": {"federation": {"mode": "gossip"}},
}
"""They sum, transpose and send models to neighbours."""

SLICE = 256
"""The columns of a slice, with which up to 76 GPUs get a stripe of the small model."""

BLOCK_S = 60.0

BACKENDS = ("nccl", "gloo")


@dataclass(frozen=True)
class ExchangeCheck:
    """One case: the `gpus` that took part, and whether their hash is that of one GPU. None: it is not allowed here."""

    backend: str
    case: str
    gpus: int = 0
    same_hash: bool | None = False
    error: str = ""


def collective_experiment(case: str, backend: str, address: str | None, gpus: int, workers: int) -> Experiment:
    """Return a case with enough clients for all `gpus`, which runs on `workers` of them."""
    runtime = {"backend": "ray", "transport": "collective", "collective_backend": backend, "address": address}
    return experiment_of(CASES[case], "cuda").replace(
        data={"clients": max(6, 2 * gpus)},
        training={"block": 1},
        aggregation={"slice": SLICE},
        runtime={**runtime, "workers": workers, "block_timeout_s": BLOCK_S, "worker_timeout_s": float(ANSWER_S)},
    )


def examine_exchange(address: str | None, gpus: int) -> list[ExchangeCheck]:
    """Run every case on all GPUs with each backend, and on one GPU. A backend ends with its first error."""
    with tempfile.TemporaryDirectory(prefix="fedgen-doctor-") as folder:

        @cache
        def hash_of(case: str, backend: str, workers: int) -> tuple[str, int]:
            experiment = collective_experiment(case, backend, address, gpus, workers)
            result = quietly(run, experiment, Path(folder, f"{case}-{backend}-{workers}"))
            return result.sha256, len(run_folder.read_object(result.folder / file_names.USAGE)["workers"])

        checks, finished = [], []
        for backend in BACKENDS:
            try:
                finished += [(backend, case, *hash_of(case, backend, gpus)) for case in CASES]
            except FedgenError as error:
                checks.append(_failed(backend, error))
        for backend, case, sha256, used in finished:  # last, as a run on one GPU ends the other workers
            try:
                missing = "" if used == gpus else f"{gpus} workers were expected"
                checks.append(ExchangeCheck(backend, case, used, sha256 == hash_of(case, "gloo", 1)[0], missing))
            except FedgenError as error:
                return [*checks, _failed(backend, error)]
    return checks


def _failed(backend: str, error: FedgenError) -> ExchangeCheck:
    return ExchangeCheck(backend, "all", 0, None if isinstance(error, SettingError) else False, first_line(error))


def first_line(error: FedgenError) -> str:
    """Return the reason of an error, without the advice to resume a run whose folder is temporary."""
    return str(error).partition("\n")[0].partition("; `fedgen resume")[0]


def has_passed(checks: Sequence[ExchangeCheck]) -> bool:
    return all(check.same_hash is None or (check.same_hash and not check.error) for check in checks)


def as_lines(checks: Sequence[ExchangeCheck]) -> list[str]:
    lines = []
    for check in checks:
        if not check.gpus:
            outcome = "not run" if check.same_hash is None else "FAILED"
        else:
            outcome = f"{check.gpus} GPUs give {'the hash of one' if check.same_hash else 'ANOTHER HASH than one'}"
        lines.append(f"{check.backend}, {check.case}: {'; '.join(filter(None, [outcome, check.error]))}")
    return lines
