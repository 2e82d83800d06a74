"""The image of deploy/docker, built from Debian's packages, alone and as a Ray cluster of two containers."""

import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from apart import Apart
from networks import NODES, address, wait_for
from paths import ROOT
from programs import find_programs

from fedgen.server.experiment_file import load_experiment
from fedgen.server.run.start import run

pytestmark = [pytest.mark.release, pytest.mark.needs("container")]

QUICKSTART = ROOT / "examples/quickstart.toml"
LIMITS = ["--ulimit=nofile=4096:4096", "--ulimit=nproc=2000:2000"]
AS_SHIPPED = ["--read-only", "--tmpfs=/tmp:exec", "--shm-size=500m"]

Podman = Callable[..., str]


@pytest.fixture(scope="module")
def podman(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    """podman(*words) -> what it prints; the image is fedgen:test."""
    for program in ("podman", "runc", "mmdebstrap"):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    wheels = os.environ.get("PIP_FIND_LINKS", "")
    if not Path(wheels).is_dir():
        pytest.skip("PIP_FIND_LINKS names no folder with a CPU wheel of torch")
    folder = tmp_path_factory.mktemp("podman")
    runroot = tempfile.mkdtemp(prefix="fedgen-", dir="/tmp")  # podman refuses a path of over 50 characters
    own = ["--root", f"{folder}/root", "--runroot", runroot, "--cgroup-manager=cgroupfs", "--runtime=runc"]

    def ask(*words: str) -> str:
        done = subprocess.run(["podman", *own, *words], capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"podman {' '.join(words)}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
        return done.stdout

    packages = "--include=python3,python3-venv,ca-certificates"
    subprocess.run(["mmdebstrap", "--variant=minbase", packages, "bookworm", f"{folder}/base.tar"], check=True)
    ask("import", f"{folder}/base.tar", "localhost/base:1")
    (folder / "base.tar").unlink()
    certificates = "/etc/ssl/certs"
    ask(
        *("build", "--isolation=chroot", "--network=host", LIMITS[0], "--build-arg=BASE=localhost/base:1"),
        f"--build-arg=TORCH_INDEX={Path(wheels).as_uri()}",  # torch comes from PIP_FIND_LINKS
        "--build-arg=EXTRAS=boto3",
        *(f"--volume={wheels}:{wheels}:ro", f"--volume={certificates}:{certificates}:ro"),
        *(f"--env=PIP_FIND_LINKS={wheels}", f"--env=PIP_CERT={certificates}/ca-certificates.crt"),
        *("--file", str(ROOT / "deploy/docker/Dockerfile"), "--tag=fedgen:test", str(ROOT)),
    )
    yield ask
    # Stopping reports an error if a container ends by itself at that moment, as a site does after its run.
    subprocess.run(["podman", *own, "stop", "--all", "--time=0"], capture_output=True, check=False)
    ask("rm", "--all", "--force", "--time=0")
    subprocess.run(["podman", *own, "rmi", "--all", "--force"], capture_output=True, check=False)
    shutil.rmtree(runroot, ignore_errors=True)


def outside(folder: Path, **changes: object) -> str:
    """The hash of the quickstart on this machine."""
    serial = {"runtime.backend": "serial", "tracking.report": False}
    return run(load_experiment(QUICKSTART, {**serial, **changes}), folder / "run").sha256


def sha256(printed: str) -> str:
    result = json.loads(printed.splitlines()[-1])
    assert result["state"] == "completed"
    return str(result["sha256"])


def test_a_container_gives_the_same_hash_as_the_host(podman: Podman, tmp_path: Path) -> None:
    examples = f"--volume={QUICKSTART.parent}:/examples:ro"
    command = ["run", "/examples/quickstart.toml", "--json", "--set=runtime.backend=serial"]
    printed = podman("run", "--rm", "--network=none", *LIMITS, *AS_SHIPPED, examples, "fedgen:test", *command)
    assert sha256(printed) == outside(tmp_path)


def test_the_launcher_of_ray_starts_a_container_and_finds_what_it_needs(podman: Podman, tmp_path: Path) -> None:
    """Its own commands, for deploy/ray/aws.yaml; on the head they start other machines by ssh."""
    from ray.autoscaler._private.command_runner import _with_interactive
    from ray.autoscaler._private.docker import docker_start_cmds

    cluster = yaml.safe_load((ROOT / "deploy/ray/aws.yaml").read_text())
    options = [*cluster["docker"]["run_options"], *LIMITS]
    command = docker_start_cmds("ubuntu", "fedgen:test", {}, "launched", options, "fedgen", "/tmp", "podman")
    assert "sudo mkdir -p /mnt/runs" in cluster["initialization_commands"]
    podman(*shlex.split(command.replace("--net=host", "--network=none").replace("/mnt/runs", str(tmp_path)))[1:])
    start = cluster["head_start_ray_commands"][-1]
    assert start.startswith("RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start")
    for needed in ("/opt/fedgen/bin/ray --version", "/opt/fedgen/bin/python -c 'import boto3'", "rsync -V", "ssh -V"):
        podman("exec", "launched", *shlex.split(" ".join(_with_interactive(needed))))


def test_two_containers_are_a_cluster(podman: Podman, nodes: None, tmp_path: Path) -> None:
    own = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "t" * 32, "RAY_worker_niceness": "0"}
    environment = [f"--env={name}={value}" for name, value in own.items()]

    def start(name: str, number: int, *words: str) -> None:
        network = f"--network=ns:/run/netns/{NODES[number - 1]}"
        examples = f"--volume={QUICKSTART.parent}:/examples:ro"
        options = [*LIMITS, *AS_SHIPPED, *environment, examples, "--entrypoint=sh"]
        # Ray gives up if a busy machine is too slow.
        again = f"until python -m fedgen.server.ray_start {' '.join(words)} --block; do sleep 1; done"
        podman("run", "--detach", f"--name={name}", network, *options, "fedgen:test", "-c", again)

    def answered(*words: str) -> str:
        """What a command in the head prints; "" while the head does not run."""
        try:
            return podman("exec", "head", "sh", "-c", f"{' '.join(words)} || true")
        except AssertionError:
            return ""

    shared = ["--num-cpus=1", "--object-store-memory=200000000"]
    head, worker = address(1), address(2)
    join = f"--address={head}:6379"
    start("head", 1, "--head", f"--node-ip-address={head}", "--port=6379", "--include-dashboard=false", *shared)
    wait_for(lambda: f"node {head}" in answered("fedgen", "doctor", join), 300)
    start("worker", 2, join, f"--node-ip-address={worker}", *shared)
    wait_for(lambda: f"node {worker}" in answered("fedgen", "doctor", join), 300)
    changes = ["--set=training.block=5", "--set=runtime.workers=2"]
    command = ["fedgen", "run", "/examples/quickstart.toml", "--json", join, *changes]
    assert sha256(podman("exec", "head", *command)) == outside(tmp_path, **{"training.block": 5})


def test_a_participant_is_a_container(podman: Podman, nodes: None, tmp_path: Path) -> None:
    """As deploy/sites/compose.yaml starts it, with the commands of deploy/sites/README.md."""
    (nginx,) = find_programs("nginx")
    study = Apart(tmp_path, ["basel", "bern"], rounds=3)
    folder, data = tmp_path / "basel", tmp_path / "visits"
    data.mkdir()
    (folder / "data.npz").rename(data / "visits.npz")
    study.edit(folder / "basel.toml", data="/data/visits.npz", experiments="ask")
    for owned in (folder, *folder.iterdir()):
        os.chown(owned, 1000, 1000)
    service = composed("deploy/sites/compose.yaml", NAME="basel", SITE=str(folder), DATA=str(data))
    options = [
        f"--user={service['user']}",
        *(["--read-only"] if service["read_only"] else []),
        *(f"--tmpfs={each}" for each in service["tmpfs"]),
        *(f"--cap-drop={each}" for each in service["cap_drop"]),
        *(f"--security-opt={each}" for each in service["security_opt"]),
        *(f"--volume={each}" for each in service["volumes"]),
    ]

    def offers() -> list[str]:
        return [file.stem for file in (folder / "basel.state/offers").glob("*.toml")]

    try:
        study.link()
        study.proxy(nginx)
        network = f"--network=ns:/run/netns/{NODES[1]}"
        podman("run", "--detach", "--name=site", network, *LIMITS, *options, "fedgen:test", *service["command"])
        study.join("bern")
        study.run("played")
        wait_for(offers, 120)
        podman("exec", "site", "fedgen", "site", "accept", "/site/basel.toml", *offers())
        assert study.ended("played") == 0, study.said("played")
        assert study.result("played")["sha256"] == run(study.experiment, tmp_path / "simulated").sha256
    finally:
        study.close()


def composed(file: str, **values: str) -> dict[str, Any]:
    """The service of a compose file, which names the values as ${NAME:?what it is}."""
    text = re.sub(r"\$\{(\w+):\?[^}]*\}", lambda named: values[named[1]], (ROOT / file).read_text())
    (service,) = yaml.safe_load(text)["services"].values()
    return dict(service)
