"""The part of `fedgen doctor --gpu` that tests the collective transport: all GPUs must reach the hash of one."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from fedgen.errors import FedgenError, SettingError
from fedgen.server.gpu_doctor import ANSWER_S, EVERYONE, Tables, experiment_of
from fedgen.server.pools.ray_workers import workers_kept
from fedgen.server.run.start import run
from fedgen.server.store import file_names, run_folder

CASES: dict[str, Tables] = {
    "mean": {"federation": EVERYONE},
    "flag": {"aggregation": {"rule": "flag"}, "federation": EVERYONE},
    "gossip": {"federation": {"mode": "gossip"}},
}
"""They sum, transpose and send models to neighbours."""

SLICE = 256
"""The columns of a slice, with which up to 76 GPUs get a stripe of the small model."""

BLOCK_S = 60.0


@dataclass(frozen=True)
class ExchangeCheck:
    """One case: the `gpus` that took part, and whether their hash is that of one GPU. None: it is not allowed here."""

    case: str
    gpus: int = 0
    same_hash: bool | None = False
    error: str = ""


def examine_exchange(address: str | None, gpus: int) -> list[ExchangeCheck]:
    """Run every case on all GPUs and on one of them; nothing if there is only one."""
    if gpus < 2:
        return []
    with workers_kept(), tempfile.TemporaryDirectory(prefix="fedgen-doctor-") as folder:

        def hash_of(case: str, workers: int) -> tuple[str, int]:
            runtime = {"backend": "ray", "transport": "collective", "address": address, "workers": workers}
            experiment = experiment_of(CASES[case], "cuda").replace(
                data={"clients": max(6, 2 * gpus)},
                training={"block": 1},
                aggregation={"slice": SLICE},
                runtime={**runtime, "block_timeout_s": BLOCK_S, "worker_timeout_s": float(ANSWER_S)},
            )
            result = run(experiment, Path(folder, f"{case}-{workers}"))
            return result.sha256, len(run_folder.read_object(result.folder / file_names.USAGE)["workers"])

        try:
            together = {case: hash_of(case, gpus) for case in CASES}
            alone = {case: hash_of(case, 1)[0] for case in CASES}
        except FedgenError as error:
            refused = isinstance(error, SettingError)
            return [ExchangeCheck("all", 0, None if refused else False, str(error).partition("\n")[0])]
    return [
        ExchangeCheck(case, used, sha256 == alone[case], "" if used == gpus else f"{gpus} workers were expected")
        for case, (sha256, used) in together.items()
    ]


def has_passed(checks: Sequence[ExchangeCheck]) -> bool:
    return all(check.same_hash is None or (check.same_hash and not check.error) for check in checks)


def as_lines(checks: Sequence[ExchangeCheck]) -> list[str]:
    lines = []
    for check in checks:
        if not check.gpus:
            outcome = "not run" if check.same_hash is None else "FAILED"
        else:
            outcome = f"{check.gpus} GPUs give {'the hash of one' if check.same_hash else 'ANOTHER HASH than one'}"
        lines.append(f"Collective transport, {check.case}: {'; '.join(filter(None, [outcome, check.error]))}")
    return lines
