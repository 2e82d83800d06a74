"""A user's script with each kind of held object. It also runs with version 0.6, and prints the ids of its runs."""

import argparse
import json
import os
from functools import partial
from pathlib import Path

import torch
from torch import nn

import fedgen

parser = argparse.ArgumentParser()
parser.add_argument("--seeds", type=int, default=1)
parser.add_argument("--scale", type=float, default=0.9)
parser.add_argument("--tokenizer", action="store_true")
args = parser.parse_args()


def clipped(updates, options):
    """Import a module of the project."""
    from helpers import clip

    return clip(updates, options.scale * float(os.environ.get(f"LAB_{'scale'.upper()}", 1))).mean(0)


def closing_over(options):
    return lambda updates: options.scale * updates.median(0).values


class Scaled:
    def __call__(self, updates):
        return args.scale * updates.mean(0) * float(Path("scale.txt").read_text())


class Net(nn.Linear):
    def forward(self, x):
        """Import a module of the project."""
        import helpers

        return super().forward(helpers.clip(x, args.scale))


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return torch.full((4,), args.scale * index), index % 2


def named(updates):
    return updates.mean(0) / len(tokenizer("tap road", truncation=True, max_length=2).input_ids)


rules = [lambda updates: args.scale * updates.mean(0), closing_over(args), partial(clipped, options=args), Scaled()]
if args.tokenizer:
    from transformers import ByT5Tokenizer

    tokenizer = ByT5Tokenizer()
    rules = [named, partial(lambda updates, tokenizer: updates.mean(0) / len(tokenizer), tokenizer=tokenizer)]
torch.manual_seed(0)
experiment = fedgen.Experiment(
    data={"train": Samples(), "test": Samples(), "clients": 2, "partition": "iid"},
    model={"name": Net(4, 2)},
    training={"steps": 1},
    aggregation={"rule": rules[1]},
    federation={"rounds": 1, "cohort": 1.0},
    runtime={"backend": "serial"},
    tracking={"report": False},
)
fedgen.Study.write = lambda self: None  # the figures take most of the time
study = fedgen.sweep(experiment, out="study", grid={"aggregation.rule": rules}, seeds=args.seeds, runs_at_once=1)
assert study.state == "completed"
assert "different code" not in f"{study} {study.warnings}"
if args.seeds == 1:
    rounds = 2 if Path("single").exists() else 1
    fedgen.run(experiment.replace(federation={"rounds": rounds}), "single", resume=True).model()
print(json.dumps([json.loads(file.read_text())["run_id"] for file in Path().rglob("environment.json")]))
