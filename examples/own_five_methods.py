"""All five methods on your own modules and data sets. Each stage takes the result of the one before."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import fedgen


class Conditional(nn.Sequential):
    def forward(self, x, labels):
        return super().forward(torch.cat([x, nn.functional.one_hot(labels, 10)], 1))


def classifier():
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def error_rate(model, batch):
    accuracy = (model(batch[0]).argmax(1) == batch[1]).float().mean().item()
    return {"loss": 1 - accuracy, "accuracy": accuracy}


def clients_of(x, y):
    """Give each of five clients six of the ten classes."""
    holds = [(y[:1400] + 2 * client) % 10 < 6 for client in range(5)]
    train = [TensorDataset(x[:1400][own][client::3], y[:1400][own][client::3]) for client, own in enumerate(holds)]
    return {"train": train, "test": TensorDataset(x[1400:], y[1400:])}


def run(name, rounds, federation=None, **tables):
    federation = {"rounds": rounds, "evaluate_every": 100, **(federation or {"cohort": 1.0})}
    result = fedgen.run(fedgen.Experiment(experiment={"name": name}, federation=federation, **tables))
    score = result.metrics.get("accuracy") or result.metrics["tstr_knn_accuracy"]
    print(f"{name}: {result.state}, accuracy {score:.1%}")
    return result


torch.manual_seed(0)
x, y = map(torch.tensor, load_digits(return_X_y=True))
x = x.float() / 16
digits, shifted = clients_of(x, y), clients_of(x.roll(1, 1), y)

generator = Conditional(nn.Linear(16 + 10, 128), nn.ReLU(), nn.Linear(128, 64), nn.Sigmoid())
discriminator = Conditional(nn.Linear(64 + 10, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1), nn.Sigmoid())
gan = run(
    "fedsyn",
    rounds=100,
    data=digits,
    model={"name": "gan", "generator": generator, "discriminator": discriminator, "latent": 16},
    training={"method": "fedsyn", "steps": 10, "optimizer": {"lr": 0.003}},
)
peers = run(
    "flag-and-variance-correction",
    rounds=30,
    data=digits | {"synthetic": {"generator": gan}},
    model=classifier,
    federation={"mode": "gossip"},
    gossip={"topology": "complete", "seed_agreement": False},
    aggregation={"rule": "flag", "f": 1, "wrappers": ["variance_correction"]},
)
head = run(
    "ggeur",
    rounds=0,
    data=shifted | {"encoder": peers.model()[:-1]},
    model=nn.Linear(128, 10),
    training={"wrappers": ["ggeur"]},
)
tuned = run(
    "spsa",
    rounds=20,
    data=shifted,
    model=head.model(),
    training={"method": {"name": "spsa", "eps": 0.05}, "compute_loss": error_rate, "optimizer": {"lr": 0.001}},
)
