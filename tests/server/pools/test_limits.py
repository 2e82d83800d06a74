"""Limits of containers and of ulimit are respected, or named."""

import errno
import json
import os
import resource

import forked
import pytest
from messages import missing
from process_pools import copying, experiment  # noqa: F401

from fedgen import run
from fedgen.machine import linux
from fedgen.server.pools import system_limits
from fedgen.server.pools.local import process_pool
from fedgen.server.store.logs import read_lines


@pytest.fixture
def cgroup(tmp_path, monkeypatch):
    """cgroup(membership, {file: text}) imitates the control groups of a process that may run on 64 cores."""

    def write(membership, files):
        for name, text in {"membership": membership, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    monkeypatch.setattr(linux, "CGROUPS", tmp_path)
    monkeypatch.setattr(linux, "MEMBERSHIP", tmp_path / "membership")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    return write


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        ("0::/", {"cpu.max": "max 100000"}, 64),
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "9000000 100000"}, 64),
        ("0::/slurm/job/step", {"slurm/job/cpu.max": "400000 100000", "slurm/job/step/cpu.max": "max 100000"}, 4),
        ("3:cpu,cpuacct:/docker/1", {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
        ("3:cpu,cpuacct:/job", {"cpu/job/cpu.cfs_quota_us": "300000", "cpu/job/cpu.cfs_period_us": "100000"}, 3),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_a_cpu_quota_limits_the_cores(membership, files, cores, cgroup):
    cgroup(membership, files)
    assert linux.cores() == cores


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", {"memory.max": "5000", "memory.current": "2000"}),
        (
            "0::/job",
            {"job/memory.max": "5000", "job/memory.current": "4000", "job/memory.stat": "a 1\ninactive_file 2000"},
        ),
        ("4:memory:/job", {"memory/job/memory.limit_in_bytes": "5000", "memory/job/memory.usage_in_bytes": "2000"}),
    ],
)
def test_a_memory_limit_bounds_the_free_memory(membership, files, cgroup):
    cgroup(membership, files)
    assert system_limits.free_bytes() == 3000


def test_the_address_space_bounds_the_free_memory(monkeypatch):
    monkeypatch.setattr(system_limits, "soft_limit", lambda kind: 1000 if kind == resource.RLIMIT_AS else None)
    assert system_limits.free_bytes() == 0


MANY_BLOCKS = """
data = { clients = 150, partition = "iid" }
training = { block = 1, wrappers = ["worker_momentum"] }
federation = { rounds = 2, cohort = 1.0 }
aggregation = { rule = "median", f = 2 }
tracking = { report = false }
"""


def limited_run(folder, kind, limit, *settings):
    (folder / "experiment.toml").write_text(MANY_BLOCKS)
    overrides = [word for setting in settings for word in ("--set", setting)]
    words, limits = ["run", "experiment.toml", "--out", "run", *overrides], (limit, resource.getrlimit(kind)[1])
    forked.python(f"import resource; resource.setrlimit({kind}, {limits}); fedgen.server.cli.main({words})", folder)
    return json.loads((folder / "run/result.json").read_text())


@pytest.mark.release
def test_more_blocks_than_open_files_give_the_same_result(tmp_path):
    result = limited_run(tmp_path, resource.RLIMIT_NOFILE, 64, "runtime.workers=2")
    serial = run(tmp_path / "experiment.toml", tmp_path / "serial")
    assert (result["state"], result["sha256"]) == ("completed", serial.sha256)


@pytest.mark.release
def test_a_limit_of_file_size_is_named(tmp_path):
    settings = "runtime.workers=2", "model.hidden=[4000]", "data.clients=8"
    result = limited_run(tmp_path, resource.RLIMIT_FSIZE, 500_000, *settings)
    assert result["state"] == "failed"
    assert "raise it with ulimit -f" in result["message"]


@pytest.mark.ci
@pytest.mark.usefixtures("copying")
def test_a_run_continues_with_the_workers_that_the_system_allows(tmp_path, monkeypatch):
    fork = process_pool.fork
    forks = []

    def limited(*arguments):
        if forks:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        forks.append(fork(*arguments))
        return forks[0]

    monkeypatch.setattr(process_pool, "fork", limited)
    result = run(experiment(), tmp_path / "run")
    (event,) = [line for line in read_lines(result.folder / "events.jsonl") if line["event"] == "workers"]
    assert result.state == "completed"
    assert not missing(event["reason"], "1 worker", "limit of processes")
