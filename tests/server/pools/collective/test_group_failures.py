"""Faults of the collective transport: the run recovers, or ends early with the reason of every rank."""

import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import forked_group
import pytest
import torch
from data_path_cases import experiment, method
from forked_group import MockNccl, forking
from pretended import GPU

from fedgen import RunFailed, RunStopped, run
from fedgen.server.doctor import transfer as transfer_doctor
from fedgen.server.pools.collective import process_groups
from fedgen.server.pools.collective.group_failures import GroupBroken, RankFailure, group_error
from fedgen.server.pools.collective.process_groups import Membership, ProcessGroups
from fedgen.server.pools.on_ray import ray_group, ray_supervisor
from fedgen.server.pools.pool import WorkLost
from fedgen.server.store.logs import read_lines

SMALL = {"model": {"name": "mlp", "hidden": [8]}, "data": {"clients": 4}, "federation": {"rounds": 2}}
ON_GPU = {"training": {"device": "cuda"}}


def collective(*changes, **runtime):
    return experiment([SMALL, *changes], **{"transport": "collective", "workers": 2, **runtime})


def retries(folder):
    return [line["reason"] for line in read_lines(folder / "events.jsonl") if line["event"] == "retried"]


def nccl_error(kind, reason):
    lines = f"NCCL error in: NCCLUtils.cpp:1, {kind}, NCCL version 2.29.7", "An explanation.", "Last error:", reason
    return torch.distributed.DistBackendError("\n".join([*lines, "Exception raised from create", "frame #0"]))


@pytest.mark.parametrize(
    ("error", "words", "lost_gpu"),
    [
        (nccl_error("invalid usage", "Duplicate GPU\ndetected"), "2.29.7 Last error: Duplicate GPU detected", False),
        (nccl_error("unhandled cuda error", "Cuda failure 700"), "Cuda failure 700", True),
        (nccl_error("unhandled cuda error", "Cuda failure 2 'out of memory'"), "'out of memory'", False),
        (torch.AcceleratorError("CUDA error: uncorrectable ECC error\nCompile with ..."), "ECC error", True),
        (torch.AcceleratorError("CUDA error: out of memory"), "out of memory", False),
    ],
)
def test_a_failure_keeps_the_reason_and_knows_whether_the_gpu_is_lost(error, words, lost_gpu):
    failure = RankFailure.of(error)
    assert failure.reason.endswith(words)
    assert failure.lost_gpu == lost_gpu


def test_the_error_names_every_rank_with_a_reason_of_its_own_and_does_not_retry_without_memory():
    reasons = {"a": "Connection closed by peer", "b": "no driver", "c": "", "d": "no driver", "e": "no /dev/shm"}
    error = group_error([], {name: RankFailure(reason) for name, reason in reasons.items()}, False, True)
    assert (type(error), str(error)) == (WorkLost, "b, d: no driver; e: no /dev/shm")
    assert "by peer" in str(group_error([], {"a": RankFailure(reasons["a"])}, False, True))
    assert not isinstance(group_error([], {"a": RankFailure("the GPU has too little memory")}, False, True), WorkLost)


class Refusing(MockNccl):
    def __init__(self, store, member):
        self.rank = member.rank

    def alltoall_base(self, *arguments):
        raise nccl_error("invalid usage", f"Duplicate GPU {self.rank}")


class Hanging(MockNccl):
    def broadcast(self, *arguments):
        return SimpleNamespace(is_completed=lambda: False)


class Corrupting(MockNccl):
    def _allgather_base(self, *arguments):
        return SimpleNamespace(is_completed=lambda: True, wait=lambda: None)


@pytest.mark.ci
@pytest.mark.release(only=["Hanging-no answer within 2 s", "Corrupting-wrong values"])
@pytest.mark.parametrize(
    ("nccl", "reason"),
    [
        (Refusing, "rank 0 .*Duplicate GPU 0; rank 1 .*Duplicate GPU 1"),
        (Hanging, "no answer within 2 s"),
        (Corrupting, "wrong values"),
    ],
)
def test_a_wrong_setup_of_nccl_ends_the_run_before_its_first_round(nccl, reason, gpu, tmp_path, monkeypatch):
    forking(monkeypatch.setattr)
    monkeypatch.setattr(forked_group, "MockNccl", nccl)
    if nccl is Hanging:
        monkeypatch.setattr(process_groups, "CONNECT", timedelta(seconds=2))
    with pytest.raises(RunFailed, match=f'could not connect.*{reason}.*collective_backend = "gloo".*NCCL_DEBUG_FILE'):
        run(collective(ON_GPU), tmp_path)
    assert not retries(tmp_path)


def test_an_abort_returns_at_once_and_frees_nccl_only_after_its_call():
    inside, proceed, aborted_inside = threading.Event(), threading.Event(), []

    def broadcast(*arguments):
        inside.set()
        proceed.wait()
        inside.clear()
        return SimpleNamespace(is_completed=lambda: False)

    groups = ProcessGroups(Membership(0, 1, "127.0.0.1", b"", 60), GPU)
    groups._nccl = SimpleNamespace(broadcast=broadcast, abort=lambda: aborted_inside.append(inside.is_set()))
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(groups.run, "broadcast", GPU)
        inside.wait()
        groups.abort()
        assert groups.waited_s > 0
        assert groups.waiting_s > 0
        proceed.set()
        assert isinstance(running.exception(), GroupBroken)
    groups.close()
    assert groups.await_release()
    assert aborted_inside == [False]


CUSTOM = '''
import os, signal, sys, time, warnings
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
import torch
from fedgen.methods.sgd import LocalSgd

@dataclass(frozen=True, kw_only=True)
class Talking(LocalSgd):
    fails: bool = False

    def client_update(self, broadcast, block):
        print(f"client {block.clients.item()} in round {block.round}")
        warnings.warn("of a client")
        return super().client_update(broadcast, block)

    def server_update(self, state, inbox, round):
        print(f"server in round {round}", file=sys.stderr)
        warnings.warn("of the server")
        if self.fails:
            raise ValueError("on purpose")
        return super().server_update(state, inbox, round)

def own_link():
    frame = sys._getframe()
    while frame and "link" not in frame.f_locals:
        frame = frame.f_back
    return frame and frame.f_locals["link"]

@dataclass(frozen=True, kw_only=True)
class Faulty(LocalSgd):
    """In round 1, rank 1 has the fault that a file names, once."""

    order: str

    def server_update(self, state, inbox, round):
        link, order = own_link(), Path(self.order)
        if link and (link.rank, round) == (1, 1) and order.exists():
            fault, pid = order.read_text().split()
            order.unlink()
            order.with_name("pid").write_text(str(os.getpid()))
            if fault == "error":
                raise ValueError("on one node")

            def gather(*arguments):
                if fault == "cuda":
                    raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")
                if fault == "stop":
                    os.kill(int(pid), signal.SIGINT)
                return SimpleNamespace(is_completed=lambda: False, wait=pause)

            link._groups._gloo = SimpleNamespace(gather=gather, keeps_open=link._groups._gloo)
        return super().server_update(state, inbox, round)

def pause(timeout):
    time.sleep(timeout.total_seconds())
'''


@pytest.fixture(scope="module")
def custom(tmp_path_factory):
    folder = tmp_path_factory.mktemp("custom")
    (folder / "failing_parts.py").write_text(CUSTOM)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.setattr(ray_supervisor, "PATIENCE_S", 600)
        yield {"search_path": [str(folder)]}


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_prints_and_warnings_reach_the_user_once(custom, tmp_path, capsys):
    with pytest.warns(UserWarning, match="^of ") as warned:
        run(collective(method("failing_parts:Talking")), tmp_path / "run", **custom)
    printed = capsys.readouterr()
    assert sorted(printed.out.splitlines()) == [f"client {k} in round {round}" for k in range(4) for round in (0, 1)]
    assert [line for line in printed.err.splitlines() if "server" in line] == ["server in round 0", "server in round 1"]
    assert sorted(str(each.message) for each in warned) == ["of a client", "of the server"]


@pytest.mark.release
@pytest.mark.needs("ray")
@pytest.mark.filterwarnings("ignore:of ")
def test_output_printed_before_an_error_is_shown(custom, tmp_path, capsys):
    with pytest.raises(RunFailed, match="on purpose"):
        run(collective(method("failing_parts:Talking", fails=True)), tmp_path / "run", **custom)
    assert capsys.readouterr().err.count("server in round 0") == 1


def faulty(fault, tmp_path, **runtime):
    (tmp_path / "order").write_text(f"{fault} {os.getpid()}")
    return collective(method("failing_parts:Faulty", order=str(tmp_path / "order")), **runtime)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_an_error_of_one_rank_names_its_process_and_node(custom, tmp_path):
    with pytest.raises(RunFailed, match="on one node") as failed:
        run(faulty("error", tmp_path), tmp_path / "run", **custom)
    assert f"only in process {(tmp_path / 'pid').read_text()} on this machine" in str(failed.value)


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_a_worker_with_a_cuda_error_in_a_transfer_is_replaced(custom, tmp_path):
    result = run(faulty("cuda", tmp_path), tmp_path / "run", **custom)
    pid = (tmp_path / "pid").read_text()
    (reason,) = retries(result.folder)
    assert f"rank 1 (process {pid} on this machine): CUDA error: uncorrectable ECC" in reason
    assert result.sha256 == run(collective(backend="serial"), tmp_path / "serial").sha256
    for _ in range(300):  # Ray ends it in the background
        if not os.path.exists(f"/proc/{pid}/fd/0"):
            return
        time.sleep(0.1)
    pytest.fail("the worker still runs")


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_group_in_which_all_ranks_wait_is_formed_again(custom, tmp_path, monkeypatch):
    find_stall = ray_group.RayGroup._find_stall

    def sooner(group, began):
        with monkeypatch.context() as patch:  # which does not make a slow worker count as stuck
            patch.setattr(group, "_block_timeout_s", 2.0)
            return find_stall(group, began)

    monkeypatch.setattr(ray_group.RayGroup, "_find_stall", sooner)
    result = run(faulty("silence", tmp_path), tmp_path / "run", **custom)
    assert "only waited for each other for runtime.block_timeout_s" in retries(result.folder)[0]
    assert len(json.loads((result.folder / "usage.json").read_text())["workers"]) == 2
    assert result.sha256 == run(collective(backend="serial"), tmp_path / "serial").sha256


@pytest.mark.release
@pytest.mark.needs("ray")
def test_ctrl_c_does_not_wait_for_a_silent_link(custom, tmp_path, monkeypatch):
    monkeypatch.setattr(ray_group, "STOPPING_S", 1.0)
    with pytest.raises(RunStopped) as stopped:
        run(faulty("stop", tmp_path), tmp_path / "run", **custom)
    assert stopped.value.result.rounds == 1


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_a_first_connection_that_fails_is_not_retried(tmp_path, monkeypatch):
    def without_address(rank, size, address, *others):
        return Membership(rank, size, "\0" if rank else address, *others)

    monkeypatch.setattr(ray_group, "Membership", without_address)
    with pytest.raises(RunFailed, match=r"could not connect.*rank 1 \(process \d+ on this machine\): .*object_store"):
        run(collective(), tmp_path)
    assert not retries(tmp_path)


@pytest.mark.release
@pytest.mark.needs("ray")
def test_the_doctors_transfer_survives_the_loss_of_a_ray_worker(monkeypatch):
    monkeypatch.setattr(transfer_doctor, "BACKENDS", ("gloo",))
    monkeypatch.setattr(transfer_doctor, "collective_experiment", lambda *arguments: collective())
    (check,) = transfer_doctor.examine_transfers(None, 2)
    assert (check.gpus, check.recovered, check.error) == (2, True, "")
    assert check.bytes_per_s > 0
