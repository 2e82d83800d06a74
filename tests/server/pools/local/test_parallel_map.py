"""Long work beside the blocks of clients: on all cores, with the results of one, and no more processes than cores."""

import os
import time

import pytest
import torch

from fedgen.errors import FedgenError
from fedgen.judging.judge import SampleEvaluator
from fedgen.machine.cores import cores_used_by, on_all_cores
from fedgen.server.pools import forks, pool
from fedgen.server.pools.local import parallel_map


@pytest.fixture(autouse=True)
def three_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads of the test runner compute nothing."""
    monkeypatch.setattr(forks, "QUIET", (*forks.QUIET, "execnet", "pytest", "hypothesis", "_pytest"))
    monkeypatch.setattr(parallel_map, "can_fork", forks.can_fork)
    monkeypatch.setattr(pool.SHARE, "cores", 3)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)


@pytest.mark.ci
def test_only_long_work_leaves_the_process() -> None:
    def where(seconds: float) -> int:
        time.sleep(seconds)
        return os.getpid()

    with cores_used_by(parallel_map.spread):
        assert {*on_all_cores(where, [0.0] * 5)} == {os.getpid()}
        first, *others = on_all_cores(where, [0.1] * 9)
        assert first == os.getpid()
        assert len({*others}) == 3
        assert os.getpid() not in {*on_all_cores(where, [0.0] * 2, long=True)}


@pytest.mark.ci
def test_nested_parallel_work_shares_the_cores() -> None:
    """Two parts on three cores have one each."""

    def inner(number: int) -> list[int]:
        return [*on_all_cores(lambda item: os.getpid(), range(4), long=True)]

    with cores_used_by(parallel_map.spread):
        parts = [*on_all_cores(inner, range(2), long=True)]
        assert [len({*part}) for part in parts] == [1, 1]
        pool.SHARE.cores = 4
        parts = [*on_all_cores(inner, range(2), long=True)]
        assert [len({*part}) for part in parts] == [2, 2]


@pytest.mark.ci
def test_an_error_of_the_work_is_raised() -> None:
    def fails(number: int) -> int:
        raise FedgenError(f"{number} is wrong")

    with cores_used_by(parallel_map.spread), pytest.raises(FedgenError, match="is wrong"):
        [*on_all_cores(fails, range(3), long=True)]


@pytest.mark.ci
def test_sample_metrics_do_not_depend_on_the_number_of_cores() -> None:
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(60, 5, generator=generator), torch.arange(60) % 3
    judge = SampleEvaluator(classifiers=("knn", "logistic"))
    alone = judge.judge(x, y, x, y, x.flip(0), y.flip(0), 3)
    with cores_used_by(parallel_map.spread):
        beside = judge.judge(x, y, x, y, x.flip(0), y.flip(0), 3)
    assert beside.metrics == alone.metrics
    assert beside.per_class.keys() == alone.per_class.keys()
