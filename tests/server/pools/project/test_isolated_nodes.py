"""A project of several files on nodes that do not see them."""

import json
import re
from collections import Counter
from time import sleep

import pytest
from isolated_cluster import ARGUMENTS, VARIABLES, isolated_cluster, write_files, write_project
from machines import HEAD
from networks import address, joined

pytestmark = pytest.mark.needs("cluster")


@pytest.fixture(scope="module")
def isolated():
    try:
        with joined(4), isolated_cluster() as cluster:
            yield cluster
    except PermissionError as error:
        pytest.skip(str(error))


def lines_of(path):
    return [tuple(line.split()) for line in path.read_text().splitlines()]


@pytest.mark.ci
def test_a_project_has_one_hash_serially_on_spawned_workers_and_on_isolated_nodes(isolated):
    main = """
        import threading
        threading.Thread(target=threading.Event().wait, daemon=True, name="own").start()
        fedgen.server.pools.forks.QUIET = ()  # so that this thread prevents forks
        runtimes = {
            "cluster": {"address": os.environ["HEAD"]},  # first, as the imports of an earlier run would hide faults
            "spawned": {"backend": "processes", "workers": 2},
            "serial": {"backend": "serial"},
        }
        results = [fedgen.run(experiment.replace(runtime=each), f"runs/{name}") for name, each in runtimes.items()]
        train.BOOST = 1.0
        results.append(fedgen.run(experiment.replace(runtime=runtimes["serial"]), "runs/unchanged"))
        print(json.dumps([[result.state, result.sha256] for result in results]))
    """
    write_project(isolated, main.replace("import threading", "import threading, fedgen.server.pools.forks"))
    on_nodes, spawned, serial, unchanged = isolated.answer(*ARGUMENTS, **VARIABLES)
    assert serial[0] == "completed"
    assert serial == spawned == on_nodes != unchanged
    assert "cannot be forked" in (isolated.project / "runs/spawned/events.jsonl").read_text()
    places = set(lines_of(isolated.shared / "places"))
    assert places - {("head", VARIABLES["LAB_TOKEN"])} <= {("2", "none"), ("3", "none")}
    assert places & {("2", "none"), ("3", "none")}
    events = (isolated.project / "runs/cluster/events.jsonl").read_text()
    assert "files to the cluster" in events
    assert not any(name in events for name in ("CALLS", "OPTIONS", "decay", "BOOST", "node_avoided"))
    stored = b"".join(path.read_bytes() for path in (isolated.project / "runs").rglob("*") if path.is_file())
    assert VARIABLES["LAB_TOKEN"].encode() not in stored


@pytest.mark.release
def test_a_sweep_fills_the_joined_cluster_and_keeps_its_code_and_data(isolated):
    """The first call on a node edits a module on the head, through the shared folder, and waits for the other node."""
    main = """
        import ray

        def fit(model, loader, context):
            import pathlib, time
            shared = pathlib.Path(os.environ["SHARED"])
            if "NODE" in os.environ:
                assert os.environ["OF_RUNTIME_ENV"] == "given"
                (shared / f"busy-{os.environ['NODE']}").touch()
                deadline = time.monotonic() + 240
                while len([*shared.glob("busy-*")]) < 2:
                    assert time.monotonic() < deadline, "only one node trains"
                    time.sleep(0.2)
            train.fit(model, loader, context)

        ray.init(os.environ["HEAD"], runtime_env={"env_vars": {"OF_RUNTIME_ENV": "given"}})
        experiment = experiment.replace(training={"fit": fit, "block": 4})
        serial = fedgen.run(experiment.replace(runtime={"backend": "serial"}), "runs/first")
        source = open("lab/train.py").read()
        open("lab/train.py", "w").write(source.replace("lr=rate", "lr=0.0"))
        study = fedgen.sweep(experiment, out="runs/study", seeds=4)
        hashes = [fedgen.Result.open(run.folder).sha256 for run in sorted(study.runs, key=lambda run: run.seed)]
        print(json.dumps([study.state, serial.sha256, hashes]))
    """
    write_project(isolated, main)
    state, serial, hashes = isolated.answer(*ARGUMENTS, **VARIABLES)
    assert (state, hashes[0], len(set(hashes))) == ("completed", serial, 4)
    loads = Counter(load for load in lines_of(isolated.shared / "loads") if load[0] != "head")
    assert {node for node, _ in loads} == {"2", "3"}
    assert set(loads.values()) == {1}


@pytest.mark.release
def test_lost_files_are_named_once_and_when_they_appear(isolated):
    files = {
        "saving.py": """
            import pathlib

            def fit(model, loader, context):
                pathlib.Path("best.pt" if context.round == 2 else f"round{context.round}.pt").write_text("weights")
                print("fit of round", context.round)
        """,
        "saving.toml": """
            training.fit = "saving:fit"
            data.clients = 1
            federation.rounds = 4
            runtime = { verify = false, checkpoint_every = 3, workers = 1 }
            tracking.report = false
        """,
    }
    write_files(isolated.private / "saving", files)
    with isolated.machines.run("run", "private/saving/saving.toml", "--address", HEAD, PYTHONUNBUFFERED="1") as run:
        output = run.stdout.read()
    assert re.search(r"(?s)wrote \S*round0.pt.*fit of round 1.*wrote \S*best.pt into.*fit of round 3", output), output
    assert not re.search(r"round[13].pt", output)


@pytest.mark.release
def test_the_check_names_what_travels_and_what_each_node_lacks(isolated):
    files = {
        "parts.py": """
            import os
            from torch import nn

            def net():
                os.environ.get("LAB_FACTOR"), os.environ.get("LAB_TOKEN")
                if os.environ.get("NODE") == "3":
                    open(os.path.join(os.path.dirname(__file__), ".hidden.txt")).close()
                return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        """,
        ".hidden.txt": "",
        "check.toml": 'model = { name = "parts:net", weights = "runs/start" }\ntracking = { report = false }',
    }
    write_files(isolated.project, files)
    start = (
        "import fedgen, parts; fedgen.run(fedgen.Experiment(model=parts.net, federation={'rounds': 1}), 'runs/start')"
    )
    assert isolated.python("-c", start).returncode == 0
    assert json.loads((isolated.project / "runs/start/result.json").read_text())["state"] == "completed"
    ended = isolated.python("-m", "fedgen.server", "run", "check.toml", "--check", "--address", HEAD, **VARIABLES)
    lines = dict(
        line[2:].split(": ", 1) for line in ended.stdout.splitlines() if line.startswith("# ") and ": " in line
    )
    assert ended.returncode == 1, ended.stdout + ended.stderr
    assert {"parts.py", "runs/start/model.safetensors"} <= set(lines["files that travel"].split(", "))
    assert lines["environment variables that travel"] == "LAB_FACTOR"
    assert lines[f"node {address(2)}"] == "ready"
    assert all(fact in lines[f"node {address(3)}"] for fact in (".hidden.txt", "runtime.send"))
    assert f"node {address(1)}" not in lines
    assert VARIABLES["LAB_TOKEN"] not in ended.stdout + ended.stderr


@pytest.mark.release
def test_a_sweep_uses_a_late_node_and_its_demand_ends_with_it(isolated):
    """Each run trains for ever. With two nodes two do, and the third node gets a third run."""
    files = {
        "waiting.py": """
            import os, pathlib, time
            with open("imports.log", "a") as log:
                log.write("imported")

            def fit(model, loader, context):
                pathlib.Path(os.environ["SHARED"], f"training-{os.environ['NODE']}").touch()
                time.sleep(600)
        """,
        "late.toml": 'training.fit = "waiting:fit"\ndata.clients = 1\nruntime.verify = false\nsweep.seeds = 4',
    }
    await_requests = """
import os, sys, time, ray
ray.init(os.environ["HEAD"])
while sum(group["state"] == "PENDING" for group in ray.util.placement_group_table().values()) != int(sys.argv[1]):
    time.sleep(0.2)
"""

    def await_runs(count):
        while len(list(isolated.shared.glob("training-*"))) < count:
            assert sweep.poll() is None, sweep.stdout.read()
            sleep(0.2)
        assert isolated.python("-c", await_requests, str(4 - count)).returncode == 0

    write_files(isolated.private / "late", files)
    with isolated.machines.run("sweep", "private/late/late.toml", "--address", HEAD, PYTHONUNBUFFERED="1") as sweep:
        try:
            await_runs(2)
            isolated.add_node(4, gpus=0)
            await_runs(3)
        finally:
            sweep.kill()
        assert sweep.stdout.read().count("autoscaler") == 1
    assert isolated.python("-c", await_requests, "0").returncode == 0
    assert (isolated.machines.home / "imports.log").read_text() == "imported"
