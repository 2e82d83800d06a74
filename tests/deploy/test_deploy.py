"""What deploy/ holds works with the programs that it is for; tests skip where such a program is missing."""

import importlib.util
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from urllib.request import Request, urlopen

import pytest
import yaml
from heads import wait_for_port
from jsonschema import ValidationError
from networks import wait_for
from paths import ROOT
from ports import free_port
from programs import find_programs

from fedgen import Experiment, Observer, RoundRecord, run
from fedgen.machine import linux

DEPLOY = ROOT / "deploy"


def module(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    loaded = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(loaded)
    return loaded


def test_the_dashboard_json_matches_its_generator() -> None:
    written = module(DEPLOY / "grafana/dashboard.py").dashboard()
    assert json.loads((DEPLOY / "grafana/dashboard.json").read_text()) == written


def test_the_dashboard_has_the_types_of_grafana(tmp_path: Path) -> None:
    """npm install --global typescript @grafana/schema"""
    tsc, npm = find_programs("tsc", "npm")
    packages = Path(
        subprocess.run([npm, "root", "--global"], capture_output=True, text=True, check=True).stdout.strip()
    )
    if not (packages / "@grafana/schema").is_dir():
        pytest.skip("@grafana/schema is not installed")
    (tmp_path / "node_modules").symlink_to(packages)
    written = (DEPLOY / "grafana/dashboard.json").read_text()
    options = ["--noEmit", "--strict", "--skipLibCheck", "--module", "nodenext", "--moduleResolution", "nodenext"]

    def accepted(text: str) -> bool:
        (tmp_path / "dashboard.ts").write_text(
            f'import type {{ Dashboard }} from "@grafana/schema";\nexport const dashboard: Dashboard = {text};\n'
        )
        return subprocess.run([tsc, *options, "dashboard.ts"], cwd=tmp_path, capture_output=True).returncode == 0

    assert accepted(written)
    assert not accepted(written.replace('"editable": true', '"editable": "a mistake that must be found"'))


@pytest.mark.ci
@pytest.mark.needs("prometheus")
def test_prometheus_config_and_rules_pass_promtool() -> None:
    find_programs("promtool")
    for words in (["check", "config", "prometheus.yml"], ["test", "rules", "rules_test.yml"]):
        done = subprocess.run(
            ["promtool", *words], cwd=DEPLOY / "prometheus", capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr


class Slowly(Observer):
    """Makes rounds last as long as a scrape takes."""

    def round(self, record: RoundRecord) -> None:
        time.sleep(1)


@pytest.mark.ci
@pytest.mark.needs("prometheus")
def test_every_query_of_the_dashboard_has_data(tiny: Callable[..., Experiment], tmp_path: Path) -> None:
    find_programs("prometheus")
    picture = module(DEPLOY / "grafana/picture.py")
    port = free_port()
    experiment = tiny(federation={"rounds": 15, "cohort": 4}, tracking={"report": False, "prometheus": {"port": port}})
    panels = json.loads((DEPLOY / "grafana/dashboard.json").read_text())["panels"]
    queries = [picture.filled(target["expr"], "5s") for panel in panels for target in panel["targets"]]
    assert len(queries) > 10
    began = time.time()
    with picture.prometheus(tmp_path, port, free_port()) as address:
        run(experiment, tmp_path / "run", observers=[Slowly()])
        found = {query: picture.asked(address, "query", query=f"last_over_time(({query})[1m:1s])") for query in queries}
        svg = picture.draw(panels, address, began, time.time())
    assert [query for query, series in found.items() if not series] == []
    assert "Client updates a second" in svg


@pytest.mark.ci
@pytest.mark.needs("prometheus")
def test_a_gateway_shows_when_a_run_has_pushed_and_deletes_it_on_request(
    tiny: Callable[..., Experiment], tmp_path: Path
) -> None:
    """What the alerts and the document rely on."""
    (program,) = find_programs("prometheus-pushgateway")
    address = f"127.0.0.1:{free_port()}"
    log = (tmp_path / "gateway.log").open("wb")
    gateway = subprocess.Popen([program, f"--web.listen-address={address}"], stdout=log, stderr=log)

    def page() -> str:
        with urlopen(f"http://{address}/metrics", timeout=5) as answer:
            text: str = answer.read().decode()
        return text

    try:
        wait_for_port(int(address.partition(":")[2]), gateway)
        settings = {"report": False, "prometheus": {"gateway": f"http://{address}"}}
        run(tiny(tracking=settings), tmp_path / "first")
        for name in ("push_time_seconds", "fedgen_running", "fedgen_memory_bytes"):
            assert f'{name}{{instance="",job="fedgen",run="first"}}' in page()
        with urlopen(Request(f"http://{address}/metrics/job/fedgen/run/first", method="DELETE"), timeout=5):
            deadline = time.monotonic() + 30  # the gateway only queues a deletion
            while 'run="first"' in page():
                assert time.monotonic() < deadline, "the run was not deleted"
                time.sleep(0.1)
    finally:
        gateway.kill()
        gateway.wait()
        log.close()


@pytest.mark.parametrize("name", ["aws.yaml", "aws-gpu.yaml", "cluster.yaml"])
def test_the_ray_launcher_accepts_the_cluster_files(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    configuration = yaml.safe_load((DEPLOY / "ray" / name).read_text())
    validate_config(prepare_config(configuration))
    assert configuration["file_mounts"] == {"~/.ray/auth_token": "~/.ray/auth_token"}
    for role in ("head", "worker"):
        assert "RAY_AUTH_MODE=token" in configuration[f"{role}_start_ray_commands"][-1]
    configuration["worker_start_ray_command"] = ["a mistake that must be found"]
    with pytest.raises(ValidationError, match="worker_start_ray_command"):
        validate_config(prepare_config(configuration))


@pytest.mark.parametrize("name", ["aws.yaml", "aws-gpu.yaml", "cluster.yaml"])
def test_the_ray_launcher_adds_no_commands_from_its_defaults(name: str) -> None:
    """Those for AWS would install a nightly build of Ray, for another Python."""
    from ray.autoscaler._private.util import prepare_config

    text = (DEPLOY / "ray" / name).read_text()
    written, merged = yaml.safe_load(text), prepare_config(yaml.safe_load(text))
    commands = {key: value for key, value in merged.items() if key.endswith("_commands") and value}
    assert commands == {key: value for key, value in written.items() if key.endswith("_commands") and value}


@pytest.mark.parametrize("name", ["aws.yaml", "aws-gpu.yaml"])
def test_runs_on_aws_are_written_to_a_network_file_system(name: str) -> None:
    configuration = yaml.safe_load((DEPLOY / "ray" / name).read_text())
    (mount,) = [command for command in configuration["initialization_commands"] if "mount -t nfs4" in command]
    assert f"--volume={mount.split()[-1]}:/runs" in configuration["docker"]["run_options"]
    assert f".efs.{configuration['provider']['region']}." in mount


@pytest.mark.parametrize("role", ["head", "worker"])
def test_the_launcher_raises_memlock_on_own_machines(role: str) -> None:
    command = yaml.safe_load((DEPLOY / "ray/cluster.yaml").read_text())[f"{role}_start_ray_commands"][-1]
    before_ray = command.partition("RAY_AUTH_MODE")[0]
    script = f"ulimit -S -l 0; {before_ray} ulimit -S -l; ulimit -H -l"
    soft, hard = subprocess.check_output(["bash", "-c", script], text=True).split()
    assert soft == hard


@pytest.mark.ci
def test_the_dockerfile_has_no_faults() -> None:
    hadolint = Path(sys.executable).with_name("hadolint")
    subprocess.run([str(hadolint), str(DEPLOY / "docker/Dockerfile")], check=True)


def test_the_store_of_ray_fits_into_the_containers() -> None:
    services = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"]
    for name in ("head", "worker"):
        (store,) = [word.partition("=")[2] for word in services[name]["entrypoint"] if "object-store-memory" in word]
        assert int(store) <= 0.95 * int(services[name]["shm_size"].removesuffix("gb")) * 2**30


@pytest.mark.ci
def test_compose_gives_the_gpus_to_one_worker_and_none_to_the_head() -> None:
    compose = ["docker-compose"] if shutil.which("docker-compose") else [*find_programs("docker"), "compose"]
    if subprocess.run([*compose, "version"], capture_output=True).returncode:
        pytest.skip("docker compose is not installed")
    files = [word for name in ("compose.yaml", "compose.gpu.yaml") for word in ("-f", str(DEPLOY / "docker" / name))]
    command = [*compose, *files, "config", "--format", "json"]  # needs no daemon
    merged = subprocess.run(command, env={**os.environ, "RAY_AUTH_TOKEN": "x"}, capture_output=True, check=True)
    head, worker = map(json.loads(merged.stdout)["services"].get, ("head", "worker"))
    assert not head.get("deploy")
    assert worker["deploy"]["replicas"] == 1
    assert worker["deploy"]["resources"]["reservations"]["devices"][0]["capabilities"] == ["gpu"]
    for service in (head, worker):
        (store,) = [word.partition("=")[2] for word in service["entrypoint"] if "object-store-memory" in word]
        assert 8e9 < int(store) <= 0.95 * int(service["shm_size"])
        assert service["environment"]["RAY_AUTH_MODE"] == "token"
        assert {volume["target"] for volume in service["volumes"]} == {"/runs", "/data", "/experiments", "/models"}


def slurm_job(
    folder: Path, given: dict[str, str] | None = None, experiment: str = "experiment.toml", **programs: str
) -> subprocess.Popen[str]:
    """The batch script as Slurm starts it on one node, with programs of the test's own.

    given: variables that Slurm sets.
    """
    node = 'case "$*" in *hostname*) echo 127.0.0.1;; *) {};; esac'
    for name, text in {"scontrol": "echo node1", **programs}.items():
        (folder / name).write_text(f"#!/bin/bash\n{node.format(text) if name == 'srun' else text}\n")
        (folder / name).chmod(0o755)
    own = {"SLURM_JOB_NODELIST": "node1", "SLURM_JOB_NUM_NODES": "1", "FEDGEN_TOKEN_DIR": str(folder)}
    own |= given or {}
    path = {"PATH": f"{folder}:{os.environ['PATH']}"}
    command = ["bash", str(DEPLOY / "slurm/fedgen.sbatch"), experiment, "run", *own.pop("OPTIONS", "").split()]
    return subprocess.Popen(command, env={**os.environ, **own, **path}, stderr=subprocess.PIPE, text=True, cwd=folder)


TWO_NODES = {"SLURM_JOB_NUM_NODES": "2", "SLURM_JOB_ID": "41007"}


@pytest.mark.parametrize("health", ["exit 1", pytest.param("exit 0", marks=pytest.mark.ci)])
def test_a_slurm_job_ends_with_its_head_and_keeps_the_logs(health: str, tmp_path: Path) -> None:
    head = 'logs=${!#}; logs=${logs#*=}/session_1/logs; mkdir -p "$logs"; echo cause > "$logs/raylet.out"; exit 1'
    python = f'case "$*" in *secrets*) ;; *--head*) {head};; *) exec sleep 100;; esac'
    srun = 'until [ "$1" = bash ]; do shift; done; case "$*" in *--head*) exec "$@";; esac; exec sleep 100'
    job = slurm_job(tmp_path, TWO_NODES | {"SLURMD_NODENAME": "node1"}, srun=srun, ray=health, python3=python)
    _, errors = job.communicate(timeout=60)
    assert (job.returncode, "Ray did not start on node1" in errors) == (1, True)
    assert (tmp_path / "ray-logs-41007/node1/session_1/logs/raylet.out").read_text() == "cause\n"
    assert list(tmp_path.glob(".fedgen-token*")) == []


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({}, "--out run"),
        ({"SLURM_ARRAY_TASK_ID": "5", "SLURM_ARRAY_TASK_MIN": "4", "SLURM_ARRAY_TASK_COUNT": "3"},
         "--out run/part-2 --part 2/3"),
    ],
)  # fmt: skip
def test_a_slurm_job_runs_a_study_or_its_share(tmp_path: Path, given: dict[str, str], said: str) -> None:
    """On one node without Ray, as several runs play at a time."""
    study = tmp_path / "study.toml"
    study.write_text("[sweep.grid]\ntraining.epochs = [1, 2]\n")
    arguments_file = tmp_path / "told"
    job = slurm_job(tmp_path, given, str(study), srun="exit 1", ray="exit 1", fedgen=f'echo "$@" > {arguments_file}')
    assert job.communicate(timeout=60) == (None, "")
    assert (job.returncode, arguments_file.read_text()) == (0, f"sweep {study} {said}\n")


@pytest.mark.ci
def test_a_task_that_is_submitted_again_keeps_its_share(tmp_path: Path) -> None:
    (tmp_path / "study.toml").write_text("[sweep]\nseeds = 9\n")

    def submit(task: int, first: int, last: int, count: int, step: int = 1) -> str:
        values = {"ID": task, "MIN": first, "MAX": last, "COUNT": count, "STEP": step}
        given = {f"SLURM_ARRAY_TASK_{name}": str(value) for name, value in values.items()}
        job = slurm_job(tmp_path, given, "study.toml", fedgen='mkdir -p "$4"; echo "$@" >&2')
        return str(job.communicate(timeout=60)[1])

    assert "submit the whole array" in submit(3, 1, 7, 3), "--array=1,3,7"
    assert submit(2, 0, 6, 4, 2).endswith("--out run/part-2 --part 2/4\n")
    assert submit(6, 6, 6, 1).endswith("--out run/part-4 --part 4/4\n")
    assert submit(4, 0, 6, 3).endswith("--out run/part-3 --part 3/4\n")
    assert all("--array=0-6:2, which has no task" in submit(task, task, task, 1) for task in (3, 8))
    (tmp_path / "run/array").unlink()  # as in the folders of earlier versions
    assert "submit the whole array" in submit(6, 6, 6, 1)


@pytest.mark.parametrize(("restarts", "file"), [("0", " --experiment own.toml"), ("1", "")])
def test_a_job_that_is_submitted_again_passes_its_arguments_on(restarts: str, file: str, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    for name in ("own.toml", "run/resolved.toml"):
        (tmp_path / name).write_text('[runtime]\naddress = "10.0.0.5:6379"\n')
    given = {"OPTIONS": "--set a=b", "SLURM_RESTART_COUNT": restarts}
    job = slurm_job(tmp_path, given, "own.toml", fedgen='echo "$@" >&2')
    assert job.communicate(timeout=60)[1] == f"resume run --set a=b{file} --address local\n"


@pytest.mark.parametrize(("restarts", "edited", "warns"), [("1", 3, True), ("1", 1, False), ("0", 3, False)])
def test_a_requeued_job_warns_of_an_edited_study(restarts: str, edited: int, warns: bool, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    for name, modified in (("study.toml", edited), ("run/study.json", 2)):
        (tmp_path / name).write_text("[sweep]\nseeds = 2\n")
        os.utime(tmp_path / name, (modified, modified))
    job = slurm_job(tmp_path, {"SLURM_RESTART_COUNT": restarts}, "study.toml", fedgen="exit 0")
    assert ("study.toml was edited" in job.communicate(timeout=60)[1], job.returncode) == (warns, 0)


def test_a_job_on_one_node_uses_only_its_own_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "1")
    assert linux.cores() == 1


def test_a_task_on_one_node_requeues_only_itself_and_keeps_the_users_token(tmp_path: Path) -> None:
    for name in ("experiment.toml", "token"):
        (tmp_path / name).touch()
    given = {"SLURM_JOB_ID": "8", "SLURM_ARRAY_JOB_ID": "8", "SLURM_ARRAY_TASK_ID": "3", "RAY_AUTH_TOKEN_PATH": "token"}
    has_trap = "(($(awk '/SigCgt/ { print \"0x\" $2 }' /proc/$PPID/status) & 512))"
    fedgen = f"trap 'exit 130' TERM; echo $* >&2; until {has_trap}; do :; done; kill -USR1 $PPID; while :; do :; done"
    job = slurm_job(tmp_path, given, fedgen=fedgen, scontrol='echo "$@" >&2')
    assert job.communicate(timeout=60)[1] == "run experiment.toml --out run\nrequeue 8_3\n"
    assert (tmp_path / "token").exists()


@pytest.mark.ci
@pytest.mark.parametrize(
    "memory",
    [
        {"SLURM_MEM_PER_NODE_HET_GROUP_1": "2000"},
        {"SLURM_MEM_PER_CPU_HET_GROUP_1": "125"},
        {"SLURM_MEM_PER_GPU_HET_GROUP_1": "500", "SLURM_GPUS_PER_NODE_HET_GROUP_1": "a100:4"},
    ],
    ids=["per node", "per CPU", "per GPU"],
)
def test_a_heterogeneous_slurm_job_has_a_head_that_only_coordinates(memory: dict[str, str], tmp_path: Path) -> None:
    given = {
        "SLURM_JOB_ID": "41007",
        "SLURM_HET_SIZE": "2",
        "SLURM_MEM_PER_NODE": "1000",
        "SLURM_JOB_NUM_NODES_HET_GROUP_1": "3",
        "SLURM_CPUS_PER_TASK_HET_GROUP_1": "16",
        **memory,
        "OPTIONS": "--set training.device=cuda",
    }
    steps = tmp_path / "steps"
    fedgen = f'until [ "$(cat {steps} | wc -l)" = 2 ]; do sleep 0.1; done; echo "$@" > {tmp_path}/command'
    job = slurm_job(tmp_path, given, srun=f'echo "$@" >> {steps}', ray="exit 0", fedgen=fedgen)
    job.communicate(timeout=60)
    workers, head = sorted(steps.read_text().splitlines())
    assert "--memory=629145600 --object-store-memory=419430400 --num-cpus=0 --num-gpus=0 --head" in head
    assert workers.startswith("--overlap --het-group=1 --nodes=3 --ntasks=3 --cpus-per-task=16")
    assert "--cpus-per-task=" in head
    assert "--num-cpus=16 --memory=1258291200 --object-store-memory=838860800 --address=127.0.0.1:22014" in workers
    assert (tmp_path / "command").read_text().endswith("--set training.device=cuda --address 127.0.0.1:22014\n")


@pytest.mark.ci
def test_a_slurm_job_removes_its_token_before_it_waits_for_ray(tmp_path: Path) -> None:
    """Slurm kills a job that takes long to end. Ray would wait for its tasks, of which there are none."""
    slow = f"env > {tmp_path}/given; trap : TERM; until [ -e {tmp_path}/over ]; do sleep 0.1; done"
    fedgen = f"ls -a {tmp_path} > {tmp_path}/during"
    with slurm_job(tmp_path, TWO_NODES, srun=slow, ray="exit 0", python3="exit 0", fedgen=fedgen) as job:
        try:
            wait_for(lambda: (tmp_path / "during").exists() and not list(tmp_path.glob(".fedgen-token*")), 30)
            assert job.poll() is None
        finally:
            (tmp_path / "over").touch()
    assert job.returncode == 0
    assert ".fedgen-token" in (tmp_path / "during").read_text()
    assert "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0" in (tmp_path / "given").read_text()
