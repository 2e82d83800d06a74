"""A run on Ray shows what its workers print, and waits while other jobs hold the cluster."""

import pytest

import fedgen
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.server.pools.on_ray import ray_cluster, ray_supervisor
from fedgen.server.pools.on_ray.ray_pool import RayPool
from fedgen.server.pools.on_ray.ray_workers import end_idle_workers
from fedgen.server.pools.pool import Interrupt
from fedgen.server.pools.worker_output import Printed, reserving_stdout, show_output

TALKING = """
import logging, sys

log = logging.getLogger(__name__)
log.addHandler(logging.StreamHandler())

def fit(model, loader, context):
    print("printed in fit")
    log.warning("logged in fit")
    sys.stdout.buffer.write(b"bytes in fit\\n")
    for x, y in loader:
        model(x).sum().backward()
"""


def talking(tiny, user_module, name):
    user_module(name, TALKING)
    return tiny(
        training={"fit": f"{name}:fit", "block": 2},
        federation={"rounds": 2},
        runtime={"backend": "ray", "workers": 1},
    )


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_output_reaches_the_terminal_and_the_run_folder_once(tiny, user_module, run_in, capsys):
    result = run_in(talking(tiny, user_module, "talks_in_run"))
    terminal = capsys.readouterr()
    stored = (result.folder / "workers.log").read_text()
    for text, stream in [("printed", terminal.out), ("bytes", terminal.out), ("logged", terminal.err)]:
        assert stored.count(f"{text} in fit\n") == 8
        assert stream.count(f"{text} in fit\n") >= 8  # the coordinator tries `fit` too


def print_and_raise(federation, shared, item):
    print("last words")
    raise FedgenError("the task has failed")


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_the_output_of_a_failed_task_is_shown(federation, capsys):
    pool = RayPool(federation, 1, Interrupt())
    try:
        with pytest.raises(FedgenError, match="the task has failed"):
            list(pool.map(print_and_raise, [0], None))
    finally:
        pool.close()
    assert capsys.readouterr().out.count("last words") == 1


@pytest.mark.release
def test_the_output_of_a_study_reaches_the_terminal_and_each_run_folder(tiny, user_module, tmp_path, capsys):
    study = fedgen.sweep(talking(tiny, user_module, "talks_in_study"), out=tmp_path / "study", seeds=2)
    assert [(run.folder / "workers.log").read_text().count("printed in fit") for run in study.runs] == [8, 8]
    assert capsys.readouterr().out.count("printed in fit") == 16


def test_output_stays_off_a_stdout_that_is_reserved_for_json(capsys):
    with reserving_stdout(True):
        show_output([Printed("stdout", "text")], set())
    assert tuple(capsys.readouterr()) == ("", "text")


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_run_waits_for_busy_resources_unless_it_has_a_timeout(tiny, monkeypatch):
    import ray

    monkeypatch.setattr(ray_cluster._home, "own", False)  # as if somebody else had started this Ray
    for name, seconds in {"WORKER_TIMEOUT_S": 1.0, "BUSY_S": 3.0, "PATIENCE_S": 3.0}.items():
        monkeypatch.setattr(ray_supervisor, name, seconds)
    end_idle_workers(ray)
    other_job = ray.remote(num_cpus=ray.cluster_resources()["CPU"])(type("OtherJob", (), {})).remote()
    ray.get(other_job.__ray_ready__.remote())
    messages = []
    interrupt = Interrupt()

    def stop_waiting(event, reason, **details):
        messages.append(reason)
        interrupt.requested = reason.startswith(ray_supervisor.WAITING)

    try:
        with pytest.raises(FedgenError, match=r"worker_timeout_s = 2"):
            RayPool(Federation(tiny(runtime={"backend": "ray", "worker_timeout_s": 2})), 1, Interrupt())
        with pytest.raises(fedgen.errors.StopRequested):
            RayPool(Federation(tiny(runtime={"backend": "ray"})), 1, interrupt, on_event=stop_waiting)
        assert "0 of them free" in messages[-1]
        with pytest.raises(FedgenError, match="no Ray worker answered"):  # no node has so many CPUs
            RayPool(Federation(tiny(training={"threads": 64}, runtime={"backend": "ray"})), 1, Interrupt())
    finally:
        ray.kill(other_job)
