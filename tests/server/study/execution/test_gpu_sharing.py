"""How a study fills GPUs, with mocks in place of its processes."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from pretended import PretendedGpu

from fedgen import Experiment, SettingError
from fedgen.server.pools.pool import Interrupt
from fedgen.server.study.execution import concurrency, gpu_sharing, run_pool
from fedgen.server.study.execution.gpu_sharing import GpuSharing
from fedgen.server.study.execution.messages import Ended, GivesWay, GpuPlan, Progress
from fedgen.server.study.execution.process_loop import RunJob


@pytest.fixture
def study(tmp_path, monkeypatch):
    """study(fitting by run, ...) returns, by run, the most runs that trained on its GPU, and the runs that gave way."""

    def execute(fitting, sharing, gpus=1, lacking=(), is_exclusive=False):
        training, company, gave_way, ended = {}, {}, [], []

        def messages(job, gpu):
            name, share = job.name, job.gpu_share
            if is_exclusive and gpu in training.values():
                assert share
                gave_way.append(name)
                yield GivesWay(name, is_exclusive=True)
            if share and share.is_planned:
                yield GpuPlan(name, fitting[name])
                if fitting[name] < share.runs:
                    gave_way.append(name)
                    yield GivesWay(name, lacked_memory=False)
            training[name], company[name] = gpu, 0
            for done in range(5):
                here = [run for run in training if training[run] == gpu]
                company.update({run: max(company[run], len(here)) for run in here})
                yield Progress(name, done, 5)
            del training[name]
            if share and name in lacking:
                gave_way.append(name)
                yield GivesWay(name, lacked_memory=True)
            ended.append(name)
            yield Ended(name, "completed")

        def start_process(log, threads, gpu, may_fork):
            process, current = Mock(job=None, gpu=gpu, is_fork=False, needs_verification=False), SimpleNamespace()
            process.send = lambda sent: isinstance(sent, RunJob) and setattr(current, "run", messages(sent, gpu))
            process.receive = lambda: next(current.run)
            return process

        monkeypatch.setattr(run_pool, "PoolProcess", start_process)
        monkeypatch.setattr(run_pool, "with_snapshot", lambda job, member: job)
        monkeypatch.setattr(run_pool, "wait", lambda connections, timeout: connections)
        jobs = [RunJob(name, tmp_path, Experiment(), (), gpus=gpus) for name in fitting]
        at_once = gpus if sharing.is_planned else sharing.at_once
        with run_pool.RunPool(jobs, at_once, tmp_path / "log", lambda message: None, sharing) as pool:
            pool.run(Interrupt())
        assert sorted(ended) == sorted(fitting)
        return company, gave_way

    return execute


@pytest.mark.parametrize("gpus", [1, 2])
@pytest.mark.parametrize("fitting", [1, 2, 4])
def test_a_gpu_gets_as_many_runs_as_their_plans_allow(study, gpus, fitting):
    company, gave_way = study(dict.fromkeys("abcdefghijkl", fitting), GpuSharing(4 * gpus, 4, True), gpus)
    assert (max(company.values()), gave_way) == (fitting, [])


def test_the_cores_limit_the_runs_on_all_gpus(study):
    company, _ = study(dict.fromkeys("abc", 4), GpuSharing(3, 2, True), gpus=2)
    assert sorted(company.values()) == [1, 2, 2]


def test_a_large_run_among_small_ones_waits_for_an_empty_gpu(study):
    company, gave_way = study(
        {**dict.fromkeys("abcd", 4), "large": 1, **dict.fromkeys("efghijk", 4)}, GpuSharing(4, 4, True)
    )
    assert (company["large"], gave_way) == (1, ["large"])
    assert company["a"] == company["f"] == 4


@pytest.mark.parametrize("is_planned", [True, False])
def test_a_run_that_lacks_memory_is_repeated_alone_and_fewer_share_afterwards(study, is_planned):
    company, gave_way = study(dict.fromkeys("abcdefghijkl", 4), GpuSharing(4, 4, is_planned), lacking="b")
    assert (company["a"], company["b"], company["k"], gave_way) == (4, 1, 2, ["b"])


@pytest.mark.parametrize("is_planned", [True, False])
def test_a_gpu_that_admits_one_process_takes_one_run_at_a_time(study, is_planned):
    company, gave_way = study(dict.fromkeys("abcdefgh", 4), GpuSharing(4, 4, is_planned), is_exclusive=True)
    assert (set(company.values()), gave_way) == ({1}, ["b", "c", "d"])


@pytest.mark.parametrize(
    ("reason", "sent"),
    [("CUDA-capable device(s) is/are busy or unavailable", [GivesWay("a", is_exclusive=True)]), ("unknown error", [])],
)
def test_a_run_gives_way_if_another_process_has_its_gpu(reason, sent, monkeypatch):
    messages = []
    monkeypatch.setattr(gpu_sharing.os, "kill", lambda process, signal: None)
    monkeypatch.setattr(gpu_sharing, "free_unused_models", lambda: None)
    terms = gpu_sharing.sharing_gpu("a", gpu_sharing.GpuShare(2, True), SimpleNamespace(send=messages.append))
    with pytest.raises(SettingError), terms:
        raise SettingError("model.name cannot be made") from RuntimeError(f"CUDA error: {reason}")
    assert messages == sent


@pytest.mark.parametrize(
    ("wanted", "tables", "cores", "expected"),
    [
        ("auto", {}, 64, GpuSharing(8, 4, True)),
        ("auto", {}, 5, GpuSharing(5, 3, True)),
        ("auto", {}, 2, None),
        ("auto", {"training": {"device": "cuda", "threads": 2}}, 8, GpuSharing(4, 2, True)),
        ("auto", {"training": {"device": "cuda:1"}}, 64, GpuSharing(4, 4, True)),
        ("auto", {"training": {"device": "cpu"}}, 64, None),
        ("auto", {"runtime": {"workers": 2}}, 64, None),
        (12, {}, 2, GpuSharing(12, 6, False)),
        (2, {}, 64, None),
    ],
)
def test_the_limits_for_two_gpus(wanted, tables, cores, expected, monkeypatch):
    monkeypatch.setattr(concurrency, "cores", lambda: cores)
    with PretendedGpu(count=2):
        experiment = Experiment(**{"training": {"device": "cuda"}} | tables)
        assert concurrency.plan_gpu_sharing(wanted, experiment, runs=100) == expected
