"""Runs of softmax regression on six unequal clients, which a few lines of NumPy can repeat.

Every batch holds all of a client's samples. A model is a vector of 3 x 4 weights, followed by 3 biases.
"""

import numpy as np
import torch
from plain_rounds import SIZE, WEIGHTS, gradient_of
from torch.utils.data import TensorDataset

import fedgen
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines
from fedgen.streams import Streams

SEED, ROUNDS, COHORT, LR = 5, 4, 4, 0.3
STREAMS = Streams(SEED)
CLASS_COUNTS = np.array([[5, 2, 0], [3, 6, 4], [9, 0, 2], [1, 3, 5], [14, 9, 7], [4, 4, 0]])
SIZES = CLASS_COUNTS.sum(1)
CLIENTS = len(SIZES)
INITIAL = np.random.default_rng(0).uniform(-0.4, 0.4, SIZE)


def _draw_samples(client):
    y = np.repeat(np.arange(3), CLASS_COUNTS[client])
    noise = np.random.default_rng(client).normal(size=(len(y), 4))
    return 2 * np.eye(4)[y] + noise * [1.5, 1.0, 0.7, 0.4], y


DATA = [_draw_samples(client) for client in range(CLIENTS)]


def small_experiment(**tables):
    """Return the experiment, with some keys of some tables changed. A table `gossip` selects that mode."""
    model = torch.nn.Linear(4, 3)
    torch.nn.utils.vector_to_parameters(torch.tensor(INITIAL).float(), model.parameters())
    clients = [TensorDataset(torch.tensor(x).float(), torch.tensor(y)) for x, y in DATA]
    mode = {"mode": "gossip"} if "gossip" in tables else {"cohort": COHORT}
    base = {
        "experiment": {"seed": SEED},
        "data": {"train": clients, "test": clients[1], "validation": 0},
        "model": {"name": model},
        "training": {"batch_size": 64, "optimizer": {"name": "sgd", "lr": LR}},
        "federation": {"rounds": ROUNDS, "evaluate_every": 100, **mode},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def final_state(result):
    return load_newest(result.folder)[0].state


def cohorts_of(result):
    """Return the admitted clients of each round, in ascending order."""
    events = read_lines(result.folder / "events.jsonl")
    return [sorted(event["clients"]) for event in events if event["event"] == "admitted"]


def loss_of(model, client):
    x, y = DATA[client]
    logits = x @ model[:WEIGHTS].reshape(3, 4).T + model[WEIGHTS:]
    return np.mean(np.log(np.exp(logits).sum(1)) - logits[np.arange(len(y)), y])


def update_of(model, client):
    """Return the change of the model in one local step."""
    return -LR * gradient_of(model, *DATA[client])


def clip_norms(rows, bound):
    return rows * bound / np.maximum(np.linalg.norm(rows, axis=-1, keepdims=True), bound)


def assert_close(found, expected, atol=1e-5):
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=atol, equal_nan=False)
