"""A Ray cluster whose worker nodes do not see the driver's files, and a project of several files to run on it.

The head has no CPUs or GPUs. Each other node has an empty file system over `IsolatedCluster.private`, which holds the
driver's project, runs and home. All nodes see `IsolatedCluster.shared`.
"""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from textwrap import dedent

from machines import HEAD, machines
from networks import inside

HIDE = 'mount -t tmpfs tmpfs "$0" && mkdir -p "$HOME" && cd "$HOME" && exec "$@"'


def write_files(folder, files):
    """Write {relative name: text} into a folder."""
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dedent(text).lstrip("\n"))


class IsolatedCluster:
    def __init__(self, machines):
        self.machines = machines
        self.private = machines.home / "private"
        self.shared = machines.home / "shared"
        self.project = self.private / "project"
        for folder in (self.project, self.shared, self.private / "home"):
            folder.mkdir(parents=True)
        machines.environment |= {"HOME": str(self.private / "home"), "SHARED": str(self.shared), "HEAD": HEAD}
        machines.environment.pop("FEDGEN_CACHE_DIR", None)

    def add_node(self, number, gpus):
        """Start a worker node, whose processes have its number in the variable NODE."""
        prefix = ["unshare", "--mount", "sh", "-c", HIDE, str(self.private), "env", f"NODE={number}"]
        words = [f"--num-cpus={max(1, gpus)}", f"--num-gpus={gpus}"]
        if gpus:  # the emulated NCCL connects only different GPUs in one network namespace
            visible = ",".join(str((number - 2) * gpus + each) for each in range(gpus))
            prefix = inside(1, *prefix, f"EMULATED_GPUS={2 * gpus}", f"CUDA_VISIBLE_DEVICES={visible}")
            first = 20000 + 1000 * number
            words += [f"--node-ip-address=127.0.0.{number}", f"--min-worker-port={first}"]
            words += [f"--max-worker-port={first + 900}"]
        self.machines.start(number, *words, prefix=prefix)

    def python(self, *arguments, **variables):
        """Run Python in the project on the head."""
        return subprocess.run(
            inside(1, sys.executable, *arguments),
            cwd=self.project,
            env=self.machines.environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )

    def answer(self, *arguments, **variables):
        """Run a script, and return the JSON of the last line that it prints."""
        ended = self.python(*arguments, **variables)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return json.loads(ended.stdout.splitlines()[-1])


@contextmanager
def isolated_cluster(gpus_per_node=0):
    """A head on node 1 of `networks`, and the worker nodes 2 and 3, each with one CPU or one per emulated GPU."""
    with machines() as started:
        cluster = IsolatedCluster(started)
        if "EMULATED_GPUS" in os.environ:
            started.environment["EMULATED_GPUS"] = "0"
        started.start(1, "--num-cpus=0", "--num-gpus=0")
        for number in (2, 3):
            cluster.add_node(number, gpus_per_node)
        yield cluster


PROJECT = {
    ".gitignore": "runs/\nlocal.txt\n",
    "local.txt": "ignored",
    "configs/net.json": '{"width": 12}',
    **{f"samples/{number:03}.txt": f"{number % 2} {number % 7} {number / 60}" for number in range(60)},
    "../common/scaling.py": "def scale(values):\n    return values / 4\n",
    "lab/__init__.py": "",
    "lab/noise.json": '{"spread": 0.05}',
    "lab/config.py": """
        import argparse, os

        parser = argparse.ArgumentParser()
        parser.add_argument("--step-size", type=float, default=0.001)
        args = parser.parse_args()
        OPTIONS = {"decay": 0.0, "place": os.environ.get("NODE", "head")}
    """,
    "lab/data.py": """
        import glob, json, os, pathlib
        import torch
        from scaling import scale

        SPREAD = json.loads((pathlib.Path(__file__).parent / "noise.json").read_text())["spread"]

        class Files(torch.utils.data.Dataset):
            def __init__(self):
                self.names = sorted(glob.glob("samples/*.txt"))
                with open(os.environ["SHARED"] + "/loads", "a") as loads:
                    print(os.environ.get("NODE", "head"), os.getpid(), file=loads)

            def __len__(self):
                return len(self.names)

            def __getitem__(self, number):
                values = torch.tensor([*map(float, pathlib.Path(self.names[number]).read_text().split())])
                return scale(values) + SPREAD * torch.randn(3), int(values[0])
    """,
    "lab/train.py": """
        import os
        import torch
        from lab.config import OPTIONS, args

        CALLS = 0
        BOOST = 1.0

        def fit(model, loader, context):
            global CALLS
            CALLS += 1
            assert OPTIONS["place"] == "head"
            rate = args.step_size * float(os.environ["LAB_FACTOR"])
            optimizer = torch.optim.SGD(model.parameters(), lr=rate, weight_decay=OPTIONS["decay"])
            for x, y in loader:
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(x), y).backward()
                optimizer.step()
            with open(os.environ["SHARED"] + "/places", "a") as places:
                print(os.environ.get("NODE", "head"), os.environ.get("LAB_TOKEN", "none"), file=places)

        def attack(honest):
            return -BOOST * honest.mean(0)
    """,
    "project.py": """
        import json, os, sys

        sys.path.append("../common")
        import fedgen
        from lab import config, data, train
        from torch import nn

        config.OPTIONS["decay"] = 0.01
        train.BOOST = 3.0

        def make_model():
            with open(os.path.join(os.path.dirname(__file__), "configs/net.json")) as file:
                width = json.load(file)["width"]
            return nn.Sequential(nn.Linear(3, width), nn.Tanh(), nn.Linear(width, 2))

        experiment = fedgen.Experiment(
            data={"dataset": data.Files, "clients": 4, "partition": "iid"},
            model={"name": make_model},
            training={"fit": train.fit, "block": 1, "steps": 3, "batch_size": 4},
            federation={"rounds": 2, "cohort": 1.0},
            aggregation={"rule": "median", "f": 1},
            byzantine={"attack": train.attack, "clients": 1},
            tracking={"report": False},
        )
    """,
}
"""A project whose result depends on its arguments, files, changed variables and environment. Append its `main`."""

ARGUMENTS = ("project.py", "--step-size=0.25")
VARIABLES = {"LAB_FACTOR": "2", "LAB_TOKEN": "do-not-send-this"}


def write_project(cluster, main):
    write_files(cluster.project, {**PROJECT, "project.py": dedent(PROJECT["project.py"]) + dedent(main)})
    for name in ("loads", "places"):
        (cluster.shared / name).write_text("")
