"""deploy/kubernetes: its resources, and what the operators of KubeRay and Prometheus make of them."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from custom_resources import validator_of
from jsonschema import Draft7Validator
from paths import ROOT

from fedgen.server.experiment_file import load_experiment

DEPLOY = ROOT / "deploy"


def strict(file: Path) -> int:
    """Exit code of the check against the schemas of Kubernetes, which have no resources of KubeRay and Prometheus."""
    validate = Path(sys.executable).with_name("kubernetes-validate")
    return subprocess.run(
        [str(validate), "--strict", "--quiet", str(file)], capture_output=True, check=False
    ).returncode


@pytest.mark.ci
def test_resources_match_the_kubernetes_schemas(tmp_path: Path) -> None:
    files = ("base/monitor", "base/network", "storage/namespace", "storage/storage", "files/pod")
    assert [name for name in files if strict(DEPLOY / f"kubernetes/{name}.yaml")] == []
    mistaken = tmp_path / "storage.yaml"
    mistaken.write_text((DEPLOY / "kubernetes/storage/storage.yaml").read_text().replace("accessModes", "accesModes"))
    assert strict(mistaken) == 1


@pytest.fixture(scope="module")
def kuberay() -> dict[str, Draft7Validator]:
    """{kind: what checks a resource of it} of KubeRay."""
    folder = os.environ.get("FEDGEN_KUBERAY_DIR")
    if not folder:
        pytest.skip("FEDGEN_KUBERAY_DIR is not set; `make test TIER=ci KUBERAY=DIR` runs this test")
    names = {"RayJob": "ray.io_rayjobs.yaml", "RayCluster": "ray.io_rayclusters.yaml"}
    return {kind: validator_of(Path(folder) / name) for kind, name in names.items()}


@pytest.mark.ci
def test_the_job_matches_the_kuberay_schema(kuberay: dict[str, Draft7Validator]) -> None:
    job = yaml.safe_load((DEPLOY / "kubernetes/base/job.yaml").read_text())
    kuberay["RayJob"].validate(job)
    cluster = {"apiVersion": "ray.io/v1", "kind": "RayCluster", "metadata": {}, "spec": job["spec"]["rayClusterSpec"]}
    kuberay["RayCluster"].validate(cluster)
    job["spec"]["rayClusterSpec"]["workerGroupSpecs"][0]["groupname"] = "a mistake that must be found"
    assert not kuberay["RayJob"].is_valid(job)


def rendered(overlay: str) -> str:
    if shutil.which("kubectl") is None:
        pytest.skip("kubectl is not installed")
    command = ["kubectl", "kustomize", str(DEPLOY / "kubernetes" / overlay)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.ci
@pytest.mark.parametrize("overlay", ["cpu", "gpu", "multi-gpu", "interactive"])
def test_overlays_render_to_valid_resources(overlay: str, kuberay: dict[str, Draft7Validator]) -> None:
    text = rendered(overlay)
    resources = {resource["kind"]: resource for resource in yaml.safe_load_all(text)}
    kind = "RayCluster" if overlay == "interactive" else "RayJob"
    kuberay[kind].validate(resources[kind])
    assert {"RayJob", "RayCluster"} & resources.keys() == {kind}
    assert "image: fedgen\n" not in text, "every image has the registry of the overlay"
    cluster = resources[kind]["spec"].get("rayClusterSpec", resources[kind]["spec"])
    assert cluster.get("workerGroupSpecs") or not cluster.get("enableInTreeAutoscaling"), "the autoscaler needs groups"


def within(value: object, key: str) -> Iterator[dict[str, Any]]:
    """All tables below a key of that name, at any depth."""
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for name, inner in items:
        if name == key:
            yield from inner if isinstance(inner, list) else [inner]
        yield from within(inner, key)


@pytest.mark.ci
@pytest.mark.parametrize("overlay", ["cpu", "gpu", "multi-gpu", "interactive", "files"])
def test_all_resources_are_in_the_namespace_and_containers_are_unprivileged(overlay: str) -> None:
    """KubeRay adds the container of the autoscaler, with the rights of its options."""
    resources = [*yaml.safe_load_all(rendered(overlay))]
    assert {each["metadata"].get("namespace") for each in resources if each["kind"] != "Namespace"} == {"fedgen"}
    containers = [each for key in ("containers", "autoscalerOptions") for each in within(resources, key)]
    assert containers
    for container in containers:
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


OVERLAYS = ("cpu", "gpu", "multi-gpu", "interactive", "files")


def of_kind(kind: str, overlay: str) -> list[dict[str, Any]]:
    return [each for each in yaml.safe_load_all(rendered(overlay)) if each["kind"] == kind]


@pytest.mark.ci
def test_all_overlays_ask_for_the_same_volumes() -> None:
    """Kubernetes refuses to shrink a claim, and often to grow it."""
    first, *others = (of_kind("PersistentVolumeClaim", overlay) for overlay in OVERLAYS)
    assert len(first) == 2
    assert all(claims == first for claims in others)


@pytest.mark.ci
@pytest.mark.parametrize("overlay", ["cpu", "gpu", "multi-gpu"])
def test_a_job_has_an_immutable_experiment_and_an_optional_token(overlay: str) -> None:
    """Otherwise `kubectl apply` would replace the experiment that the next retry of a running job reads."""
    [experiment], [ray_job] = of_kind("ConfigMap", overlay), of_kind("RayJob", overlay)
    assert experiment["immutable"]
    assert [each["name"] for each in within(ray_job, "configMap")] == [experiment["metadata"]["name"]]
    for container in within(ray_job, "containers"):
        [variable] = container["env"]
        assert (variable["name"], variable["valueFrom"]["secretKeyRef"]["optional"]) == ("HF_TOKEN", True)


@pytest.mark.ci
def test_the_readme_waits_for_what_it_applies_and_names_resources_that_exist() -> None:
    commands = re.findall(r"kubectl (\w+) ([^`\n]*)", (DEPLOY / "kubernetes/README.md").read_text())
    existing, awaited = set[str](), set[str]()
    for verb, arguments in commands:
        named = set(re.findall(r"(?<= )[a-z]+/[\w-]+(?= |$)", arguments))
        if verb == "apply" and "-k deploy" in arguments:
            assert "--server-side" in arguments  # else an annotation of at most 256 KiB repeats the files
            resources = yaml.safe_load_all(rendered(Path(arguments).name))
            existing |= {f"{each['kind'].lower()}/{each['metadata']['name']}" for each in resources}
            awaited = set()
        elif verb in ("wait", "delete"):
            assert named <= existing, arguments
            existing -= named if verb == "delete" else set()
            awaited = named if verb == "wait" else set()
        elif verb in ("cp", "exec"):
            assert awaited, arguments
    assert {"apply", "wait", "cp", "exec", "delete"} <= {verb for verb, _ in commands}


def job() -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "kubernetes/base/job.yaml").read_text())
    return found


def groups(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    """The head's and those of the workers."""
    return [cluster["headGroupSpec"], *cluster.get("workerGroupSpecs", [])]


def bytes_of(size: str) -> int:
    return int(size.removesuffix("Gi")) * 2**30


def test_the_service_of_the_head_has_the_ports_that_a_job_needs() -> None:
    """KubeRay names them itself, unless the container has others."""
    (container,) = job()["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
    needed = {"gcs-server": 6379, "dashboard": 8265, "client": 10001}
    assert ports.items() >= needed.items() or not ports
    assert "metrics" not in ports, "the name of the port for Ray's own metrics"


def test_the_store_of_ray_fits_into_shared_memory() -> None:
    for group in groups(job()["spec"]["rayClusterSpec"]):
        pod = group["template"]["spec"]
        (shared,) = [each["emptyDir"]["sizeLimit"] for each in pod["volumes"] if each["name"] == "shm"]
        limit = bytes_of(pod["containers"][0]["resources"]["limits"]["memory"])
        store = int(group["rayStartParams"].get("object-store-memory", 0.3 * limit))
        assert store <= 0.95 * bytes_of(shared), group.get("groupName", "head")


@pytest.mark.ci
def test_gpu_workers_have_a_head_without_a_gpu_and_room_for_7b() -> None:
    """Each store holds two float32 copies of the model, and the memory beside it one for each GPU and one more."""
    (job,) = [each for each in yaml.safe_load_all(rendered("multi-gpu")) if each["kind"] == "RayJob"]
    head, workers = groups(job["spec"]["rayClusterSpec"])
    gpus = []
    for group in (head, workers):
        pod = group["template"]["spec"]
        limits = pod["containers"][0]["resources"]["limits"]
        (shared,) = [each["emptyDir"]["sizeLimit"] for each in pod["volumes"] if each["name"] == "shm"]
        store = int(group["rayStartParams"]["object-store-memory"])
        gpus.append(limits.get("nvidia.com/gpu", 0))
        assert 2 * 28e9 <= store <= 0.95 * bytes_of(shared)
        assert bytes_of(limits["memory"]) - store >= (gpus[-1] + 1) * 28e9
    assert gpus == [0, 4]
    assert job["spec"]["entrypoint"].endswith(f"training.device=cuda --set runtime.workers={4 * workers['replicas']}")


def test_the_experiment_asks_for_more_machines_than_the_cluster_begins_with() -> None:
    """Ray's autoscaler acts on workers that wait. As many as a round has blocks have something to do."""
    experiment = load_experiment(DEPLOY / "kubernetes/base/experiment.toml")
    (group,) = job()["spec"]["rayClusterSpec"]["workerGroupSpecs"]
    (container,) = group["template"]["spec"]["containers"]
    cpus = int(container["resources"]["limits"]["cpu"])
    assert isinstance(experiment.runtime.workers, int)
    assert group["replicas"] * cpus < experiment.runtime.workers <= group["maxReplicas"] * cpus
    assert experiment.runtime.workers <= experiment.data.clients // int(experiment.training.block)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["kuberay-operator", "kuberay"], ids=["Helm", "kustomize"])
def test_the_network_policy_admits_the_kuberay_operator_under_each_name(name: str) -> None:
    labels = {"app.kubernetes.io/name": name, "app.kubernetes.io/component": "kuberay-operator"}
    policy = yaml.safe_load((DEPLOY / "kubernetes/base/network.yaml").read_text())
    selectors = [each["podSelector"]["matchLabels"] for rule in policy["spec"]["ingress"] for each in rule["from"]]
    assert [selector for selector in selectors if selector.items() <= labels.items()]


def test_prometheus_reads_a_run_once() -> None:
    """Its own service is chosen, and not the one of KubeRay, which takes over the name of the head's pod."""
    service, monitor = yaml.safe_load_all((DEPLOY / "kubernetes/base/monitor.yaml").read_text())
    chosen = monitor["spec"]["selector"]["matchLabels"].items()
    pod = job()["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["metadata"]["labels"]
    assert chosen <= service["metadata"]["labels"].items()
    assert not chosen <= {**pod, "app.kubernetes.io/created-by": "kuberay-operator"}.items()
    assert {each["port"] for each in monitor["spec"]["endpoints"]} == {
        port["name"] for port in service["spec"]["ports"]
    }


@pytest.mark.parametrize(("code", "told"), [(0, 0), (3, 0), (1, 1), (130, 130)])
def test_only_an_unfinished_run_is_restarted(code: int, told: int, tmp_path: Path) -> None:
    """KubeRay starts a new cluster after every exit code but 0."""
    (tmp_path / "fedgen").write_text(f'#!/bin/sh\necho "$@"\nexit {code}\n')
    (tmp_path / "fedgen").chmod(0o755)
    for name in ("run.sh", "experiment.toml"):
        shutil.copy(DEPLOY / "kubernetes/base" / name, tmp_path)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "RUNS": str(tmp_path / "runs")}

    def run_script() -> str:
        command = ["sh", f"{tmp_path}/run.sh", "--set", "a=b"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == told, done.stderr
        return done.stdout.strip()

    began, file, _, folder, *others = run_script().split()
    assert (began, file, others) == ("run", f"{tmp_path}/experiment.toml", ["--set", "a=b"])
    Path(folder).mkdir(parents=True)
    (Path(folder) / "resolved.toml").touch()
    assert run_script() == f"resume {folder} --set a=b"


@pytest.mark.parametrize(
    ("text", "command"),
    [
        ("[sweep]\nseeds = 3", "sweep"),
        ("[ sweep.grid ]\ntraining.epochs = [1, 2]", "sweep"),
        ("[[sweep.list]]\ntraining.epochs = 1", "sweep"),
        ("sweep = { seeds = 3 }", "sweep"),
        ("sweep.seeds = 3", "sweep"),
        ('# [sweep]\n[experiment]\nname = "sweep"', "run"),
    ],
)
def test_the_job_runs_a_whole_study(text: str, command: str, tmp_path: Path) -> None:
    (tmp_path / "fedgen").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "fedgen").chmod(0o755)
    shutil.copy(DEPLOY / "kubernetes/base/run.sh", tmp_path)
    (tmp_path / "experiment.toml").write_text(text)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "RUNS": str(tmp_path / "runs")}
    printed = subprocess.check_output(["sh", f"{tmp_path}/run.sh"], env=environment, text=True)
    assert printed.split()[:3] == [command, f"{tmp_path}/experiment.toml", "--out"]
    assert printed.endswith("--set runtime.workers=auto\n") == (command == "sweep")
