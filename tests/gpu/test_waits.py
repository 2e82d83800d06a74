"""A local step waits for the GPU no more often than a plain loop. `pytest -m gpu -rP` prints the counts."""

from contextlib import closing

import pytest
import torch
from on_gpus import custom, needs_emulator, train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset

from fedgen.clients.readers import add_readers
from fedgen.federation import Federation
from fedgen.machine.process import restoring_torch_settings
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal

pytestmark = [needs_emulator, pytest.mark.usefixtures("one_gpu")]

BATCH = 4


class Noisy(Dataset):
    """Samples with a random transform, so that every batch comes from the host."""

    def __init__(self, size, are_tokens):
        self.size, self.are_tokens = size, are_tokens

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return torch.randint(50, (8,)) if self.are_tokens else torch.rand(3, 32, 32), index % 2


def resnet18():
    return pytest.importorskip("torchvision").models.resnet18(num_classes=2)


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(50, 16), nn.Linear(16, 2)
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True) for _ in range(2)))

    def forward(self, tokens):
        return self.head(self.layers(self.embedding(tokens)).mean(1))


def compute_loss(model, batch):
    return {"loss": cross_entropy(model(batch[0]), batch[1]), "samples": len(batch[1])}


ADAM = {"name": torch.optim.Adam, "lr": 0.001}
PATHS = {
    "built-in adam": {"optimizer": {"name": "adam", "lr": 0.001}},
    "torch.optim.Adam": {"optimizer": ADAM},
    "compute_loss": {"optimizer": ADAM, "compute_loss": compute_loss},
    "fit": {"optimizer": ADAM, "fit": train},
}
MODELS = pytest.mark.parametrize("model", [Transformer, pytest.param(resnet18, marks=pytest.mark.release)])


def counted(work):
    from emulated_kernels import counters

    before = counters()
    work()
    return torch.tensor([counters()[name] - before[name] for name in ("waits", "launches")])


def of_plain_loop(model, steps):
    """Count an epoch of the best plain loop: it copies pinned batches without blocking."""
    module = model().cuda()
    optimizer = torch.optim.Adam(module.parameters())

    def epoch():
        for x, y in DataLoader(Noisy(steps * BATCH, model is Transformer), BATCH, pin_memory=True):
            optimizer.zero_grad()
            cross_entropy(module(x.cuda(non_blocking=True)), y.cuda(non_blocking=True)).backward()
            optimizer.step()

    epoch()
    return counted(epoch)


def of_round(model, training, folder, steps=1, clients=1, readers=0, **tables):
    """Count the second round, without evaluation."""
    sets = [Noisy(steps * BATCH, model is Transformer) for _ in range(clients + 1)]
    experiment = custom(
        data={"train": dict(enumerate(sets[1:])), "test": sets[0]},
        model={"name": model},
        training={"batch_size": BATCH, "block": clients, **training},
        runtime={"loader_workers": readers},
        **tables,
    )
    with restoring_torch_settings(), closing(Journal(folder)) as journal:
        federation, loop = Federation(experiment), StarLoop()
        add_readers(federation, 0, lambda: None)
        state = RunState(0, loop.initial_state(federation))
        session = Session(federation, SerialPool(federation, Interrupt()), state, journal)
        with closing(federation.readers):
            loop.run_round(session, evaluate=False)
            counts = counted(lambda: loop.run_round(session, evaluate=False))
            assert (session.reading.readers, session.reading.notes) == (readers, ())
    return counts


@pytest.mark.ci
@MODELS
@pytest.mark.parametrize("path", PATHS)
def test_a_step_waits_no_more_than_a_plain_loop(model, path, tmp_path):
    plain = (of_plain_loop(model, 4) - of_plain_loop(model, 2)) / 2
    short, long = (of_round(model, PATHS[path], tmp_path, steps) for steps in (2, 4))
    step = (long - short) / 2
    print(f"{model.__name__}, {path}: waits and launches of a step {step.tolist()}, plain {plain.tolist()}")
    assert step[0] <= plain[0]


@pytest.mark.ci
@pytest.mark.parametrize("path", ["torch.optim.Adam", "compute_loss"])
def test_a_step_with_readers_does_not_wait(path, tmp_path):
    short, long = (of_round(Transformer, PATHS[path], tmp_path, steps, readers=1) for steps in (2, 4))
    assert long[0] == short[0]


@pytest.mark.ci
@MODELS
def test_spsa_waits_for_a_client_no_more_than_a_plain_loop(model, tmp_path):
    """A plain loop reads its two losses."""
    few, many = (of_round(model, {"method": "spsa"}, tmp_path, clients=clients) for clients in (2, 4))
    print(f"{model.__name__}, spsa: waits and launches of a client {((many - few) / 2).tolist()}, of 2 {few.tolist()}")
    assert (many[0] - few[0]) / 2 <= 2


@pytest.mark.ci
@MODELS
@pytest.mark.parametrize("rule", ["mean", "flag"])
def test_a_round_waits_a_few_times_for_each_client(model, rule, tmp_path):
    waits, _ = of_round(model, {"block": 1}, tmp_path, clients=8, aggregation={"rule": rule})
    print(f"{model.__name__}, {rule}: waits of a round of 8 clients {waits}")
    assert waits <= 10 * 8
