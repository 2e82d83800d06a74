"""Which processes are copies, and which begin anew: after threads, and after a GPU was used."""

import json
import os
import threading
from pathlib import Path

import forked
import pytest
import torch

from fedgen.server.pools.forks import can_fork, fork, wait_and_describe_exit


def test_a_process_that_has_used_a_gpu_is_not_forked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading, "enumerate", lambda: [threading.current_thread()])
    assert can_fork(1)
    assert not can_fork(2)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert not can_fork(1)


def test_forks_have_a_higher_oom_score_than_their_parent(tmp_path: Path) -> None:
    score = Path("/proc/self/oom_score_adj")
    own = int(score.read_text())
    assert wait_and_describe_exit(fork(lambda: os._exit(int(score.read_text()) - own))) == "exit code 100"
    assert int(score.read_text()) == own


THREADED = """
import queue, threading, torch

asked, answered = queue.Queue(), queue.Queue()

def answers():
    while True:
        answered.put(asked.get())

threading.Thread(target=answers, daemon=True).start()

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 10))

    def forward(self, x):
        asked.put(x.shape)
        answered.get()  # for ever, where the thread is not there
        return super().forward(x)
"""

RUNS = """
import json, os, sys
from pathlib import Path
from fedgen import Experiment, Observer, run

class Kinds(Observer):
    def round(self, record):
        here = os.getpid()
        children = Path(f"/proc/{here}/task/{here}/children").read_text().split()
        for child in children:
            command = Path(f"/proc/{child}/cmdline").read_bytes()
            kinds.add("anew" if b"serve_spawned" in command else "copy")

kinds = set()
hashes = []
for backend, workers in (("serial", "auto"), ("processes", 2)):
    experiment = Experiment(
        data={"clients": 6}, model={"name": sys.argv[1]}, training={"steps": 1, "block": 1},
        federation={"rounds": 2, "cohort": 6}, runtime={"backend": backend, "workers": workers},
        tracking={"report": False},
    )
    hashes.append(run(experiment, backend, observers=[Kinds()], search_path=["."]).sha256)
print(json.dumps([hashes[0] == hashes[1], sorted(kinds)]))
"""


@pytest.mark.ci
@pytest.mark.release(unless=["mlp-copy"])
@pytest.mark.parametrize(("model", "kind"), [("threaded:Net", "anew"), ("mlp", "copy")])
def test_workers_are_spawned_instead_of_forked_if_a_custom_module_has_threads(
    model: str, kind: str, tmp_path: Path
) -> None:
    """A copy would not have them."""
    (tmp_path / "threaded.py").write_text(THREADED)
    done = forked.python(RUNS.replace("sys.argv[1]", repr(model)), tmp_path)
    assert done.stdout, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == [True, [kind]]
    why = (
        "workers take some seconds to start, because they cannot be forked from this process: threaded has threads of "
        "its own"
    )
    assert (tmp_path / "processes" / "events.jsonl").read_text().count(why) == (kind == "anew")


WITH_MULTIPROCESSING = """
import multiprocessing.connection, os
from multiprocessing.shared_memory import SharedMemory
from fedgen.server.pools.forks import detach_descriptors, fork
from fedgen.server.run.signals import run_guarded

def use_multiprocessing():
    process = multiprocessing.get_context("forkserver").Process(target=os._exit, args=(7,))
    process.start()
    process.join()
    assert process.exitcode == 7
    SharedMemory(create=True, size=1).unlink()  # which the resource tracker records

def detached():
    detach_descriptors(keep=lambda descriptor, mode: descriptor <= 2)
    use_multiprocessing()

# The script has a fork server, a resource tracker, and a process whose exit code it has not yet read.
earlier = multiprocessing.get_context("forkserver").Process(target=os._exit, args=(3,))
earlier.start()
multiprocessing.connection.wait([earlier.sentinel])
"""

IN_FORK = "assert fork({}).wait() == 0; earlier.join(); assert earlier.exitcode == 3; use_multiprocessing()"


@pytest.mark.ci
@pytest.mark.parametrize(
    "code",
    [IN_FORK.format("use_multiprocessing"), IN_FORK.format("detached"), "run_guarded(); use_multiprocessing()"],
    ids=["worker", "detached", "guarded"],
)
def test_a_fork_and_its_script_can_both_use_multiprocessing(code: str, tmp_path: Path) -> None:
    """A DataLoader with workers does so."""
    done = forked.python(WITH_MULTIPROCESSING + code, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
