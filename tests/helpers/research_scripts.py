"""Scripts in the styles of research code. Each follows `PREAMBLE`, and hands its tables to `common.train`."""

from dataclasses import dataclass, field

COMMON = """
import os, signal
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

import fedgen


class Preemption(fedgen.Observer):
    def round(self, record):
        if record.round == 1 and os.environ["PREEMPT"]:
            os.killpg(int(os.environ["PREEMPT"]), signal.SIGKILL)
            signal.raise_signal(signal.SIGKILL)  # the process of a study may be in another group


def blobs(seed):
    x = torch.randn(20, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


def linear():
    return torch.nn.Linear(6, 3)


def train(model=linear, **training):
    os.environ["PREEMPT"] = os.environ["PREEMPT"] and str(os.getpgrp())
    experiment = fedgen.Experiment(
        data={"train": [blobs(0), blobs(1)], "test": blobs(2)},
        model=model,
        training=training,
        federation={"rounds": 3},
        runtime={"backend": "serial", "checkpoint_every": 1},
        tracking={"report": False, "observers": [Preemption]},
    )
    if os.environ["AS_STUDY"]:
        return fedgen.sweep(experiment, out="runs/a", seeds=1, runs_at_once=1, rerun_changed=True)
    return fedgen.run(experiment, "runs/a", resume=True)
"""

PREAMBLE = """
import argparse, csv, functools, glob, json, logging, os, pickle, shutil, time, tomllib
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from common import linear, train


def accuracy(model, loader):
    return {"accuracy": sum((model(x).argmax(1) == y).sum().item() for x, y in loader) / 20}
"""


@dataclass(frozen=True)
class Script:
    """A `source`, the `files` that exist before its first start, and the file of which a later start may warn."""

    source: str
    files: dict[str, str] = field(default_factory=dict)
    guess: str = ""


SCRIPTS = {
    "table of an earlier study": Script(
        """
class Trainer:
    def __init__(self):
        self.smoothing, self.results = 0.1, "results.csv"

    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1], label_smoothing=self.smoothing)

    def record(self):
        Path(self.results).write_text(Path(self.results).read_text() + str(time.time()))

trainer = Trainer()
train(compute_loss=trainer.loss)
trainer.record()
""",
        {"results.csv": "time"},
        guess="results.csv",
    ),
    "final checkpoint": Script(
        """
def fit(model, loader, context):
    os.makedirs("checkpoints", exist_ok=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

train(fit=fit)
torch.save(time.time(), "checkpoints/final.pt")
""",
        guess="checkpoints/final.pt",
    ),
    "folder named like the data": Script(
        """
args = argparse.Namespace(dataset="blobs")

def net():
    return nn.Linear(6, 3 if args.dataset == "blobs" else 10)

train(net)
Path(args.dataset, "summary.txt").write_text(str(time.time()))
""",
        {"blobs/summary.txt": "earlier"},
        guess="blobs/summary.txt",
    ),
    "folder named like a phase": Script(
        """
def loss(model, batch):
    phase = "train" if model.training else "test"
    return cross_entropy(model(batch[0]), batch[1], label_smoothing=0.1 * (phase == "train"))

Path("test/report.xml").write_text(str(time.time()))
train(compute_loss=loss)
""",
        {"test/report.xml": "earlier"},
        guess="test/report.xml",
    ),
    "growing folder of weights": Script(
        """
def pretrained(size="small"):
    module = linear()
    module.bias.data = torch.tensor(json.loads(Path(f"pretrained/{size}.json").read_text()))
    return module

train(pretrained)
Path("pretrained/tuned.json").write_text(str([time.time()] * 3))
""",
        {"pretrained/small.json": "[0.1, 0.2, 0.3]"},
        guess="pretrained/tuned.json",
    ),
    "copied configuration": Script(
        """
OUT = Path("experiment_1")
OUT.mkdir(exist_ok=True)
shutil.copy("config.toml", OUT)

def net():
    return nn.Linear(6, tomllib.loads((OUT / "config.toml").read_text())["classes"])

train(net)
""",
        {"config.toml": "classes = 3"},
    ),
    "dumped options with a date": Script(
        """
args = argparse.Namespace(smoothing=0.1, out="exp", date=time.time())
Path(args.out, "args.json").write_text(json.dumps(vars(args)))

def evaluate(model, loader, context):
    print("writing to", args.out)
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
        {"exp/args.json": "{}"},
        guess="exp/args.json",
    ),
    "configuration that the run updates": Script(
        """
def evaluate(model, loader, context):
    calls = tomllib.loads(Path("state.toml").read_text())["calls"]
    Path("state.toml").write_text(f"calls = {calls + 1}")
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
        {"state.toml": "calls = 0"},
    ),
    "logging module": Script(
        """
logging.basicConfig(filename="train.log", level=logging.INFO)
logger = logging.getLogger("lab")

def evaluate(model, loader, context):
    logger.info("evaluating, see train.log")
    return accuracy(model, loader)

logger.info("started at %s", time.time())
train(evaluate=evaluate)
""",
        {"train.log": "earlier"},
    ),
    "open file of progress": Script(
        """
PROGRESS = open("progress.txt", "a", buffering=1)

def evaluate(model, loader, context):
    print(time.time(), file=PROGRESS)
    return accuracy(model, loader)

train(evaluate=evaluate)
print("done", file=PROGRESS)
""",
    ),
    "appended table": Script(
        """
def evaluate(model, loader, context):
    with open("curve.csv", "a") as file:
        csv.writer(file).writerow([time.time()])
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
        {"curve.csv": "time\n"},
    ),
    "history that is read and replaced": Script(
        """
def evaluate(model, loader, context):
    history = json.loads(Path("history.json").read_text())
    Path("history.tmp").write_text(json.dumps([*history, time.time()]))
    os.replace("history.tmp", "history.json")
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
        {"history.json": "[]"},
    ),
    "cache that the run fills": Script(
        """
def net():
    if not os.path.exists("prior.npy"):
        np.save("prior.npy", np.ones(3, "float32"))
    module = linear()
    module.bias.data = torch.from_numpy(np.load("prior.npy"))
    return module

train(net)
""",
    ),
    "cache that the script fills again": Script(
        """
Path("weights.pkl").write_bytes(pickle.dumps([1.0, 2.0, 1.0]))

def loss(model, batch):
    weights = torch.tensor(pickle.loads(Path("weights.pkl").read_bytes()))
    return cross_entropy(model(batch[0]), batch[1], weight=weights)

train(compute_loss=loss)
""",
    ),
    "best model": Script(
        """
def evaluate(model, loader, context):
    if os.path.exists("best.pt"):
        torch.load("best.pt")
    torch.save({"model": model.state_dict(), "time": time.time()}, "best.pt")
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
    ),
    "numbered checkpoints": Script(
        """
def evaluate(model, loader, context):
    torch.save(model.state_dict(), f"saved/step_{len(glob.glob('saved/*'))}.pt")
    return accuracy(model, loader)

train(evaluate=evaluate)
torch.save(0, f"saved/step_{time.time_ns()}.pt")
""",
        {"saved/step_0.pt": "earlier"},
    ),
    "plots": Script(
        """
@dataclass
class Config:
    smoothing: float = 0.1
    figure_dir: str = "figures"

def loss(model, batch, config):
    return cross_entropy(model(batch[0]), batch[1], label_smoothing=config.smoothing)

train(compute_loss=functools.partial(loss, config=Config()))
Path("figures/loss.svg").write_text(str(time.time()))
""",
        {"figures/loss.svg": "earlier"},
    ),
    "allocation": Script(
        """
def evaluate(model, loader, context):
    print(os.environ["SLURM_JOB_ID"], os.environ.get("SLURM_CPUS_PER_TASK"), os.getenv("SLURM_JOB_PARTITION"))
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
    ),
    "tracker": Script(
        """
RUN = os.environ["WANDB_RUN_ID"]

def evaluate(model, loader, context):
    print(RUN, os.environ["WANDB_RUN_ID"])
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
    ),
    "folder of the job": Script(
        """
OUT = Path(f"job_{os.environ['SLURM_JOB_ID']}")
OUT.mkdir()

def evaluate(model, loader, context):
    (OUT / "last.txt").write_text(str(time.time()))
    return accuracy(model, loader)

train(evaluate=evaluate)
""",
    ),
}
