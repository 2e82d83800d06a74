"""A project of several files on nodes that do not see them."""

import json
from collections import Counter

import pytest
from isolated_cluster import ARGUMENTS, VARIABLES, isolated_cluster, write_files, write_project
from machines import HEAD
from networks import address

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def isolated(nodes):
    with isolated_cluster() as cluster:
        yield cluster


def lines_of(path):
    return [tuple(line.split()) for line in path.read_text().splitlines()]


def test_a_project_has_one_hash_serially_on_spawned_workers_and_on_isolated_nodes(isolated):
    main = """
        import threading
        threading.Thread(target=threading.Event().wait, daemon=True, name="own").start()
        fedgen.server.pools.forks.QUIET = ()  # so that this thread prevents forks
        runtimes = {
            "serial": {"backend": "serial"},
            "spawned": {"backend": "processes", "workers": 2},
            "cluster": {"address": os.environ["HEAD"]},
        }
        results = [fedgen.run(experiment.replace(runtime=each), f"runs/{name}") for name, each in runtimes.items()]
        train.BOOST = 1.0
        results.append(fedgen.run(experiment.replace(runtime=runtimes["serial"]), "runs/unchanged"))
        print(json.dumps([[result.state, result.sha256] for result in results]))
    """
    write_project(isolated, main.replace("import threading", "import threading, fedgen.server.pools.forks"))
    serial, spawned, on_nodes, unchanged = isolated.answer(*ARGUMENTS, **VARIABLES)
    assert serial[0] == "completed"
    assert serial == spawned == on_nodes != unchanged
    assert "cannot be forked" in (isolated.project / "runs/spawned/events.jsonl").read_text()
    places = set(lines_of(isolated.shared / "places"))
    assert places - {("head", VARIABLES["LAB_TOKEN"])} <= {("2", "none"), ("3", "none")}
    assert places & {("2", "none"), ("3", "none")}
    events = (isolated.project / "runs/cluster/events.jsonl").read_text()
    assert "OPTIONS['place']" in events
    assert not any(name in events for name in ("CALLS", "decay", "BOOST", "node_avoided"))
    stored = b"".join(path.read_bytes() for path in (isolated.project / "runs").rglob("*") if path.is_file())
    assert VARIABLES["LAB_TOKEN"].encode() not in stored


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
