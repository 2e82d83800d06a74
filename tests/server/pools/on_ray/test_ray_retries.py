"""A start of Ray that times out is repeated, and leaves no process."""

import json

import forked
import pytest

FAILING = """
import json, os, pathlib, subprocess, sys, ray
from fedgen.errors import FedgenError
from fedgen.machine.linux import running_processes

def start(*words, _temp_dir="", **settings):
    with open("pids", "a") as pids:
        print(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", _temp_dir]).pid, file=pids)
    raise Exception(%r)

def report(*facts):
    pids = [*map(int, pathlib.Path("pids").read_text().split())]
    print(json.dumps([len(pids), [each.pid for each in running_processes() if each.pid in pids], *facts]))
"""
TIMEOUT = "The current node timed out during startup."

OWN = """
from fedgen.server.pools.on_ray.ray_cluster import connect
ray.init, notes = start, []
try:
    connect("local", 1, on_retry=notes.append)
except FedgenError as error:
    report(len(notes), str(error))
"""

COMMAND = """
import ray.scripts.scripts
from fedgen.server import ray_start
ray.scripts.scripts.cli = start
os.execve = lambda program, words, environment: (os.environ.update(environment), ray_start.main())
sys.argv[1:] = ["--head"]
os.environ["RAY_AUTH_MODE"] = "disabled"
try:
    ray_start.main()
except Exception:
    report()
"""


@pytest.mark.ci
@pytest.mark.parametrize(("message", "attempts"), [(TIMEOUT, 3), ("the path of a socket is too long", 1)])
def test_the_own_ray_of_a_run_is_started_again_after_a_timeout(message, attempts, tmp_path):
    ended = forked.python(FAILING % message + OWN, tmp_path)
    *counts, error = json.loads(ended.stdout)
    assert counts == [attempts, [], attempts - 1]
    assert message in error


@pytest.mark.ci
def test_a_node_is_started_again_after_a_timeout(tmp_path):
    ended = forked.python(FAILING % TIMEOUT + COMMAND, tmp_path)
    assert json.loads(ended.stdout) == [3, []]
    assert ended.stderr.count("trying again") == 2
