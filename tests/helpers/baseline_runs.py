"""Short runs on digits in which rules and attacks are given only by their names."""

from contextlib import closing
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from torch import nn

from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.run.loop_choice import loop_of
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal

SETTINGS = {
    "server-1-of-10": ("star", 1, 10),
    "server-3-of-15": ("star", 3, 15),
    "gossip-1-of-10": ("gossip", 1, 10),
    "gossip-3-of-15": ("gossip", 3, 15),
}


def batch_norm_network():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))


@dataclass(frozen=True)
class Task:
    """What is trained. `noisy` rounds have one step on a small batch, and others an epoch."""

    rounds: int = 10
    partition: str = "iid"
    noisy: bool = False
    model: object = None


SHORT = Task()


def experiment_of(setting, defence, attack, task):
    """Build the experiment of a defence such as "nnm+median". Under the attack "none", f is derived all the same."""
    mode, attackers, clients = SETTINGS[setting]
    *wrappers, rule = defence.split("+")
    is_gossip = mode == "gossip"
    return Experiment(
        data={"clients": clients, "partition": task.partition, "standardise": True},
        model=task.model or {"name": "mlp", "hidden": [32]},
        training={"optimizer": {"lr": 0.3}, **({"steps": 1, "batch_size": 4} if task.noisy else {})},
        federation={"mode": mode, "rounds": task.rounds, **({} if is_gossip else {"cohort": 1.0})},
        gossip={"topology": "complete", "seed_agreement": True} if is_gossip else {},
        aggregation={"rule": rule, "wrappers": wrappers},
        byzantine={"clients": attackers, "attack": attack},
    )


@cache
def last_record(setting, defence, attack, task=SHORT):
    """Run the rounds without a run folder, and evaluate the last one."""
    federation = Federation(experiment_of(setting, defence, attack, task))
    loop = loop_of(federation.experiment)
    loop.check(federation)
    with TemporaryDirectory() as folder, closing(Journal(Path(folder))) as journal:
        pool = SerialPool(federation, Interrupt())
        session = Session(federation, pool, RunState(0, loop.initial_state(federation)), journal)
        for round in range(task.rounds):
            record = loop.run_round(session, evaluate=round == task.rounds - 1)
    return record
