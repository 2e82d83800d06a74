"""Starts scripts as forks of one process that has done a run, which saves seconds for each start.

Each line of the input is a JSON list of a folder and its environment variables. The answer is the exit code of its
main.py, whose output goes to the file named like the folder with the ending ".txt".
"""

import gc
import json
import os
import runpy
import sys
from tempfile import TemporaryDirectory

import torch

import fedgen


def warm_up():
    """Let a run import and build all that it loads on demand."""
    torch.set_num_threads(1)  # a fork has none of the other threads
    samples = torch.utils.data.TensorDataset(torch.eye(6), torch.arange(6) % 3)
    experiment = fedgen.Experiment(
        data={"train": [samples] * 2, "test": samples},
        model=lambda: torch.nn.Linear(6, 3),
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with TemporaryDirectory() as folder:
        fedgen.run(experiment, folder, progress=False)
    gc.freeze()


def start(folder, variables):
    os.setsid()  # so that the script can kill all of its processes
    output = os.open(f"{folder}.txt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for descriptor in (1, 2):
        os.dup2(output, descriptor)
    os.chdir(folder)
    os.environ.update(variables)
    sys.path[0], sys.argv = folder, ["main.py"]
    runpy.run_path(f"{folder}/main.py", run_name="__main__")


if __name__ == "__main__":
    warm_up()
    while line := sys.stdin.readline():
        if not (child := os.fork()):
            start(*json.loads(line))
            break
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
