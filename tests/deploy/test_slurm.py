"""deploy/slurm on a Slurm of two nodes, which are network namespaces of this machine."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from networks import address, inside, wait_for
from paths import ROOT

from fedgen.server.experiment_file import load_experiment
from fedgen.server.run.start import run

pytestmark = [pytest.mark.release, pytest.mark.needs("slurm")]

CONFIGURATION = """\
ClusterName=t
SlurmctldHost={host}({third})
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
ReturnToService=2
KillWait=20
SlurmctldPidFile={folder}/ctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/spool-%n
StateSaveLocation={folder}/state
SlurmctldLogFile={folder}/ctld.log
SlurmdLogFile={folder}/%n.log
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=2000
SlurmdParameters=config_overrides
AccountingStorageType=accounting_storage/none
JobAcctGatherType=jobacct_gather/none
NodeName=n1 NodeHostname={host} NodeAddr={first} Port=17001 CPUs=2 RealMemory=8000
NodeName=n2 NodeHostname={host} NodeAddr={second} Port=17002 CPUs=2 RealMemory=8000
PartitionName=main Nodes=n1,n2 Default=YES State=UP
"""


@pytest.fixture(scope="module")
def slurm(nodes: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., str]]:
    """slurm(*words) -> what a command of Slurm prints, with two nodes up."""
    for program in ("slurmctld", "slurmd", "munged"):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    folder = tmp_path_factory.mktemp("slurm")
    (folder / "state").mkdir()
    addresses = {name: address(number) for number, name in enumerate(("first", "second", "third"), 1)}
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, host=socket.gethostname(), **addresses))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    own = {"SLURM_CONF": str(folder / "slurm.conf"), "PATH": path, "FEDGEN_TOKEN_DIR": str(folder)}
    environment = {**os.environ, **own, "PYTHONPATH": str(ROOT), "RAY_worker_niceness": "0"}
    (folder / "munge.key").write_bytes(os.urandom(128))
    munge = ["munged", "--foreground", "--force", f"--socket={folder}/munge.socket"]
    munge += [f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed")]

    def start(words: list[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(words, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    daemons = [start(munge)]
    wait_for((folder / "munge.socket").exists, 60)
    daemons += [start(inside(3, "slurmctld", "-D"))]
    daemons += [start(inside(number, "slurmd", "-D", "-N", f"n{number}")) for number in (1, 2)]

    def ask(*words: str) -> str:
        done = subprocess.run(inside(1, *words), env=environment, capture_output=True, text=True, check=False)
        return done.stdout

    wait_for(lambda: ask("sinfo", "-h", "-o", "%T %D").strip() == "idle 2", 60)
    yield ask
    for daemon in daemons:
        daemon.kill()
        daemon.wait()


def test_a_cancelled_job_leaves_a_checkpoint_and_no_token(slurm: Callable[..., str], tmp_path: Path) -> None:
    experiment, folder = tmp_path / "experiment.toml", tmp_path / "run"
    experiment.write_text("[training]\nblock = 5\n[federation]\nrounds = 100000\n[tracking]\nreport = false\n")
    script = str(ROOT / "deploy/slurm/fedgen.sbatch")
    words = ["--parsable", "--cpus-per-task=1", f"--output={tmp_path}/job.log", script, str(experiment), str(folder)]
    job = slurm("sbatch", *words).strip()
    tokens = Path(slurm("scontrol", "show", "config").partition("StateSaveLocation")[2].split()[1]).parent
    wait_for(lambda: (folder / "metrics.jsonl").exists() and (folder / "metrics.jsonl").stat().st_size > 0, 600)
    assert len(list(tokens.glob(".fedgen-token*"))) == 1
    slurm("scancel", job)
    wait_for(lambda: slurm("sinfo", "-h", "-o", "%T %D").strip() == "idle 2", 60)
    assert list(tokens.glob(".fedgen-token*")) == []
    assert json.loads((folder / "result.json").read_text())["state"] == "stopped"


def test_a_requeued_job_gives_the_hash_of_an_uninterrupted_run(slurm: Callable[..., str], tmp_path: Path) -> None:
    experiment = tmp_path / "experiment.toml"
    experiment.write_text(
        "[training]\nblock = 5\n[federation]\nrounds = 1500\n[tracking]\nreport = false\n"
        "[runtime]\ncheckpoint_every = 10\n"
    )
    folder = tmp_path / "run"
    script = str(ROOT / "deploy/slurm/fedgen.sbatch")
    words = ["--parsable", "--cpus-per-task=1", f"--output={tmp_path}/job.log", script, str(experiment), str(folder)]
    job = slurm("sbatch", *words).strip()
    log = tmp_path / "job.log"
    wait_for(lambda: (folder / "metrics.jsonl").exists() and (folder / "metrics.jsonl").stat().st_size > 0, 600)
    slurm("scontrol", "requeue", job)
    wait_for(lambda: "Restarts=1" in slurm("scontrol", "show", "job", job), 600)
    subprocess.run(["sleep", "1"], check=True)
    slurm("scontrol", "update", f"JobId={job}", "StartTime=now")
    wait_for(lambda: "JobState=COMPLETED" in slurm("scontrol", "show", "job", job), 1200)
    result = json.loads((folder / "result.json").read_text())
    assert "resumed" in (folder / "events.jsonl").read_text(), log.read_text()
    alone = run(load_experiment(experiment, {"runtime.backend": "serial"}), tmp_path / "alone")
    assert (result["state"], result["sha256"]) == ("completed", alone.sha256)


MEETING = """
import os, pathlib, time
from fedgen import Observer

class Meeting(Observer):
    def round(self, record):
        pathlib.Path(os.environ["SLURM_JOB_ID"] + ".trains").touch()
        while len([*pathlib.Path().glob("*.trains")]) < 2:
            time.sleep(0.2)
"""


@pytest.mark.parametrize("node_count", [1, 2])
def test_two_jobs_train_at_once_on_the_same_nodes(node_count: int, slurm: Callable[..., str], tmp_path: Path) -> None:
    (tmp_path / "meeting.py").write_text(MEETING)
    tracking = '[tracking]\nreport = false\nobservers = ["meeting:Meeting"]\n'
    (tmp_path / "experiment.toml").write_text(f"[training]\nblock = 5\n[federation]\nrounds = 3\n{tracking}")
    place = ["--nodes=1", "--nodelist=n1"] if node_count == 1 else ["--nodes=2"]
    words = ["--cpus-per-task=1", *place, f"--chdir={tmp_path}", str(ROOT / "deploy/slurm/fedgen.sbatch")]
    for name in ("first", "second"):
        slurm("sbatch", f"--output={name}.log", *words, "experiment.toml", name)
    wait_for(lambda: not slurm("squeue", "-h"), 600)
    logs = "".join(path.read_text() for path in tmp_path.glob("*.log"))
    results = [json.loads(path.read_text()) for path in tmp_path.glob("*/result.json")]
    assert [result["state"] for result in results] == ["completed"] * 2, logs
    assert results[0]["sha256"] == results[1]["sha256"]
    assert logs.count("on 2 nodes") == 2 * (node_count == 2), logs
    assert not [*tmp_path.glob("ray-logs-*")]
