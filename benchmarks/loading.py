"""The time of a round whose samples are slow to read, beside plain FedAvg with the workers of a `DataLoader`.

python -m benchmarks.loading [--tiny] [--repeats N]

Twenty clients have 128 samples each, and train in one process. Times are wall-clock times, as waiting uses no CPU.
The second table needs torchvision.
"""

import argparse
import tempfile
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from time import monotonic, sleep
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset

from benchmarks.helpers.harness import header, table
from benchmarks.loop import LR
from benchmarks.own_task import plain_fedavg
from fedgen import Experiment
from fedgen.basics.sample_loading import ReadingReport
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.clients.readers import add_readers
from fedgen.federation import Federation
from fedgen.server.pools.pool import Interrupt, SerialPool
from fedgen.server.rounds.session import Session
from fedgen.server.rounds.star.loop import StarLoop
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.logs import Journal

SAMPLES, BATCH, WORKERS, WAIT_S = 128, 32, 4, 0.002

Pairs = Dataset[tuple[Tensor, int]]


class Slow(Pairs):
    """Random images or tokens, each of which takes 2 ms of waiting."""

    def __init__(self, are_tokens: bool) -> None:
        self.are_tokens = are_tokens

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        sleep(WAIT_S)
        return torch.randint(100, (16,)) if self.are_tokens else torch.rand(3, 32, 32), index % 10


class Jpegs(Pairs):
    """Files of 256 x 256 pixels, which are cropped to 64 x 64."""

    def __init__(self, files: Sequence[Path]) -> None:
        from torchvision import transforms

        self.files = files
        self.transform = transforms.Compose([transforms.RandomResizedCrop(64), transforms.ToTensor()])

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        with Image.open(self.files[index]) as image:
            return self.transform(image), index % 10


def cnn() -> nn.Module:
    layers = nn.Conv2d(3, 16, 3, 2), nn.ReLU(), nn.Conv2d(16, 32, 3, 2), nn.ReLU()
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))


def transformer() -> nn.Module:
    layer = nn.TransformerEncoderLayer(32, 2, 64, batch_first=True)
    return nn.Sequential(nn.Embedding(100, 32), layer, nn.Flatten(), nn.Linear(16 * 32, 10))


def compute_loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    return cross_entropy(model(batch[0]), batch[1])


def plain_loop(module: nn.Module, clients: Sequence[Pairs], persistent: bool) -> Callable[[], object]:
    options: dict[str, Any] = {"shuffle": True, "num_workers": WORKERS, "persistent_workers": persistent}
    return plain_fedavg(module, [DataLoader(client, BATCH, **options) for client in clients], compute_loss)


def session_of(
    stack: ExitStack, model: Callable[[], nn.Module], clients: Sequence[Pairs], readers: int, **training: object
) -> Session:
    experiment = Experiment(
        data={"train": [*clients], "test": clients[0], "validation": 0.0},
        model={"name": model},
        training={"batch_size": BATCH, "optimizer": {"lr": LR}, **training},
        federation={"cohort": 1.0},
        runtime={"loader_workers": readers},
    )
    federation = Federation(experiment)
    add_readers(federation, 0, ProjectSnapshot)
    stack.callback(federation.readers.close)
    journal = stack.enter_context(closing(Journal(Path(stack.enter_context(tempfile.TemporaryDirectory())))))
    state = RunState(0, federation.method.initial_state(0))
    return Session(federation, SerialPool(federation, Interrupt()), state, journal)


def rounds_of(session: Session) -> Callable[[], object]:
    return lambda: StarLoop().run_round(session, evaluate=False)


def alternate(runners: Mapping[str, Callable[[], object]], repeats: int) -> dict[str, list[float]]:
    """Return the seconds of each runner's rounds."""
    seconds: dict[str, list[float]] = {name: [] for name in runners}
    for _ in range(repeats):
        for name, run_round in runners.items():
            began = monotonic()
            run_round()
            seconds[name].append(monotonic() - began)
    return seconds


def with_range(seconds: Sequence[float]) -> str:
    return f"{median(seconds):.2f} ({min(seconds):.2f} to {max(seconds):.2f})"


def waiting_rows(model: Callable[[], nn.Module], count: int, repeats: int) -> list[list[str]]:
    clients = [Slow(model is transformer) for _ in range(count)]
    with ExitStack() as stack:
        runners = {
            "plain loop": plain_loop(model(), clients, persistent=False),
            "plain loop, persistent workers": plain_loop(model(), clients, persistent=True),
            "fedgen": rounds_of(session_of(stack, model, clients, WORKERS)),
            "fedgen, `compute_loss`": rounds_of(session_of(stack, model, clients, WORKERS, compute_loss=compute_loss)),
        }
        alternate(runners, 1)
        seconds = alternate(runners, repeats)
    plain = [median(each) for name, each in seconds.items() if name.startswith("plain")]
    return [
        [model.__name__, name, with_range(own), *(f"{median(own) / other:.2f}" for other in plain)]
        for name, own in seconds.items()
    ]


def jpeg_rows(count: int, repeats: int) -> list[list[str]]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        files = [folder / f"{number}.jpg" for number in range(count * SAMPLES)]
        for number, file in enumerate(files):
            coarse = np.random.default_rng(number).integers(0, 256, (32, 32, 3), np.uint8)
            Image.fromarray(coarse).resize((256, 256)).save(file)
        clients = [Jpegs(files[first::count]) for first in range(count)]
        sessions = {str(readers): session_of(stack, cnn, clients, readers) for readers in (0, 1)}
        runners = {name: rounds_of(session) for name, session in sessions.items()}
        alternate(runners, 1)
        for session in sessions.values():
            session.reading = ReadingReport()
        seconds = alternate(runners, repeats)
    shares = {name: session.reading.waited_s / session.reading.training_s for name, session in sessions.items()}
    return [[name, with_range(seconds[name]), f"{100 * share:.0f} %"] for name, share in shares.items()]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.loading")
    parser.add_argument("--tiny", action="store_true", help="three clients and one repeat")
    parser.add_argument("--repeats", type=int, default=5, help="measured rounds of each variant")
    given = parser.parse_args()
    count, repeats = (3, 1) if given.tiny else (20, given.repeats)
    warnings.filterwarnings("ignore", "This DataLoader will create")
    print(header("python -m benchmarks.loading", ("torch", "numpy")), end="\n\n")
    rows = [row for model in (cnn, transformer) for row in waiting_rows(model, count, repeats)]
    print(table(("model", "loop", "seconds per round", "/ plain", "/ persistent"), rows), end="\n\n")
    if find_spec("torchvision") is None:
        print("JPEG files with RandomResizedCrop need torchvision.")
    else:
        print(table(("readers", "seconds per round", "waiting for samples"), jpeg_rows(count, repeats)))


if __name__ == "__main__":
    main()
