"""`fedgen doctor --gpu`: a few rounds of each method on every GPU, twice, and beside the CPU.

A GPU passes if its two runs have the same hash, and its model is within a relative L2 distance of 0.01 of the CPU's.
The exit code is 0 if all checks pass, 1 if one fails, and 2 if there is no GPU.
"""

import json
import os
import resource
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import isfinite
from pathlib import Path
from statistics import median
from time import monotonic
from typing import Any

import torch
from safetensors.torch import load_file

from fedgen.basics.amounts import human_bytes
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import SettingError
from fedgen.machine.device import gpu_model, gpus, has_gpu, peak_gpu_bytes
from fedgen.machine.linux import nvidia_driver_version, rdma_devices
from fedgen.machine.random_generator import drawing_on_host
from fedgen.machine.torch_build import describe_build
from fedgen.server.doctor.machine import node_names
from fedgen.server.doctor.trial_runs import quietly
from fedgen.server.pools.system_limits import soft_limit
from fedgen.server.run.start import run
from fedgen.server.store import file_names
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result
from fedgen.version import __version__

Tables = Mapping[str, Mapping[str, Any]]

ROUNDS = 3
TOLERANCE = 0.01
"""Largest distance between the models of GPU and CPU, relative to the CPU model; training moves them further."""
ANSWER_S = 300
"""The timeout for the GPUs of a cluster to become free and to answer."""

NCCL_VARIABLES = ("NCCL_", "TORCH_NCCL_", "CUDA_VISIBLE_DEVICES", "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES")

COMMON: Tables = {
    "data": {"clients": 6, "partition": "iid"},
    "model": {"name": "mlp", "hidden": [256]},
    "training": {"steps": 3, "batch_size": 32, "optimizer": {"lr": 0.2}},
    "federation": {"rounds": ROUNDS, "evaluate_every": ROUNDS},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}
EVERYONE = {"cohort": 1.0}
CASES: Mapping[str, Tables] = {
    "flag": {"aggregation": {"rule": "flag"}, "federation": EVERYONE},
    "gossip": {
        "model": {"name": "cnn", "padding": 1},
        "training": {"optimizer": {"lr": 0.5}},
        "federation": {"mode": "gossip"},
        "aggregation": {"wrappers": ["variance_correction"]},
    },
    "servergen": {
        "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [32]}, "augment": ["affine"]},
        "training": {
            "method": {"name": "servergen", "generator_steps": 2, "ema": 0.0, "classifiers": ["knn"], "judged": 50},
            "optimizer": {"lr": 0.004},
        },
        "federation": EVERYONE,
    },
    "spsa": {
        "training": {"method": {"name": "spsa", "eps": 0.01}, "steps": None, "optimizer": {"lr": 0.02}},
        "federation": EVERYONE,
    },
    "ggeur": {"training": {"wrappers": [{"name": "ggeur", "target": 50, "start": "none"}]}, "federation": EVERYONE},
    "dp-sgd": {"privacy": {"epsilon": 8.0, "unit": "sample", "noise": "repeatable"}, "federation": EVERYONE},
}
"""The five methods and DP-SGD, on digits, which need no files."""


@dataclass(frozen=True)
class MethodCheck:
    """One method on one GPU: its `distance` from the CPU's model, equal hashes of two runs, and median round times."""

    method: str
    distance: float | None = None
    repeatable: bool = False
    gpu_s: float = 0.0
    cpu_s: float = 0.0
    peak_bytes: int = 0
    notes: tuple[str, ...] = ()
    error: str = ""

    @property
    def agrees(self) -> bool:
        return self.distance is not None and self.distance <= TOLERANCE


@dataclass(frozen=True)
class GpuReport:
    """The rows of the GPU at `place`, with its type and the versions there, and the `setup` that affects NCCL."""

    place: str
    versions: str
    rows: tuple[MethodCheck, ...]
    setup: Mapping[str, object] = field(default_factory=dict)

    @property
    def healthy(self) -> bool:
        return all(row.agrees and row.repeatable for row in self.rows)


def examine_gpus(address: str | None) -> list[GpuReport]:
    """Examine each GPU of this machine or of a cluster. Raises SettingError if there is none."""
    if not address and not has_gpu("cuda"):
        raise SettingError(f"no GPU: torch sees none on this machine: {describe_build()}. For a cluster, add --address")
    print("Running each method on every GPU and on the CPU; this may take three minutes.", file=sys.stderr)
    if address or gpus() > 1:
        return _examine_on_ray(address, examine_gpu)
    return [examine_gpu()]


def examine_gpu() -> GpuReport:
    """Examine the GPU of this process."""
    versions = (
        f"{gpu_model('cuda') or 'torch sees no GPU'}, driver {nvidia_driver_version() or 'unknown'}, "
        f"CUDA {torch.version.cuda or 'none'}, torch {torch.__version__}, fedgen {__version__}"
    )
    rows = []
    for method, tables in CASES.items():
        try:
            with tempfile.TemporaryDirectory(prefix="fedgen-doctor-") as folder:
                rows.append(_compare_devices(method, tables, Path(folder)))
        except Exception as error:  # the other methods may still work
            raise_if_bug()
            rows.append(MethodCheck(method, error=f"{type(error).__name__}: {error}".partition("\n")[0]))
    return GpuReport("GPU 0", versions, tuple(rows), _setup())


def _setup() -> dict[str, object]:
    """Describe what decides how NCCL connects in this process. No other variables are read, as they may be secret."""
    has_nccl = torch.distributed.is_available() and torch.distributed.is_nccl_available()
    return {
        "nccl": torch.cuda.nccl.version() if has_nccl else None,
        "visible_gpus": gpus(),
        "variables": {name: value for name, value in os.environ.items() if name.startswith(NCCL_VARIABLES)},
        "memlock_bytes": "unlimited" if (limit := soft_limit(resource.RLIMIT_MEMLOCK)) is None else limit,
        "rdma_devices": rdma_devices(),
    }


def experiment_of(tables: Tables, device: str) -> Experiment:
    merged = {name: {**COMMON.get(name, {}), **tables.get(name, {})} for name in {*COMMON, *tables}}
    merged["model"] = dict(tables.get("model", COMMON["model"]))
    merged["training"]["device"] = device
    return Experiment(**merged)


def _compare_devices(method: str, tables: Tables, folder: Path) -> MethodCheck:
    experiment = experiment_of(tables, "cuda")
    with drawing_on_host():  # with the CPU's noise; this run also warms the GPU up
        comparable = quietly(run, experiment, folder / "comparable")
    on_cpu = quietly(run, experiment_of(tables, "cpu"), folder / "cpu")
    twice: list[Result] = []
    peak = peak_gpu_bytes(lambda: twice.extend(quietly(run, experiment, folder / name) for name in ("first", "second")))
    return MethodCheck(
        method,
        distance=distance(comparable, on_cpu),
        repeatable=twice[0].sha256 == twice[1].sha256,
        gpu_s=_round_s(twice[1]),
        cpu_s=_round_s(on_cpu),
        peak_bytes=peak,
        notes=tuple(sorted({note for result in (comparable, *twice) for note in _notes(result)} - _notes(on_cpu))),
    )


def distance(result: Result, reference: Result) -> float | None:
    """Between the final models, relative to the norm of the reference; None where it is not finite."""
    one, other = (
        torch.cat([tensor.flatten() for _, tensor in sorted(load_file(each.folder / file_names.MODEL).items())])
        for each in (result, reference)
    )
    relative = float((one - other).norm() / other.norm())
    return relative if isfinite(relative) else None


def _round_s(result: Result) -> float:
    return median(sum(record.seconds.values()) for record in result.records if record.round >= 0)


def _notes(result: Result) -> set[str]:
    events = map(json.loads, (result.folder / file_names.EVENTS).read_text("utf-8").splitlines())
    return {event["reason"] for event in events if event["event"] in ("note", "memory")}


class Examiner:
    """An actor of Ray: it keeps its GPU until all have answered, so that no GPU is examined twice."""

    def examine(self, examine: Callable[[], GpuReport]) -> tuple[str, GpuReport]:
        import ray

        from fedgen.server.pools.on_ray.ray_cluster import use_assigned_gpu

        use_assigned_gpu(ray)
        return str(ray.get_gpu_ids()[0]), examine()


def _examine_on_ray(address: str | None, examine: Callable[[], GpuReport]) -> list[GpuReport]:
    from fedgen.server.pools.on_ray.ray_cluster import connect

    connection = connect(address, 1)
    ray: Any = connection.ray
    examiners = []
    try:
        nodes = [node for node in ray.nodes() if node["Alive"] and node["Resources"].get("GPU", 0) >= 1]
        if not nodes:
            raise SettingError(f"no GPU: no node of the cluster at {address} has one")
        affinity = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy
        actor = ray.remote(num_cpus=0, num_gpus=1)(Examiner)
        for name, node in zip(node_names(nodes), nodes, strict=True):
            on_node = actor.options(scheduling_strategy=affinity(node["NodeID"], soft=False))
            examiners += [(name, on_node.remote()) for _ in range(int(node["Resources"]["GPU"]))]
        calls = [(name, examiner.examine.remote(examine)) for name, examiner in examiners]
        return sorted(_answers(ray, calls), key=lambda report: report.place)
    finally:
        for _, examiner in examiners:
            ray.kill(examiner)
        connection.leave()


def _answers(ray: Any, calls: Sequence[tuple[str, Any]]) -> Iterator[GpuReport]:
    deadline = monotonic() + ANSWER_S
    for node, call in calls:
        try:
            number, report = ray.get(call, timeout=max(0.1, deadline - monotonic()))
            yield replace(report, place=f"{node} GPU {number}")
        except ray.exceptions.RayError as error:
            late = f"no answer within {ANSWER_S} s: the GPU hangs, or another job holds it"
            reason = late if isinstance(error, TimeoutError) else f"its process ended ({type(error).__name__})"
            yield GpuReport(f"{node} GPU ?", "not examined", (MethodCheck("all", error=reason),))


def as_table(reports: Sequence[GpuReport]) -> str:
    lines = [("GPU", "method", "agrees with CPU", "repeatable", "ms a round", "on CPU", "peak memory")]
    lines += [(report.place, row.method, *_cells(row)) for report in reports for row in report.rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    table = [[cell.ljust(width) for cell, width in zip(line, widths, strict=True)] for line in lines]
    table.insert(1, ["-" * width for width in widths])
    remarks = [f"- {report.place}: {report.versions}" for report in reports]
    for report in reports:
        for row in report.rows:
            remarks += [f"- {report.place}, {row.method}: {text}" for text in (*row.notes, row.error) if text]
    healthy = sum(report.healthy for report in reports)
    verdict = f"GPUs that agree with the CPU within {TOLERANCE:g} and repeat their hash: {healthy} of {len(reports)}"
    return "\n".join([*(f"| {' | '.join(line)} |" for line in table), "", *remarks, "", verdict])


def _cells(row: MethodCheck) -> tuple[str, str, str, str, str]:
    if row.error:
        return "FAILED", "-", "-", "-", "-"
    apart = "not finite" if row.distance is None else f"{row.distance:.0e}"
    return (
        f"{'yes' if row.agrees else 'NO'} ({apart})",
        "yes" if row.repeatable else "NO",
        f"{1000 * row.gpu_s:.1f}",
        f"{1000 * row.cpu_s:.1f}",
        human_bytes(row.peak_bytes),
    )
