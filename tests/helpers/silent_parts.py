"""Custom components with the faults of ordinary user code, and a model and data that fedgen does not ship."""

import random
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import nn

from fedgen import Experiment
from fedgen.contracts import Aggregation, Attack, Rule, Update
from fedgen.contracts.samples import Samples
from fedgen.data.dataset import Dataset
from fedgen.evaluation.measure import Measure
from fedgen.methods.sgd import LocalSgd
from fedgen.methods.wrapper import MethodWrapper
from fedgen.network.compression.base import Compressor, floats
from fedgen.privacy.release import PrivacyMechanism
from fedgen.training.optimizers import Sgd


class Squares:
    """Images [1, 3, 3] whose class is the brightest row."""

    def load(self, folder):
        x = torch.rand(150, 1, 3, 3, generator=torch.Generator().manual_seed(0))
        y = x.sum(3).argmax(2)[:, 0]
        return Dataset("squares", x[:110], y[:110], x[110:], y[110:], classes=("top", "middle", "bottom"))


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(9, 6), nn.Tanh(), nn.Linear(6, 3))


def experiment(**tables):
    """Four clients with different numbers of samples, in one block."""
    base = {
        "data": {"dataset": f"{__name__}:Squares", "clients": 4, "partition": "dirichlet"},
        "model": {"name": f"{__name__}:network"},
        "training": {"block": 4},
        "federation": {"rounds": 2},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    merged = {name: base.get(name, {}) | tables.get(name, {}) for name in base | tables}
    if merged["federation"].get("mode") == "gossip":
        merged.setdefault("gossip", {}).setdefault("topology", "ring")
    elif "buffer" not in merged["federation"]:
        merged["federation"].setdefault("cohort", 1.0)
    return Experiment(**merged)


def named(part):
    return f"{__name__}:{part.__name__}"


# Code that uses statistics of whatever it is given.


@dataclass(frozen=True, kw_only=True)
class CentredFeatures(LocalSgd):
    def client_update(self, broadcast, block):
        def term(features, outputs, y):
            return (features - features.mean(0)).square().sum(1)

        trained = self.learner.trainer.train(block, extra_loss=term)
        return Update(trained.rows - block.start, block.counts.double(), trained.client_state, trained.metrics)


def centred_loss(outputs, targets):
    return nn.functional.cross_entropy(outputs - outputs.mean(0), targets, reduction="none")


def batch_size(outputs, targets):
    return torch.full((len(targets),), float(len(targets)))


@dataclass(frozen=True, kw_only=True)
class NormalisedSgd(Sgd):
    def step(self, rows, gradients, state):
        rows.sub_(self.lr * gradients / gradients.norm())


class NormalisedServer:
    def state(self, model):
        return {}

    def step(self, model, update, state):
        return model + 0.1 * update / update.norm(), {}


class CentredImages:
    def width(self, shape):
        return 1

    def apply(self, x, u):
        return x - x.mean(0)


class CentringPoison(Attack):
    def poison(self, block, byzantine):
        x = torch.where(byzantine.view(-1, 1, 1, 1, 1), block.x - block.x[block.mask].mean(0), block.x)
        return replace(block, samples=Samples.of(x, block.y))


@dataclass(frozen=True, kw_only=True)
class UnitUpdates(PrivacyMechanism):
    def sent(self, updates, context):
        return updates / updates.norm()


# Code that draws from the global generators.


def jitter():
    return 1 + 0.1 * (float(torch.rand(())) + np.random.rand() + random.random())


@dataclass(frozen=True, kw_only=True)
class RandomMethod(LocalSgd):
    def __post_init__(self):
        object.__setattr__(self, "factor", jitter())

    def initial_state(self, replica):
        return {"model": super().initial_state(replica)["model"] * jitter() * self.factor}

    def broadcast(self, state, round):
        return replace(super().broadcast(state, round), tensors={"factor": torch.tensor(jitter())})

    def client_update(self, broadcast, block):
        update = super().client_update(broadcast, block)
        return replace(update, rows=update.rows * jitter() * broadcast.tensors["factor"])

    def evaluate(self, state, x, y):
        return super().evaluate(state, x * jitter(), y)


@dataclass(frozen=True, kw_only=True)
class RandomWrapper(MethodWrapper):
    def server_update(self, state, inbox, round):
        state = self.inner.server_update(state, inbox, round)
        return {**state, "model": state["model"] * jitter()}


@dataclass(frozen=True, kw_only=True)
class RandomSgd(Sgd):
    def step(self, rows, gradients, state):
        rows.sub_(self.lr * jitter() * gradients)


@dataclass(frozen=True, kw_only=True)
class RecordingSgd(Sgd):
    def step(self, rows, gradients, state):
        rows[:, :3] = torch.tensor([float(torch.rand(())), np.random.rand(), random.random()])


class RandomServer(NormalisedServer):
    def step(self, model, update, state):
        return model + jitter() * update, {}


class RandomSchedule:
    def factor(self, round):
        return jitter()


def jitter_chunk(chunk, columns):
    return chunk * jitter()


class RandomRule(Rule):
    def minimum(self, f):
        return 1

    def aggregate(self, updates, weights, context):
        return Aggregation(updates.map(jitter_chunk).collect().mean(0) * jitter())


class RandomAttack(Attack):
    omniscient = True

    def corrupt(self, updates, attack_context):
        return updates.map(jitter_chunk), attack_context.weights, {}


class RandomCompressor(Compressor):
    def encode(self, update, coding):
        return floats(update * jitter())


def random_selection(candidates, count):
    return candidates.clients[np.random.permutation(len(candidates.clients))[:count]]


class RandomPartition:
    def split(self, labels, clients, generator):
        return np.array_split(np.random.permutation(len(labels)), clients)


class RandomRing:
    redraw = 1

    def contacts(self, peers, drawing, generator):
        import networkx

        return networkx.cycle_graph(random.sample(range(peers), peers))


class RandomSquares(Squares):
    def load(self, folder):
        data = super().load(folder)
        return replace(data, x=data.x * jitter())


class RandomMetric(Measure):
    def __call__(self, outputs, targets):
        return outputs[:, 0] * jitter()

    def finish(self, values):
        return values.mean() * jitter()


# Code that bypasses settings, or sends invalid updates.


@dataclass(frozen=True, kw_only=True)
class OwnLoop(LocalSgd):
    """Uses the learning rate, and nothing else."""

    def client_update(self, broadcast, block):
        return Update(-self.learner.trainer.optimizer.lr * block.start, block.counts.double())

    def server_update(self, state, inbox, round):
        return {**state, "model": 0.9 * state["model"]}


@dataclass(frozen=True, kw_only=True)
class OwnEpochs(LocalSgd):
    def client_update(self, broadcast, block):
        trained = replace(self.learner.trainer, epochs=3).train(block)
        return Update(trained.rows - block.start, block.counts.double())


def own_optimizer_fit(model, loader, context):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def complete_fit(model, loader, context):
    optimizer = context.optimizer(model)
    for _ in range(context.epochs):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()


class MisspeltAttack(Attack):
    def corupt(self, updates, attack_context):
        raise AssertionError


@dataclass(frozen=True, kw_only=True)
class NotFinite(LocalSgd):
    """The clients below `broken` send NaN in the rounds before `until`."""

    broken: int = 4
    until: int = 1000

    def client_update(self, broadcast, block):
        update = super().client_update(broadcast, block)
        update.rows[(block.clients < self.broken) & (block.round < self.until)] = torch.nan
        return update
