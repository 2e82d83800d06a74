"""A coordinator without a GPU drives workers that have one: in a simulated cluster, and on nodes of a real Ray."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pretended
import pytest
import torch
from cases import in_ci
from messages import missing
from paths import HELPERS
from simulated_cluster import simulate
from tracer import Counts, Tracer

from fedgen import registry
from fedgen.machine.device import HOST
from fedgen.server.pools.on_ray import ray_cluster
from fedgen.server.pools.on_ray.ray_workers import Machines
from fedgen.server.run.coordinator import coordinator_of
from fedgen.server.run.result import Result
from fedgen.server.run.start import resume, run
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]
Tables = dict[str, dict[str, Any]]
Compare = Callable[[Tables], Counts]

WIDE = {"name": "mlp", "hidden": [8], "norm": "layer"}
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}}


@pytest.fixture
def compare(tiny: Tiny, run_in: Callable[..., Result], monkeypatch: pytest.MonkeyPatch) -> Compare:
    """compare(tables) -> the counts of a run on three GPU nodes, which has the hash of one process on the mock."""
    clusters = simulate(monkeypatch)

    def both(tables: Tables) -> Counts:
        tables = {"model": WIDE, **tables, "training": {"device": "cuda", "block": 3, **tables.get("training", {})}}
        with Tracer() as tracer:
            alone = run_in(tiny(**tables), "alone")
            with tracer.counting() as counts:
                spread = run_in(tiny(**tables, runtime={"backend": "ray"}), "spread")
        assert clusters[0]._federation.learner.device == HOST
        assert (spread.state, spread.sha256, spread.client_sha256) == (alone.state, alone.sha256, alone.client_sha256)
        return counts

    return both


def attacked(rule: Any = "median", attack: str = "sign_flip", wrappers: tuple[str, ...] = (), **more: Any) -> Tables:
    aggregation = {"f": 1, "rule": rule, "wrappers": list(wrappers)}
    byzantine = {"clients": 2, "attack": attack}
    return {
        "aggregation": aggregation,
        "byzantine": byzantine,
        "federation": {"cohort": 8},
        "data": {"validation": 0.2},
        **more,
    }


@pytest.mark.release
@pytest.mark.parametrize("rule", in_ci(registry.members("rule"), "mean", "flag", "centred_clipping", "fltrust"))
def test_rules(rule: str, compare: Compare) -> None:
    compare(attacked(rule))


@pytest.mark.ci
@pytest.mark.parametrize("attack", in_ci(registry.members("attack"), "alie", "mimic"))
def test_attacks(attack: str, compare: Compare) -> None:
    compare(attacked(attack=attack))


GOSSIP = {"federation": {"mode": "gossip"}}
CASES: dict[str, Tables] = {
    "scaffold": {"training": {"method": "scaffold"}, "federation": {"server_optimizer": "adam"}},
    "ditto": {"training": {"method": "ditto"}, "data": {"client_test": 0.2}},
    "spsa": {"training": {"method": "spsa", "steps": None}},
    "ggeur": {"training": {"wrappers": [{"name": "ggeur", "target": 20, "start": "none", "prototypes": 1}]}},
    "noise": {"privacy": {"epsilon": 50.0, "unit": "participant", "noise": "repeatable"}},
    "gossip": {**GOSSIP, "aggregation": {"wrappers": ["variance_correction"]}, "data": {"client_test": 0.2}},
    "robust gossip": attacked("centred_clipping", "alie", **GOSSIP),
    "delta_sum": {**GOSSIP, "aggregation": {"wrappers": ["delta_sum"]}},
    "virtual time": {**GOSSIP, "gossip": {"clock": "events"}},
}


@pytest.mark.ci
@pytest.mark.release(unless=["scaffold"])
@pytest.mark.parametrize("case", in_ci(CASES, "scaffold", "spsa", "ggeur", "gossip", "robust gossip"))
def test_methods(case: str, compare: Compare) -> None:
    compare(CASES[case])


@pytest.mark.release
def test_the_generator_of_servergen_trains_on_a_worker(compare: Compare, monkeypatch: pytest.MonkeyPatch) -> None:
    from fedgen.fedsyn.servergen import ServerGen
    from fedgen.training.trainer import Trainer

    devices = []

    def gradients(self: Trainer, *args: Any, plain: Any = Trainer.gradients, **options: Any) -> Any:
        devices.append(options["start"].device)
        return plain(self, *args, **options)

    monkeypatch.setattr(Trainer, "gradients", gradients)
    monkeypatch.setattr(ServerGen, "_compute_metrics", lambda *args: {})  # it trains classifiers, for seconds
    compare({"model": GAN, "training": {"method": {"name": "servergen", "generator_steps": 2}}})
    assert devices == [pretended.GPU] * 8


@pytest.mark.release
def test_a_run_on_gpu_workers_resumes(tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gpu: Any) -> None:
    simulate(monkeypatch)
    tables = {"training": {"device": "cuda", "method": "scaffold"}, "runtime": {"backend": "ray"}}
    whole = run(tiny(**tables, federation={"rounds": 3}), tmp_path / "whole")
    assert resume(run(tiny(**tables), tmp_path / "part").folder, rounds=3).sha256 == whole.sha256


@pytest.mark.ci
@pytest.mark.parametrize(("gpus", "clients", "on_host"), [(1, 8, False), (2, 8, True), (2, 1, False)])
def test_the_coordinator_leaves_the_gpus_to_ray(gpus: int, clients: int, on_host: bool, tiny: Tiny) -> None:
    training = {"device": "auto", "block": 4}
    with pretended.PretendedGpu(count=gpus):
        federation = coordinator_of(
            tiny(training=training, federation={"cohort": clients}, runtime={"backend": "auto"})
        )
    assert (federation.experiment.training.device, federation.learner.device == HOST) == ("cuda", on_host)


@pytest.mark.parametrize(("here", "there", "device"), [(0, 4, "cuda"), (1, 0, "cpu")])
def test_auto_follows_the_cluster(
    here: int, there: int, device: str, tiny: Tiny, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ray_cluster, "cluster_gpus", lambda address: there)
    with pretended.PretendedGpu(count=here):
        federation = coordinator_of(tiny(training={"device": "auto"}, runtime={"backend": "auto", "address": "head:1"}))
    assert (federation.experiment.training.device, federation.learner.device) == (device, HOST)


def test_workers_are_compared_by_their_own_gpus() -> None:
    events = []
    machines = Machines({"GPU": "", "data": "a"}, lambda event, reason: events.append(reason))
    for model in ("A100", "A100", "H100"):
        machines.compare({"GPU": model, "data": "a"}, "node")
    assert len(events) == 1
    assert "'H100'" in events[0]


def test_receiving_a_tensor_of_a_gpu_does_not_touch_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy is made inside the task, where a full GPU is told from a lost machine."""
    with Tracer(capacity=500):
        sent = ray_cluster._to_array(torch.ones(100, device=pretended.GPU))
        assert ray_cluster._deserialise(sent).device == HOST
        monkeypatch.setattr(ray_cluster, "_is_worker", True)
        received = [ray_cluster._deserialise(sent) for _ in range(2)]
        assert ray_cluster.on_own_gpu(received[:1])[0].device == pretended.GPU
        with pytest.raises(torch.OutOfMemoryError):
            ray_cluster.on_own_gpu(received)


ON_NODES = """
import json, sys
import ray
from ray.cluster_utils import Cluster
from fedgen import Experiment, run
from fedgen.server.pools.on_ray.ray_telemetry import without_telemetry

folder, tests = sys.argv[1:]
small = {"object_store_memory": 100_000_000}
head = {"num_cpus": 0, "num_gpus": 0, "include_dashboard": False, "node_ip_address": "127.0.0.1", **small}
with without_telemetry():
    cluster = Cluster(initialize_head=True, head_node_args=head)
try:
    for number in (2, 3):
        cluster.add_node(num_cpus=2, num_gpus=1, node_ip_address=f"127.0.0.{number}", **small)
    experiment = Experiment(**json.load(open(f"{folder}/tables.json")))
    experiment = experiment.replace(runtime={"address": cluster.address})
    print(run(experiment, f"{folder}/spread", search_path=(folder, tests)).sha256)
finally:
    cluster.shutdown()
"""

FULL = """
from fedgen.clients import gpu_placement as placing
from fedgen.data.digits import Digits

def full(record, device, plain=placing.upload):
    if ray.get_runtime_context().get_assigned_resources()["GPU"] < 1:
        raise torch.OutOfMemoryError("CUDA out of memory")
    return plain(record, device)

if IS_WORKER:
    placing.upload = full

class OnGpus(Digits): pass
"""


@pytest.mark.release
@pytest.mark.needs("cluster")
def test_a_head_without_a_gpu_drives_two_nodes_whose_gpus_are_full_at_first(tiny: Tiny, tmp_path: Path) -> None:
    """Logical GPUs of a real Ray, in a network namespace. The mock exists in workers only.

    The trial finds room for two workers on each GPU; then a broadcast does not fit, and one is left.
    """
    isolated = ["unshare", "-n", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if subprocess.run(["sh", "-c", "unshare -n ip link set lo up"], capture_output=True).returncode:
        pytest.skip("network namespaces need root and the program ip")
    (tmp_path / "in_workers.py").write_text(
        "import ray, torch\nIS_WORKER = ray.is_initialized() and bool(ray.get_runtime_context().get_actor_id())\n"
        f"if IS_WORKER:\n    exec({pretended.IN_WORKERS!r})\n{FULL}"
    )
    tables: Tables = {
        "data": {"clients": 8, "validation": 0.2},
        "model": {"name": "mlp", "hidden": [1000]},
        "training": {"device": "auto", "steps": 1, "block": 2, "method": "scaffold"},
        "aggregation": {"rule": "fltrust"},
        "federation": {"rounds": 2, "cohort": 1.0},
        "tracking": {"report": False},
    }
    with pretended.PretendedGpu():
        alone = run(Experiment(**tables, runtime={"backend": "serial"}), tmp_path / "alone")
    tables["data"]["dataset"] = "in_workers:OnGpus"
    (tmp_path / "tables.json").write_text(json.dumps({**tables, "runtime": {"workers_per_gpu": "auto"}}))
    tests = str(HELPERS)
    path = os.pathsep.join(filter(None, [tests, str(tmp_path), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "RAY_AUTH_MODE": "disabled", "RAY_worker_niceness": "0", "PYTHONPATH": path}
    command = [*isolated, sys.executable, "-c", ON_NODES, str(tmp_path), tests]
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as short:  # for the paths of Ray's sockets
        environment["RAY_TMPDIR"] = short
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stderr[-3000:]
    assert result.stdout.split()[-1] == alone.sha256
    assert 'device = "cuda"' in (tmp_path / "spread/resolved.toml").read_text()
    events = [json.loads(line) for line in (tmp_path / "spread/events.jsonl").read_text().splitlines()]
    troubles = [event["reason"] for event in events if event["event"] in ("memory", "retried", "mixed_machines")]
    assert [not missing(each, "2 workers", "1 share it") for each in troubles] == [True]
