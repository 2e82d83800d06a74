"""A run inside a Ray task or Tune trial trains with the resources that the task holds."""

import pytest

from fedgen.federation import Federation
from fedgen.federation.defaults.resolve_auto import coordinates_on_host
from fedgen.machine import linux
from fedgen.machine.ray_task import INHERITED
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.pool import default_workers
from fedgen.server.run.backend import backend_of
from fedgen.server.run.start import run


@pytest.mark.parametrize(
    ("resources", "device", "runtime", "expected"),
    [
        ("1,0", "cpu", {}, "serial"),
        ("3,0", "cpu", {}, "processes"),
        ("1,1", "cuda", {}, "serial"),
        ("4,2", "cuda", {"workers": 2}, "serial"),
        ("1,0", "cuda", {}, "ray"),
        ("1,0", "cpu", {"backend": "ray"}, "ray"),
        ("1,0", "cpu", {"address": "127.0.0.1:6379"}, "ray"),
    ],
)
def test_a_task_uses_the_cluster_only_if_it_must(resources, device, runtime, expected, tiny, monkeypatch):
    monkeypatch.setenv(INHERITED, resources)
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:6379")
    monkeypatch.setattr(linux, "cores", lambda: 64)
    experiment = tiny(training={"block": 1, "device": device}, runtime={"backend": "auto", **runtime})
    assert backend_of(Federation(experiment, on_host=True)).name == expected
    assert default_workers() == int(resources.split(",")[0])
    assert expected == "ray" or not coordinates_on_host(experiment)


@pytest.mark.release
def test_a_run_and_a_sweep_complete_in_a_task_that_holds_the_last_cpu(tiny, tmp_path):
    experiment = tiny(training={"block": 1}, runtime={"backend": "auto", "worker_timeout_s": 20})

    def trial():
        import fedgen

        study = fedgen.sweep(experiment, out=tmp_path / "study", seeds=2)
        return fedgen.run(experiment, tmp_path / "task").sha256, study.state

    connection = connect("local", 1)
    try:
        outcome = connection.ray.get(connection.ray.remote(num_cpus=1)(trial).remote())
    finally:
        connection.leave()
    assert outcome == (run(experiment.replace(runtime={"backend": "serial"}), tmp_path / "alone").sha256, "completed")
