"""A script that is started again unchanged, also after a kill and in another job, is not refused and repeats no run."""

import json
import signal
import subprocess
import sys
from importlib.util import find_spec
from itertools import count

import pytest
from research_scripts import COMMON, PREAMBLE, SCRIPTS

pytestmark = pytest.mark.ci

STUDIES = ("table of an earlier study", "growing folder of weights")


@pytest.fixture(scope="module")
def starter():
    command = [sys.executable, find_spec("script_starter").origin]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.mark.release(
    unless=[
        "folder named like the data-False",
        "configuration that the run updates-False",
        "logging module-False",
        "cache that the run fills-False",
        "folder of the job-False",
    ]
)
@pytest.mark.parametrize(
    ("name", "as_study"), [*((name, False) for name in SCRIPTS), *((name, True) for name in STUDIES)]
)
def test_an_unchanged_script_resumes(starter, tmp_path, name, as_study):
    script, project, jobs = SCRIPTS[name], tmp_path / "project", count(7101)
    for file, text in {"main.py": PREAMBLE + script.source, "common.py": COMMON, **script.files}.items():
        (project / file).parent.mkdir(parents=True, exist_ok=True)
        (project / file).write_text(text)

    def start(is_preempted=False):
        job = next(jobs)
        variables = {
            "PREEMPT": "yes" * is_preempted,
            "AS_STUDY": "yes" * as_study,
            "SLURM_JOB_ID": str(job),
            "SLURM_CPUS_PER_TASK": str(job % 100),
            "SLURM_JOB_PARTITION": f"queue{job}",
            "WANDB_RUN_ID": f"run{job}x",
        }
        print(json.dumps([str(project), variables]), file=starter.stdin, flush=True)
        exit_code, output = int(starter.stdout.readline()), project.with_suffix(".txt").read_text()
        assert exit_code == (-signal.SIGKILL if is_preempted else 0), output
        [environment] = project.glob("runs/**/environment.json")
        warnings = [line for line in output.splitlines() if "named by your code" in line or "be checked" in line]
        return json.loads(environment.read_text())["run_id"], warnings

    first_id, _ = start(is_preempted=True)
    resumed_id, after_kill = start()
    last_id, after_end = start()
    assert first_id == resumed_id == last_id
    assert len(after_end) == bool(script.guess)
    assert all(script.guess and script.guess in warning for warning in (*after_kill, *after_end))
