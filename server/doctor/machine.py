"""Examines a machine, and every node of a cluster: what is wrong for a run, and how to fix it."""

import fcntl
import hashlib
import os
import platform
import re
import shutil
import socket
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any, Literal

from fedgen.basics.amounts import human_bytes
from fedgen.custom.bugs import raise_if_bug
from fedgen.errors import FedgenError
from fedgen.files.folders import files_below
from fedgen.machine import linux, transformers_version
from fedgen.server.store.run_folder import LONGEST_TEMP, ray_parent

State = Literal["ok", "warning", "problem"]
MARKS: dict[State, str] = {"ok": "✓", "warning": "▲", "problem": "✕"}

PACKAGES = ("torch", "ray", "numpy", "scipy", "pydantic", "safetensors", "flwr", "grpcio", "prometheus-client")
LEAST_MEMORY, LEAST_DISK, LEAST_SHARED = 2 * 2**30, 2**30, 2**28
ANSWER_S = 120
"""The timeout for a node's checks."""

SAMPLED_BYTES = 4096
"""The number of bytes that are hashed at each end of a data file."""


@dataclass(frozen=True)
class Finding:
    """The result of one check. `fix` is empty if all is well."""

    subject: str
    state: State
    value: str
    fix: str = ""


def examine() -> list[Finding]:
    """All findings of this machine; a check that fails itself is a problem, too."""
    findings = []
    for check in CHECKS:
        try:
            findings += list(check())
        except Exception as error:
            raise_if_bug()
            name = check.__name__.strip("_").replace("_", " ")
            findings.append(Finding(name, "problem", f"{type(error).__name__}: {error}", "see the message"))
    return findings


def examine_node(data_dir: str | None) -> list[Finding]:
    """The findings of a node for runs of this machine, which pass the data directory to their workers."""
    if data_dir:
        os.environ["FEDGEN_DATA_DIR"] = data_dir
    return examine()


def _finding(subject: str, value: str, fix: str = "", state: State = "problem") -> Finding:
    return Finding(subject, state if fix else "ok", value, fix)


def _python() -> Iterator[Finding]:
    yield _finding("Python", platform.python_version())
    untested = "" if linux.is_linux() else "fedgen is tested on Linux only, and some speed-ups need it"
    yield _finding("system", platform.platform(), untested, "warning")


def _packages() -> Iterator[Finding]:
    for name in PACKAGES:
        try:
            yield Finding(name, "ok", metadata.version(name))
        except metadata.PackageNotFoundError:
            yield Finding(name, "problem", "not installed", f"pip install {name}, or `make setup`")
    if version := transformers_version.installed_version():
        fix = f"pretrained models need {transformers_version.LOWEST_VERSION} or later; {transformers_version.UPGRADE}"
        yield _finding("transformers", version, fix if transformers_version.is_too_old(version) else "", "warning")


def _processor() -> Iterator[Finding]:
    flags = linux.processor_flags()
    wide = next((name for name in ("avx512f", "avx2", "avx") if name in flags), "no AVX")
    slow = "training is several times slower; use another machine type" if flags and "avx2" not in flags else ""
    yield _finding("processor", f"{linux.cores()} cores, {wide if flags else platform.machine()}", slow, "warning")


def _memory() -> Iterator[Finding]:
    free = linux.available_bytes()
    if free is None:
        yield Finding("memory", "ok", "not measured on this system")
        return
    fix = "end other programs, or lower training.block" if free < LEAST_MEMORY else ""
    yield _finding("memory", f"{human_bytes(free)} free", fix, "warning")


def _runs() -> Path:
    """Return the default parent of run folders."""
    runs = Path.cwd() / "runs"
    return runs if runs.is_dir() else Path.cwd()


def _disk() -> Iterator[Finding]:
    for subject, path in {"disk": _runs(), "temporary folder": ray_parent()}.items():
        free = shutil.disk_usage(path).free
        fix = "free some disk space; a run needs checkpoints and logs" if free < LEAST_DISK else ""
        yield _finding(subject, f"{human_bytes(free)} free in {path}", fix)
    if shared := linux.shared_memory_bytes():
        size, _ = shared
        fix = "Ray stores updates there: start the container with --shm-size=2g" if size < LEAST_SHARED else ""
        yield _finding(str(linux.SHARED_MEMORY), human_bytes(size), fix, "warning")
    length = len(str(ray_parent()))
    fix = "Ray's sockets need a shorter path: make /tmp writable, or set TMPDIR" if length > LONGEST_TEMP else ""
    yield _finding("path of the temporary folder", f"{length} characters", fix)


def _locks() -> Iterator[Finding]:
    folder = _runs()
    description, fix = str(folder), ""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                description += ", without file locks: a second job takes a run over, and running runs show as killed"
    except OSError as error:
        fix = f"a run writes its folder there ({error.strerror}); use --out elsewhere"
    yield _finding("folder of runs", description, fix)


def _loopback() -> Iterator[Finding]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        yield Finding("ports", "ok", "this machine can listen on 127.0.0.1")


def _token() -> Iterator[Finding]:
    if os.environ.get("RAY_AUTH_TOKEN"):
        yield Finding("Ray's token", "ok", "that of RAY_AUTH_TOKEN")
        return
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or "~/.ray/auth_token").expanduser()
    if not path.exists():
        expected = os.environ.get("RAY_AUTH_MODE") == "token" or "RAY_AUTH_TOKEN_PATH" in os.environ
        none = "none; a cluster without one executes code for anyone who can reach it"
        named = "RAY_AUTH_TOKEN_PATH" in os.environ
        command = f"openssl rand -hex 32 > {path}" if named else "ray get-auth-token --generate"
        fix = f"copy the token of the cluster there, or make one: (umask 077; {command})"
        yield _finding("Ray's token", f"{path} does not exist" if expected else none, fix if expected else "")
        return
    open_to_others = path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    yield _finding("Ray's token", str(path), f"others can read it: chmod 600 {path}" if open_to_others else "")


def _gpu() -> Iterator[Finding]:
    import torch

    from fedgen.machine.device import missing_kernels
    from fedgen.machine.torch_build import describe_build

    version = linux.nvidia_driver_version()
    if torch.cuda.is_available():
        names = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
        fix = next(filter(None, map(missing_kernels, range(len(names)))), "")
        yield _finding("GPU", f"{', '.join(names)}, driver {version}, CUDA {torch.version.cuda}", fix, "warning")
        return
    fix = describe_build() if version else ""
    yield _finding("GPU", f"driver {version}, but no GPU in torch" if version else "none", fix, "warning")


def _data() -> Iterator[Finding]:
    from fedgen.files.folders import data_folder

    folder = data_folder(None)
    if not folder.is_dir():
        what = "is not a folder" if folder.exists() else "does not exist"
        named = "FEDGEN_DATA_DIR" in os.environ
        fix = "set FEDGEN_DATA_DIR to the folder that holds the data sets" if named or folder.exists() else ""
        yield _finding("data directory", f"{folder} {what}" if fix else f"{folder} {what}; digits need none", fix)
        return
    readable = os.access(folder, os.R_OK | os.X_OK)
    names = sorted(path.name for path in folder.iterdir() if path.is_dir()) if readable else []
    fix = "" if readable else f"this user cannot read it: chmod a+rX {folder}"
    yield _finding("data directory", f"{folder}: {', '.join(names) or 'empty'} ({_contents(folder)})", fix)


def _contents(folder: Path) -> str:
    """A short hash to compare nodes: names, sizes, beginnings and ends of all files."""
    digest = hashlib.sha256()
    for path in files_below(folder):
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - SAMPLED_BYTES))
            end = file.read()
            file.seek(0)
            digest.update(repr((str(path.relative_to(folder)), size, file.read(SAMPLED_BYTES), end)).encode())
    return digest.hexdigest()[:8]


Check = Callable[[], Iterator[Finding]]
CHECKS: Sequence[Check] = (_python, _packages, _processor, _memory, _disk, _locks, _loopback, _token, _gpu, _data)

ALIKE = ("Python", *PACKAGES, "data directory")
"""Subjects that should be the same on every node."""


def examine_nodes(address: str) -> dict[str, list[Finding]]:
    """Return {node: findings} of a cluster, with differences from this machine. Raises FedgenError without one."""
    from fedgen.server.pools.on_ray.ray_cluster import connect

    here = {finding.subject: finding.value for finding in examine()}
    connection = connect(address, 1)
    try:
        ray: Any = connection.ray
        look = ray.remote(num_cpus=0)(examine_node)
        data_dir = os.environ.get("FEDGEN_DATA_DIR")
        affinity = ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy
        nodes = [node for node in ray.nodes() if node["Alive"]]
        calls = [
            look.options(scheduling_strategy=affinity(node["NodeID"], soft=False)).remote(data_dir) for node in nodes
        ]
        by_node = {}
        for name, call in zip(node_names(nodes), calls, strict=True):
            try:
                findings: list[Finding] = ray.get(call, timeout=ANSWER_S)
            except ray.exceptions.RayError as error:
                findings = [_no_answer(error)]
            by_node[name] = [_compare_finding(finding, here) for finding in findings]
        return by_node
    finally:
        connection.leave()


def node_names(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """The address of every node, with the beginning of its id in Ray where a machine has several."""
    addresses = [node["NodeManagerAddress"] for node in nodes]
    return [
        f"node {address}" + (f" ({node['NodeID'][:8]})" if addresses.count(address) > 1 else "")
        for node, address in zip(nodes, addresses, strict=True)
    ]


def _no_answer(error: Exception) -> Finding:
    if isinstance(error, TimeoutError):
        return Finding("answer", "problem", f"none within {ANSWER_S} s", "end other work on the node, and ask again")
    return Finding("answer", "problem", f"none ({type(error).__name__})", "see whether the node still runs")


def _compare_finding(finding: Finding, here: dict[str, str]) -> Finding:
    other = here.get(finding.subject)
    if finding.state != "ok" or finding.subject not in ALIKE or finding.value == other:
        return finding
    fix = f"this machine has {other}: install the same versions, and copy the same data, everywhere"
    return Finding(finding.subject, "problem", finding.value, fix)


def connection_problem(error: FedgenError) -> Finding:
    """Convert a connection error to a finding, without the advice for runs."""
    cause = error.__cause__ or error
    reason, *fix = re.split("[:;] ", str(cause), maxsplit=1) if isinstance(cause, FedgenError) else [str(cause)]
    where = "give the address of a running head, such as 10.0.0.5:6379"
    return Finding("connection", "problem", reason, fix[0] if fix else where)


def as_text(found: dict[str, list[Finding]]) -> str:
    lines = []
    for machine, findings in found.items():
        lines.append(machine)
        for finding in findings:
            lines.append(f"  {MARKS[finding.state]} {finding.subject}: {finding.value}")
            lines += [f"      {finding.fix}"] if finding.fix else []
    return "\n".join(lines)
