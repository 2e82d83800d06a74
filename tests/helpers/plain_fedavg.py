"""FedAvg of `state_dict()` in plain torch, and the same as an experiment, for comparing the two."""

import copy
import json

import torch
from torch.utils.data import TensorDataset

import fedgen


def cross_entropy_of(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


def plain_sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def plain_fedavg(net, clients, loss=cross_entropy_of, optimizer=plain_sgd, rounds=2, epochs=2, schedule=lambda _: 1):
    """Return the global model in evaluation mode. `clients` are tuples of tensors, each of which is one full batch."""
    net, total = copy.deepcopy(net), sum(len(batch[0]) for batch in clients)
    for number in range(rounds):
        states = []
        for batch in clients:
            local = copy.deepcopy(net).train()
            steps = optimizer([each for each in local.parameters() if each.requires_grad])
            for group in steps.param_groups:
                group["lr"] *= schedule(number)
            for _ in range(epochs):
                steps.zero_grad()
                loss(local, [each.clone() for each in batch]).backward()
                steps.step()
            states.append(local.state_dict())
        mean = {
            name: sum(state[name].double() * len(batch[0]) for state, batch in zip(states, clients, strict=True))
            / total
            for name in states[0]
        }
        net.load_state_dict(
            {name: each if states[0][name].is_floating_point() else each.round() for name, each in mean.items()}
        )
    return net.eval()


def samples(sizes=(12, 8, 5), tested=10, seed=0):
    """Return the batches (x[b, 4], y[b]) of some clients, and a test batch, with three classes."""
    generator = torch.Generator().manual_seed(seed)
    *clients, test = [
        (torch.randn(size, 4, generator=generator) + 1, torch.arange(size) % 3) for size in (*sizes, tested)
    ]
    return clients, test


def experiment_of(net, clients, test, **tables):
    """Return the experiment that `plain_fedavg` computes by default, with further keys."""
    base = {
        "data": {"train": [TensorDataset(*batch) for batch in clients], "test": TensorDataset(*test), "validation": 0},
        "model": {"name": net},
        "training": {"epochs": 2, "batch_size": 64},
        "federation": {"rounds": 2, "cohort": 1.0},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def notes_of(result):
    events = map(json.loads, (result.folder / "events.jsonl").read_text().splitlines())
    return "\n".join(event["reason"] for event in events if event["event"] == "note")


def assert_same_state(module, expected, but=("num_batches_tracked",), atol=1e-5):
    found, wanted = ({k: v for k, v in each.state_dict().items() if not k.endswith(but)} for each in (module, expected))
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=atol)
