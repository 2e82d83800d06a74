"""FedSyn, GGEUR, SPSA and Flag as plain PyTorch loops, each beside the experiment that must give the same weights.

Each `compare_...` function runs both on a device. The plain loops get the random draws that the run has made.
"""

import copy
from contextlib import contextmanager

import numpy as np
import torch
from plain_fedavg import assert_same_state
from torch import nn
from torch.nn.functional import binary_cross_entropy, binary_cross_entropy_with_logits, cross_entropy, one_hot
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils._pytree import tree_leaves
from torch.utils.data import TensorDataset

import fedgen
from fedgen.federation import Federation
from fedgen.ggeur.method import Ggeur
from fedgen.spsa.replica import Replica
from fedgen.training.engines import sequential

ROUNDS, CLASSES = 2, 3


def batches(shape, sizes=(18, 12), tested=12):
    """Return (x, y) of some clients and of a test set, with values in -1 .. 1 that depend on the class."""
    generator = torch.Generator().manual_seed(0)
    centres = torch.randn(CLASSES, *shape, generator=generator)
    labels = [torch.arange(size) % CLASSES for size in (*sizes, tested)]
    *clients, test = [((centres[y] + torch.randn(len(y), *shape, generator=generator)).tanh(), y) for y in labels]
    return clients, test


def experiment_of(clients, test, device="cpu", **tables):
    base = {
        "data": {"train": [TensorDataset(*each) for each in clients], "test": TensorDataset(*test), "validation": 0},
        "training": {"device": device, "batch_size": 64},
        "federation": {"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    return fedgen.Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def completed(experiment, folder):
    result = fedgen.run(experiment, folder)
    assert result.state == "completed", result.message
    return result


def average_into(module, trained, sizes):
    rows = torch.stack([parameters_to_vector(each.parameters()).detach() for each in trained])
    vector_to_parameters(torch.tensor(sizes).to(rows) @ rows / sum(sizes), module.parameters())


def assert_same_weights(module, expected):
    assert_same_state(module, expected.cpu(), but=("running_mean", "running_var", "num_batches_tracked"))


def dcgan():
    """The networks of PyTorch's DCGAN tutorial, for images of 8 pixels."""
    generator = nn.Sequential(
        *(nn.ConvTranspose2d(6, 4, 4, bias=False), nn.BatchNorm2d(4), nn.ReLU(True)),
        *(nn.ConvTranspose2d(4, 1, 4, 2, 1, bias=False), nn.Tanh()),
    )
    discriminator = nn.Sequential(
        *(nn.Conv2d(1, 4, 4, 2, 1, bias=False), nn.BatchNorm2d(4), nn.LeakyReLU(0.2, True)),
        *(nn.Conv2d(4, 1, 4, bias=False), nn.Sigmoid()),
    )
    return generator, discriminator


class SignalGenerator(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(CLASSES, 6)
        self.body = nn.Sequential(nn.Linear(6, 16), nn.Unflatten(1, (2, 8)), nn.Conv1d(2, 2, 3, padding=1))

    def forward(self, noise, labels):
        return torch.tanh(self.body(noise * self.embedding(labels)))


class SignalCritic(nn.Module):
    def __init__(self):
        super().__init__()
        self.features = nn.Sequential(nn.Conv1d(2, 3, 3), nn.Tanh(), nn.Flatten())
        self.score = nn.Sequential(nn.Linear(18 + CLASSES, 8), nn.Tanh(), nn.Linear(8, 1, bias=False))

    def forward(self, signals, labels):
        return self.score(torch.cat([self.features(signals), one_hot(labels, CLASSES).to(signals)], 1))


def _cross_entropy(scores, target, is_probability):
    loss = binary_cross_entropy if is_probability else binary_cross_entropy_with_logits
    return loss(scores, torch.full_like(scores, target))


def _discriminator_loss(kind, score, real, fake, u):
    if kind != "wgan_gp":
        return _cross_entropy(score(real), 1, kind == "dcgan") + _cross_entropy(score(fake), 0, kind == "dcgan")
    mixed = torch.lerp(fake, real, u[:, None, None]).requires_grad_()
    (slope,) = torch.autograd.grad(score(mixed).sum(), mixed, create_graph=True)
    return score(fake).mean() - score(real).mean() + 10 * (slope.flatten(1).norm(dim=1) - 1).square().mean()


def _gan_step(kind, turn, networks, optimizer, draws):
    generator, discriminator = networks
    name, x, y, drawn = next(draws)
    assert name == turn
    labels = () if kind == "dcgan" else (y,)
    fake = generator(drawn[:, :6, None, None] if kind == "dcgan" else drawn[:, :6], *labels)

    def score(samples):
        return discriminator(samples, *labels)

    if turn == "discriminator":
        loss = _discriminator_loss(kind, score, x, fake.detach(), drawn[:, -1])
    else:
        loss = -score(fake).mean() if kind == "wgan_gp" else _cross_entropy(score(fake), 1, kind == "dcgan")
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


GANS = ("dcgan", "conditional", "wgan_gp")


def compare_fedsyn(kind, device, folder, monkeypatch):
    draws, backward = [], sequential._backward

    def record(task, workspace, objective, x, y, drawn):
        draws.append((objective.name, x.clone(), y.clone(), drawn.clone()))
        return backward(task, workspace, objective, x, y, drawn)

    monkeypatch.setattr(sequential, "_backward", record)
    torch.manual_seed(0)
    networks = dcgan() if kind == "dcgan" else (SignalGenerator(), SignalCritic())
    clients, test = batches((1, 8, 8) if kind == "dcgan" else (2, 8))
    if kind == "dcgan":
        *clients, test = [(x,) for x, _ in (*clients, test)]
    model = {"name": "gan", "generator": networks[0], "discriminator": networks[1]}
    model |= {"latent": [6, 1, 1] if kind == "dcgan" else 6} | ({"objective": kind} if kind == "wgan_gp" else {})
    steps, ratio = 4, 2 if kind == "wgan_gp" else 1
    method = {"name": "fedsyn", "ema": 0.0, "generator_lr": 0.001, "discriminator_steps": ratio, "classifiers": []}
    optimizer = {"name": torch.optim.Adam, "lr": 0.004, "betas": (0.5, 0.99), "eps": 1e-4}
    training = {"method": method, "optimizer": optimizer, "steps": steps, "batch_size": 6, "engine": "sequential"}
    result = completed(experiment_of(clients, test, device, model=model, training=training), folder)

    draws = iter(draws)
    shared = nn.ModuleList(copy.deepcopy(networks)).to(device)
    local = [copy.deepcopy(shared) for _ in clients]
    optimizers = [
        [torch.optim.Adam(net.parameters(), lr, (0.5, 0.99), 1e-4) for net, lr in zip(own, (0.001, 0.004), strict=True)]
        for own in local
    ]
    for _ in range(ROUNDS):
        for own, (of_generator, of_discriminator) in zip(local, optimizers, strict=True):
            own.load_state_dict(shared.state_dict())
            for step in range(steps):
                _gan_step(kind, "discriminator", own, of_discriminator, draws)
                if step % ratio == 0:
                    _gan_step(kind, "generator", own, of_generator, draws)
        average_into(shared, local, [len(each[0]) for each in clients])
    assert next(draws, None) is None
    returned = result.model()
    assert type(returned) is type(networks[0])
    assert_same_weights(returned, shared[0])
    assert not torch.allclose(next(returned.parameters()), next(networks[0].parameters()), atol=1e-4)


def image_encoder():
    layers = nn.Conv2d(1, 5, 3), nn.BatchNorm2d(5), nn.ReLU(), nn.Dropout(), nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(*layers)


def _ridge_head(x, y, penalty=0.03, sharpness=30.0):
    """Least squares on one-hot targets, for classes of equal size."""
    x, targets = x.double(), one_hot(y).double()
    centred = x - x.mean(0)
    scatter = centred.T @ centred
    weight = torch.linalg.solve(
        scatter + penalty * scatter.diag().mean() * torch.eye(len(scatter)), centred.T @ targets
    )
    bias = targets.mean(0) - x.mean(0) @ weight
    head = nn.Linear(x.shape[1], CLASSES)
    centred_weight, centred_bias = weight.T - weight.T.mean(0), bias - bias.mean()
    head.load_state_dict({"weight": sharpness * centred_weight, "bias": sharpness * centred_bias})
    return head


def compare_ggeur(device, folder, monkeypatch):
    generated, augment = {}, Ggeur._augment

    def record(self, client, *arguments):
        made = augment(self, client, *arguments)
        generated[client] = made.x[made.real :], made.y[made.real :]
        return made

    monkeypatch.setattr(Ggeur, "_augment", record)
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(folder / "data"))
    torch.manual_seed(0)
    encoder = image_encoder()
    clients, test = batches((1, 4, 4))
    wrappers = [{"name": "ggeur", "target": 10, "minimum_count": 1, "sharpness": 3.0, "penalty": 0.03}]
    tables = {
        "data": {"encoder": encoder},
        "model": {"name": nn.Linear(5, CLASSES)},
        "training": {"wrappers": wrappers},
    }
    result = completed(experiment_of(clients, test, device, **tables), folder / "run")

    assert encoder.training
    assert next(encoder.parameters()).device.type == "cpu"
    with torch.no_grad():
        embedded = [(encoder.eval()(x).flatten(1), y) for x, y in clients]
    head = _ridge_head(*map(torch.cat, zip(*embedded, strict=True)), sharpness=3.0).to(device)
    for _ in range(ROUNDS):
        local = [copy.deepcopy(head) for _ in clients]
        for client, own in enumerate(local):
            x, y = (
                torch.cat([real.to(device), new]) for real, new in zip(embedded[client], generated[client], strict=True)
            )
            assert y.bincount().tolist() == [10] * CLASSES
            cross_entropy(own(x), y).backward()
            torch.optim.SGD(own.parameters(), 0.1).step()
        average_into(head, local, [10 * CLASSES] * len(clients))
    returned = result.model()
    assert_same_weights(returned.head, head)
    assert_same_state(returned.encoder, encoder)
    accuracy = (returned(test[0]).argmax(1) == test[1]).double().mean().item()
    assert abs(accuracy - result.metrics["accuracy"]) < 1e-6


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.GRUCell(2, 4)
        self.norm = nn.LayerNorm(4)
        self.last = nn.Linear(4, CLASSES)

    def forward(self, x):
        state = None
        for step in x.unbind(2):
            state = self.cell(step, state)
        return self.last(self.norm(state))


def negated_reward(model, batch):
    """The chance of the right class, as a Python float."""
    x, y = batch
    return -model(x).softmax(1).gather(1, y[:, None]).mean().item()


def compare_spsa(device, folder):
    torch.manual_seed(0)
    net, lr, eps = Recurrent(), 0.05, 2.0**-6
    clients, test = batches((2, 3))
    training = {"method": {"name": "spsa", "code": "float32", "eps": eps}, "optimizer": {"lr": lr}}
    training["compute_loss"] = negated_reward
    experiment = experiment_of(clients, test, device, model={"name": net}, training=training)
    result = completed(experiment, folder)

    recipe = Federation(experiment, on_host=True).method.recipe
    directions = Replica.from_initial(recipe, parameters_to_vector(net.parameters()).detach().clone())
    plain, total = copy.deepcopy(net).to(device), sum(len(y) for _, y in clients)
    weights = parameters_to_vector(plain.parameters()).detach()
    for step in range(ROUNDS):
        gradient = torch.zeros_like(weights)
        for client, batch in enumerate(clients):
            z = directions.build_perturbations(step, np.array([client]))[0, 0].sign().to(device)
            losses = []
            for sign in (1, -1):
                vector_to_parameters(weights + sign * eps * z, plain.parameters())
                losses.append(negated_reward(plain, [each.to(device) for each in batch]))
            gradient += len(batch[1]) / total * (losses[0] - losses[1]) / (2 * eps) * z
        weights = weights - lr * gradient
    vector_to_parameters(weights, plain.parameters())
    assert_same_weights(result.model(), plain)
    assert not torch.allclose(plain.last.weight, net.last.weight, atol=1e-4)


def _flag(updates):
    """The Flag Aggregator with one iteration, by a singular value decomposition of the normalised updates[n, d]."""
    lengths = updates.double().norm(dim=1)
    units = updates.double() / lengths[:, None]
    basis = torch.linalg.svd(units.cpu(), full_matrices=False).Vh[: (len(updates) + 2) // 2].to(units)
    return (basis.T @ (basis @ units.sum(0)) * lengths.quantile(0.5) / len(updates)).to(updates)


def compare_flag(device, folder):
    """Compare a run, a loop with `fedgen.aggregate` on whole models, and a loop with the formula."""
    torch.manual_seed(0)
    net = Recurrent()
    clients, test = batches((2, 3), sizes=(9, 12, 15, 18, 21))
    rule = {"name": "flag", "iterations": 1}
    tables = {"model": {"name": net}, "aggregation": {"rule": rule, "f": 1}}
    result = completed(experiment_of(clients, test, device, **tables), folder)

    def train_clients(model):
        local = [copy.deepcopy(model) for _ in clients]
        for own, (x, y) in zip(local, clients, strict=True):
            cross_entropy(own(x.to(device)), y.to(device)).backward()
            torch.optim.SGD(own.parameters(), 0.1).step()
        return local

    plain, with_aggregate = (copy.deepcopy(net).to(device) for _ in range(2))
    for _ in range(ROUNDS):
        start = parameters_to_vector(plain.parameters()).detach()
        rows = torch.stack([parameters_to_vector(own.parameters()).detach() for own in train_clients(plain)])
        vector_to_parameters(start + _flag(rows - start), plain.parameters())
        states = [own.state_dict() for own in train_clients(with_aggregate)]
        with_aggregate.load_state_dict(fedgen.aggregate(states, rule, f=1, start=with_aggregate).aggregate)
    assert_same_weights(result.model(), plain)
    assert_same_weights(with_aggregate.cpu(), plain)


@contextmanager
def watching_graphs():
    """Collect for each call of a module whether one of its outputs has a `grad_fn`."""
    graphs = []

    def note(module, inputs, outputs):
        graphs.append(any(getattr(each, "grad_fn", None) is not None for each in tree_leaves(outputs)))

    with nn.modules.module.register_module_forward_hook(note):
        yield graphs
