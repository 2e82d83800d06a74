"""A researcher's day: draws edits and commands, and checks the study after each. Usage: FOLDER SEED...

This process only imports. Every command is a fork of it, which starts without the project's modules and can be killed.
"""

import gc
import json
import os
import random
import runpy
import shutil
import sys
import traceback
from contextlib import chdir
from dataclasses import dataclass, field
from itertools import count, product
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from studies import play_here

import fedgen
from fedgen.server.cli import main
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.runs import without_dropped_runs
from fedgen.server.compare.table import table_of

SOURCE = """
# comment {comment}
import os
from pathlib import Path

import lab_library, torch, yaml

HERE = Path(__file__).parent
OPTIONS = {{"scale": 1 / {constant}, "seeds": {seeds}}}

def option(name):
    return float(os.environ[f"LAB_{{name.upper()}}"])

def shrink(update):
    from tools import DIVISOR

    with open(HERE / "progress.txt", "a") as log:
        print(update.norm(), file=log)
    torch.save(update, HERE / "weights" / f"update_{{os.getpid()}}.pt")
    divisor = DIVISOR * option("divisor") * torch.load(HERE / "weights" / "divisor.pt")
    return OPTIONS["scale"] * update / {helper} / divisor

def first(updates):
    '''Docstring {comment}.'''
    return shrink(updates.mean(0))

def second(updates):
    configuration = yaml.safe_load((HERE / "second.yaml").read_text())
    return lab_library.median(updates) / {second} / configuration["divisor"]

def unused(updates):
    return updates[{unused}]
"""

SCRIPT = """
import argparse
from functools import partial

import fedgen

parser = argparse.ArgumentParser()
parser.add_argument("--seeds", type=int)
parser.add_argument("--rules", type=int)
parser.add_argument("--scale", default=1)
parser.add_argument("--rerun-changed", action="store_true")
args = parser.parse_args()

def first(updates, options):
    "Docstring {comment}."
    import ours

    return options.scale * ours.first(updates)

def closing_over(options):
    def second(updates):
        from ours import second

        return options.scale * second(updates)

    return second

grid = {{"aggregation.rule": [partial(first, options=args), "mean", closing_over(args)][: args.rules]}}
fedgen.sweep("study.toml", out="runs/1/part-1", grid=grid, seeds=args.seeds, rerun_changed=args.rerun_changed)
"""
"""The same study with Python objects."""

RULES = {
    "ours:first": ("constant", "helper", "import", "checkpoint", "variable", "data"),
    "mean": ("data",),
    "ours:second": ("second", "yaml", "data"),
}
"""Each rule with the edits that may affect its runs."""

HARMLESS = ("comment", "unused", "upgrade")
EDITS = (*HARMLESS, "constant", "helper", "import", "checkpoint", "variable", "second", "yaml", "data")
STEPS = (*EDITS, "seed", "value", "rounds", "kill", "kill", "kill", "move", "divide")
KILLED = 137


def in_fork(function, answer_file):
    """Return the function's result, or None if its process was killed."""
    if not (pid := os.fork()):
        try:
            answer_file.write_text(json.dumps(function()))
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert exit_code in (0, KILLED)
    return None if exit_code else json.loads(answer_file.read_text())


def die_at_rename(number):
    """End this process, without any cleanup, just before it completes a file or moves a folder for the nth time."""
    calls = count(1)
    sys.addaudithook(lambda event, _: event == "os.rename" and next(calls) == number and os._exit(KILLED))


@dataclass
class Day:
    """The state of a project, and what the study has shown so far."""

    home: Path
    schedule: str
    has_script: bool = False
    versions: dict = field(default_factory=lambda: dict.fromkeys(EDITS, 1))
    moves: int = 0
    seeds: int = 1
    rules: int = 2
    rounds: int = 2
    parts: int = 1
    hashes_alone: dict = field(default_factory=dict)
    ids_by_identity: dict = field(default_factory=dict)
    stored_ids: set = field(default_factory=set)

    @property
    def project(self):
        return self.home / f"project-{self.moves}"

    def apply(self, step):
        if step in EDITS:
            self.versions[step] += 1
        elif step == "move":
            self.moves += 1
            (self.home / f"project-{self.moves - 1}").rename(self.project)
        self.seeds = min(self.seeds + (step == "seed"), 2)
        self.rules = min(self.rules + (step == "value"), len(RULES))
        self.rounds += step == "rounds"
        self.parts = 2 if step == "divide" and not self.has_script else self.parts
        self.project.mkdir(exist_ok=True)
        unread = 0 if self.has_script else self.seeds  # a module that is not yet imported counts by its statements
        (self.project / "ours.py").write_text(SOURCE.format(seeds=unread, **self.versions))
        self.write_inputs()
        x = np.random.default_rng(self.versions["data"]).normal(size=(80, 4)).astype("float32")
        y = (x[:, 0] > 0).astype("int64")
        np.savez(self.project / "samples.npz", x_train=x[:60], y_train=y[:60], x_test=x[60:], y_test=y[60:])
        (self.project / "study.toml").write_text(
            f"""
            data = {{ dataset = {{ name = "features", path = "samples.npz" }}, clients = 3, partition = "iid" }}
            model.name = "logistic"
            training = {{ steps = 1, schedule = "{self.schedule}" }}
            federation.rounds = {self.rounds}
            runtime = {{ backend = "serial", checkpoint_every = 1 }}
            tracking.report = false
            """
        )

    def write_inputs(self):
        """Write all that the rules read, and beside each something that they do not read."""
        versions, unused = self.versions, self.versions["unused"]
        (self.project / "main.py").write_text(SCRIPT.format(**versions))
        (self.project / "tools.py").write_text(f"DIVISOR = {versions['import']}\nUNUSED = {unused}")
        (self.project / "second.yaml").write_text(yaml.dump({"divisor": versions["yaml"], "out": "notes.txt"}))
        (self.project / "notes.txt").write_text(str(unused))
        (self.project / "weights").mkdir(exist_ok=True)
        torch.save(torch.tensor(versions["checkpoint"]), self.project / "weights" / "divisor.pt")
        torch.save(torch.tensor(unused), self.project / "weights" / "other.pt")
        os.environ.update(LAB_DIVISOR=str(versions["variable"]), LAB_OTHER=str(unused))
        metadata = self.home.parent / "site-packages" / "lab_library-1.dist-info" / "METADATA"
        metadata.parent.mkdir(parents=True, exist_ok=True)
        metadata.write_text(f"Name: lab_library\nVersion: {versions['upgrade']}.0\n")
        (metadata.parents[1] / "lab_library.py").write_text("def median(rows):\n    return rows.median(0).values")

    def in_project(self, function):
        def call():
            os.chdir(self.project)
            return function()

        return in_fork(call, self.home / "answer.json")

    def sweep(self, rerun_changed, kill_at=0):
        """Return "completed", "refused", or None after a kill."""

        def command():
            die_at_rename(kill_at)
            words = ["sweep", "study.toml", "--seeds", str(self.seeds), *["--rerun-changed"] * rerun_changed]
            words += ["--set", f"aggregation.rule={','.join([*RULES][: self.rules])}"]
            for part in range(1, self.parts + 1):
                exit_code = main([*words, "--part", f"{part}/{self.parts}", "--out", f"runs/{self.parts}/part-{part}"])
                if exit_code:
                    return {2: "refused"}[exit_code]
            return "completed"

        def script():
            die_at_rename(kill_at)
            sys.path.insert(0, str(self.project))
            sys.argv = ["", f"--seeds={self.seeds}", f"--rules={self.rules}", *["--rerun-changed"] * rerun_changed]
            try:
                runpy.run_path(str(self.project / "main.py"), run_name="__main__")
            except fedgen.SettingError:
                return "refused"
            return "completed"

        return self.in_project(script if self.has_script else command)

    def identity(self, rule, seed):
        """All that may affect a run, except its number of rounds."""
        return rule, seed, *(self.versions[edit] for edit in RULES[rule])

    def hash_alone(self, rule, seed):
        def run():
            experiment = fedgen.load_experiment("study.toml").replace(aggregation={"rule": rule})
            return fedgen.run(experiment.replace(experiment={"seed": seed}), self.home / f"alone-{len(known)}").sha256

        known, key = self.hashes_alone, (self.identity(rule, seed), self.rounds)
        if key not in known:
            known[key] = self.in_project(run)
        return known[key]

    def check_table(self):
        """Every row has the runs of its experiment alone, and only an affected run was repeated."""
        table = table_of(without_dropped_runs(read_runs([self.project / f"runs/{self.parts}"])))
        assert [row.remark for row in table.rows] == [""] * self.rules
        shown = {(rule_of(run), run.seed): run.folder for run in table.runs}
        assert len(table.runs) == len(shown)
        assert shown.keys() == set(product([*RULES][: self.rules], range(self.seeds)))
        for (rule, seed), folder in shown.items():
            assert json.loads((folder / "result.json").read_text())["sha256"] == self.hash_alone(rule, seed)
            key = self.identity(rule, seed), self.parts, self.rounds if self.schedule == "cosine" else None
            assert self.ids_by_identity.setdefault(key, run_id(folder)) == run_id(folder), f"{folder} was repeated"

    def check_nothing_is_lost(self):
        ids = {run_id(file.parent) for file in self.project.glob("runs/**/resolved.toml")}
        assert ids >= self.stored_ids
        self.stored_ids = ids


def rule_of(run):
    """Return the key in `RULES`, also for a reference such as "object:first-3fa9c1d2e4b5"."""
    return run.config["aggregation"]["rule"]["name"].replace("object:", "ours:").partition("-")[0]


def run_id(folder):
    return json.loads((folder / "environment.json").read_text())["run_id"]


def check_day(home, seed):
    home.mkdir()
    draw = random.Random(seed)
    day = Day(home, schedule=("constant", "cosine")[seed % 2], has_script=seed % 4 in (1, 2))
    day.rules += day.has_script
    is_changed = False
    for step in ("start", *draw.sample(STEPS, len(STEPS))):
        if step == "kill":  # while the study supersedes, starts or extends runs
            step = f"{draw.choice(['helper', 'checkpoint', 'data', 'rounds'])} and kill"
        print(f"--- {step}", file=sys.stderr, flush=True)
        change = step.split()[0]
        day.apply(change)
        is_changed |= any(change in RULES[rule] for rule in [*RULES][: day.rules])
        if "kill" in step:
            day.sweep(rerun_changed=True, kill_at=draw.randint(1, 16))
            day.check_nothing_is_lost()
        state = day.sweep(rerun_changed=draw.random() < 0.6)
        day.check_nothing_is_lost()
        if state == "refused":
            assert is_changed
        else:
            day.check_table()
            is_changed = False


def import_what_commands_need(home):
    """Run a study of other code in this process, so that no fork has to import a part of fedgen."""
    day = Day(home / "imports", "cosine")
    day.home.mkdir()
    day.apply("start")
    (day.project / "ours.py").rename(day.project / "other.py")
    source = (day.project / "other.py").read_text()
    (day.project / "other.py").write_text(source.replace("from tools import DIVISOR", "DIVISOR = 1"))
    with chdir(day.project):
        for seeds in "12":
            assert main(["sweep", "study.toml", "--set", "aggregation.rule=other:first", "--seeds", seeds]) == 0
        fedgen.run("study.toml")
    shutil.rmtree(day.home)
    gc.freeze()


if __name__ == "__main__":
    sys.dont_write_bytecode = True  # an edit within the same second would not replace it
    sys.path.append(str(Path(sys.argv[1], "site-packages")))
    patch = pytest.MonkeyPatch()
    play_here(patch)
    patch.setattr("fedgen.server.study.study.Study.write", lambda self: None)  # the figures take most of the time
    import_what_commands_need(Path(sys.argv[1]))
    for seed in sys.argv[2:]:
        check_day(Path(sys.argv[1], seed), int(seed))
