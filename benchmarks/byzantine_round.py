"""CPU time of the standard Byzantine round in fedgen, in a plain PyTorch loop and in ByzFL.

Fifteen workers take one step of 25 MNIST samples with momentum, three send ALIE, and the server applies NNM and the
trimmed mean. The systems take turns in one process with one thread. fedgen's rounds are those of a whole run, with
admission and logs, and its attackers train too. ByzFL is left out if it is not installed.

FEDGEN_DATA_DIR=FOLDER python -m benchmarks.byzantine_round [--tiny]
"""

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader, TensorDataset

import fedgen
from benchmarks.helpers.harness import ROOT, header, table
from fedgen.tracking.observer import Observer
from fedgen.tracking.record import RoundRecord

WORKERS, F, BATCH_SIZE, SAMPLES = 15, 3, 25, 3_000
LR, MOMENTUM, Z = 0.1, 0.9, 1.5

Network = Callable[[], nn.Module]

ROUND_ENDS: list[float] = []
"""The CPU time at the end of each round of the system that is being measured."""


class RoundTimer(Observer):
    def round(self, record: RoundRecord) -> None:
        ROUND_ENDS.append(time.process_time())


def logistic() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))


def mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 100), nn.ReLU(), nn.Linear(100, 10))


def cnn() -> nn.Module:
    blocks = [nn.Conv2d(1, 20, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 50, 5), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(800, 500), nn.ReLU(), nn.Linear(500, 10))


def run_plain(network: Network, x: Tensor, y: Tensor, rounds: int) -> None:
    model = network()
    weights = parameters_to_vector(model.parameters()).detach()
    momenta = torch.zeros(WORKERS - F, len(weights))
    for _ in range(rounds):
        for momentum in momenta:
            batch = torch.randint(SAMPLES, (BATCH_SIZE,))
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            momentum.lerp_(parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()])), 1 - MOMENTUM)
        rows = torch.cat([momenta, (momenta.mean(0) - Z * momenta.std(0)).expand(F, -1)])
        nearest = torch.cdist(rows, rows).topk(WORKERS - F, largest=False).indices
        mixed = torch.zeros(WORKERS, WORKERS).scatter_(1, nearest, 1 / (WORKERS - F)) @ rows
        weights -= LR * mixed.sort(0).values[F:-F].mean(0)
        vector_to_parameters(weights, model.parameters())
        ROUND_ENDS.append(time.process_time())


def run_fedgen(rule: str, wrappers: list[str], network: Network, x: Tensor, y: Tensor, rounds: int) -> None:
    train, test = TensorDataset(x[:SAMPLES], y[:SAMPLES]), TensorDataset(x[SAMPLES:], y[SAMPLES:])
    experiment = fedgen.Experiment(
        data={"train": train, "test": test, "clients": WORKERS, "partition": "iid"},
        model=network,
        training={"steps": 1, "batch_size": BATCH_SIZE, "wrappers": ["worker_momentum"]},
        federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": rounds},
        aggregation={"rule": rule, "wrappers": wrappers, "f": F},
        byzantine={"clients": F, "attack": {"name": "alie", "z": Z}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with TemporaryDirectory() as folder:
        fedgen.run(experiment, Path(folder, "run"), observers=[RoundTimer()], progress=False)


def run_byzfl(network: Network, x: Tensor, y: Tensor, rounds: int) -> None:
    """Run ByzFL's clients and server as its documentation does."""
    byzfl = import_module("byzfl")
    vars(import_module("byzfl.fed_framework.models"))["measured"] = network
    common = {
        "model_name": "measured",
        "device": "cpu",
        "optimizer_name": "SGD",
        "learning_rate": LR,
        "weight_decay": 0.0,
        "milestones": [],
        "learning_rate_decay": 1.0,
    }
    of_clients = {
        "loss_name": "CrossEntropyLoss",
        "LabelFlipping": False,
        "momentum": MOMENTUM,
        "nb_labels": 10,
        "store_per_client_metrics": False,
    }
    shards = torch.arange(SAMPLES).chunk(WORKERS)[F:]
    loaders = [DataLoader(TensorDataset(x[shard], y[shard]), BATCH_SIZE, shuffle=True) for shard in shards]
    clients = [byzfl.Client({**common, **of_clients, "training_dataloader": loader}) for loader in loaders]
    rule, mixing = ({"name": name, "parameters": {"f": F}} for name in ("TrMean", "NNM"))
    server = byzfl.Server({**common, "test_loader": loaders[0], "aggregator_info": rule, "pre_agg_list": [mixing]})
    attackers = byzfl.ByzantineClient({"name": "ALittleIsEnough", "f": F, "parameters": {"tau": -Z}})
    for _ in range(rounds):
        state = server.get_dict_parameters()
        for client in clients:
            client.set_model_state(state)
            client.compute_gradients()
        honest = [client.get_flat_gradients_with_momentum() for client in clients]
        server.update_model_with_gradients(honest + attackers.apply_attack(honest))
        ROUND_ENDS.append(time.process_time())


def load_samples(tiny: bool) -> tuple[Tensor, Tensor]:
    """Return the training samples, followed by 100 test samples. The tiny preset has noise."""
    count = SAMPLES + 100
    if tiny:
        return torch.rand(count, 1, 28, 28), torch.arange(count) % 10
    with np.load(Path(os.environ["FEDGEN_DATA_DIR"], "mnist", "mnist.npz")) as mnist:
        chosen = np.random.default_rng(0).permutation(len(mnist["y_train"]))[:count]
        x, y = torch.tensor(mnist["x_train"][chosen]), torch.tensor(mnist["y_train"][chosen])
    return x.reshape(-1, 1, 28, 28) / 255, y.long()


def main(tiny: bool) -> None:
    torch.set_num_threads(1)
    x, y = load_samples(tiny)
    systems: dict[str, Callable[[Network, Tensor, Tensor, int], None]] = {
        "fedgen": partial(run_fedgen, "trimmed_mean", ["nnm"]),
        "fedgen, `auto`": partial(run_fedgen, "auto", []),
        "plain loop": run_plain,
    }
    if find_spec("byzfl") and not tiny:
        sys.path.append(str(ROOT / "benchmarks" / "peers" / "stubs"))  # in case torchvision is missing
        systems["ByzFL"] = run_byzfl
    rounds_by_network = {logistic: 1} if tiny else {logistic: 60, mlp: 20, cnn: 3}
    rows = {name: [name] for name in systems}
    for network, rounds in rounds_by_network.items():
        times_ms: dict[str, list[float]] = {name: [] for name in systems}
        for _ in range(1 if tiny else 5):
            for name, system in systems.items():
                ROUND_ENDS.clear()
                system(network, x, y, rounds + 2)  # the first round warms up, and fedgen evaluates the last one
                times_ms[name].append(1000 * (ROUND_ENDS[-2] - ROUND_ENDS[0]) / rounds)
        for name, times in times_ms.items():
            speed = median(times_ms["plain loop"]) / median(times)
            rows[name].append(f"{speed:.2f}: {median(times):,.1f} ms ({min(times):,.1f} to {max(times):,.1f})")
    print(header("python -m benchmarks.byzantine_round", ("torch", "byzfl") if "ByzFL" in systems else ("torch",)))
    print("\nSpeed relative to the plain loop, and the median CPU time of a round with its range.\n")
    print(table(["system", *(network.__name__ for network in rounds_by_network)], [*rows.values()]))


if __name__ == "__main__":
    main("--tiny" in sys.argv)
