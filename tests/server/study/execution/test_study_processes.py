"""Processes of a study that are copies of the one which began it."""

import json
from pathlib import Path

import forked
import pytest

STUDY = """
import json, os, sys, torch
from pathlib import Path
from fedgen import Experiment, sweep
from fedgen.server.study.execution import run_pool

class Counted(run_pool.RunPool):
    def run(self, interrupt):
        kinds.extend(type(member.process).__name__ for member in self.members)
        super().run(interrupt)

kinds = []
torch.rand(2000, 2000).add(1).sum()  # with threads, which a copy does not have
sys.modules["fedgen.server.study.runner"].RunPool = Counted
small = Experiment(
    data={"clients": 6, "partition": "iid"}, model={"name": "logistic"}, training={"steps": 1},
    federation={"rounds": 2, "cohort": 6},
)
study = sweep(small, out="study", seeds=3, runs_at_once=2)
sweep(small.replace(training={"threads": 2}), out="threads", seeds=1)
alone = small.replace(experiment={"seed": 2}, runtime={"backend": "serial"})
from fedgen import run
hashes = {json.loads((each.folder / "result.json").read_text())["sha256"] for each in study.runs}
print(json.dumps({"kinds": kinds, "state": study.state, "found": run(alone, "alone").sha256 in hashes}))
"""

FILES = """
import os, signal, socket, sys
from pathlib import Path
from fedgen.server.pools.forks import Fork
from fedgen.server.study.execution.pool_process import start_process

reading, writing = os.pipe()
ours, theirs = socket.socketpair()
copy = start_process(theirs, Path("printed"), 1)
os.close(writing)
theirs.close()
assert isinstance(copy, Fork)
assert os.read(reading, 1) == b""  # at once: the copy does not hold the other end
copy.send_signal(signal.SIGTERM)
print(copy.wait())
ours.close()
"""


@pytest.mark.ci
def test_a_study_runs_in_forks_and_its_runs_have_the_hash_that_they_have_alone(tmp_path: Path) -> None:
    done = forked.python(STUDY, tmp_path)
    output = json.loads(done.stdout.splitlines()[-1]) if done.stdout else done.stderr
    assert output == {"kinds": ["Fork", "Fork", "Popen"], "state": "completed", "found": True}


@pytest.mark.ci
def test_a_fork_holds_no_files_of_its_parent(tmp_path: Path) -> None:
    done = forked.python(FILES, tmp_path)
    assert (done.stdout, done.stderr) == ("-15\n", "")


WRITING = """
import json, sys
from fedgen import Experiment, sweep
from fedgen.server.study.study import Study

def write(study):
    before = set(sys.modules)
    page = written(study)
    late.extend(name for name in set(sys.modules) - before if name.split(".")[0] in ("matplotlib", "scipy"))
    return page

late, written, Study.write = [], Study.write, write
small = Experiment(
    data={"clients": 6, "partition": "iid"}, model={"name": "logistic"}, training={"steps": 1},
    federation={"rounds": 2, "cohort": 6},
)
study = sweep(small, out="study", seeds=2, grid={"training.optimizer.lr": [0.01, 0.1]}, runs_at_once=2)
print(json.dumps({"late": sorted(late)[:9], "drawn": len([*(study.folder / "figures").glob("*.pdf")])}))
"""


@pytest.mark.release
def test_plotting_libraries_are_loaded_while_the_runs_execute(tmp_path: Path) -> None:
    done = forked.python(WRITING, tmp_path)
    output = json.loads(done.stdout.splitlines()[-1]) if done.stdout else done.stderr
    assert output == {"late": [], "drawn": 1}


SHARES = """
import json, os, sys, time
from pathlib import Path
from fedgen import Experiment, sweep
from fedgen.server.pools import pool
from fedgen.server.study.execution import pool_process
from fedgen.server.study.execution import run_pool

class Recording(pool_process.PoolProcess):
    def send(self, message):
        if isinstance(message, pool.Share):
            shares.append(message.cores)
        super().send(message)

shares = []
pool.cores = run_pool.cores = lambda: 5
run_pool.PoolProcess = Recording
small = Experiment(
    data={"clients": 6, "partition": "iid"}, model={"name": "logistic"}, training={"steps": 1, "block": 1},
    federation={"rounds": 2, "cohort": 6},
)
study = sweep(small, out="study", seeds=4, runs_at_once=2)
print(json.dumps([study.state, shares]))
"""


@pytest.mark.release
def test_runs_share_the_cores_and_the_last_one_has_all(tmp_path: Path) -> None:
    done = forked.python(SHARES, tmp_path)
    state, shares = json.loads(done.stdout.splitlines()[-1]) if done.stdout else (done.stderr, [])
    assert state == "completed"
    assert shares[:2] == [2, 3], "no run begins with more than its share"
    assert shares[-1] == 5
    assert {*shares[2:-1]} <= {2, 3}
