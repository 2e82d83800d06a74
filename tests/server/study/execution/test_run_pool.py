"""The pool of a study's processes, with mocks in place of the processes and the cluster."""

from itertools import cycle
from unittest.mock import Mock

from fedgen import Experiment
from fedgen.server.pools.pool import Interrupt
from fedgen.server.study.execution import run_pool
from fedgen.server.study.execution.cluster_capacity import Capacity
from fedgen.server.study.execution.messages import Ended
from fedgen.server.study.execution.process_loop import RunJob


def test_processes_do_not_accumulate_while_a_cluster_shrinks_and_grows(tmp_path, monkeypatch):
    started = []

    def start_process(*arguments):
        process = Mock(job=None, is_fork=False)
        process.receive = lambda: Ended(process.job.name, "completed")
        started.append(process)
        return process

    cluster = Mock(capacity=Capacity(fitting=1, requested=0))
    sizes = cycle([2, 1])
    cluster.update = lambda unfinished: setattr(cluster, "capacity", Capacity(next(sizes), requested=0))
    monkeypatch.setattr(run_pool, "PoolProcess", start_process)
    monkeypatch.setattr(run_pool, "ClusterWatch", lambda *arguments: cluster)
    monkeypatch.setattr(run_pool, "wait", lambda connections, timeout: connections)
    experiment = Experiment()
    jobs = [RunJob(str(number), tmp_path, experiment, ()) for number in range(60)]
    reports = []
    with run_pool.RunPool(jobs, 1, tmp_path / "log", reports.append) as pool:
        pool.fill_cluster(jobs[0], Interrupt())
        pool.run(Interrupt())
        still_open = [process for process in started if not process.end.called]
    assert sorted(report.name for report in reports) == sorted(job.name for job in jobs)
    assert len(started) > 10
    assert len(still_open) <= 3  # two members, and the process that watches the cluster
