"""The CPU time of SPSA's rounds on shifts, beside a plain MeZO loop that computes every block for every loss."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import torch
from torch import Tensor, nn

from benchmarks.helpers.harness import table
from benchmarks.spsa import language_tasks
from fedgen import Experiment, Observer, RoundRecord, run
from fedgen.federation import Federation

DIRECTIONS = 8
EPS = 1e-3


def smollm2(folder: Path) -> Experiment:
    return language_tasks.word_problems(folder).replace(model={"name": "HuggingFaceTB/SmolLM2-135M-Instruct"})


TASKS: dict[str, Callable[[Path], Experiment]] = {
    "DistilBERT": language_tasks.finetuned_sentiment,
    "SmolLM2": smollm2,
    "DistilGPT2": language_tasks.word_problems,
}


@torch.no_grad()
def take_mezo_step(module: nn.Module, compute_loss: Callable[[], Tensor], lr: float = 1e-3) -> None:
    """Algorithm 1 of MeZO (arXiv 2305.17333), with several directions."""

    def move(seed: int, size: float) -> None:
        generator = torch.Generator().manual_seed(seed)
        for weight in module.parameters():
            if weight.requires_grad:
                weight.add_(torch.randn(weight.shape, generator=generator), alpha=size)

    derivatives = []
    for seed in range(DIRECTIONS):
        move(seed, EPS)
        higher_loss = compute_loss()
        move(seed, -2 * EPS)
        derivatives.append(float(higher_loss - compute_loss()) / (2 * EPS))
        move(seed, EPS)
    for seed, derivative in enumerate(derivatives):
        move(seed, -lr * derivative / DIRECTIONS)


class InterleavedMezo(Observer):
    """Takes a step of MeZO after each round, on the same module and batch, and records the CPU time of both."""

    def __init__(self, experiment: Experiment) -> None:
        federation = Federation(experiment)
        self.model = federation.learner.model
        self.module = self.model.load().eval()
        size = experiment.training.batch_size
        self.batch = federation.dataset.x[:size], federation.dataset.y[:size]
        self.round_seconds: list[float] = []
        self.mezo_seconds: list[float] = []
        self._round_start = time.process_time()

    def round(self, record: RoundRecord) -> None:
        start = time.process_time()
        self.round_seconds.append(start - self._round_start)
        take_mezo_step(self.module, lambda: self.model.batch_loss(self.module, *self.batch))
        self._round_start = time.process_time()
        self.mezo_seconds.append(self._round_start - start)


def _with_one_batch(task: Experiment) -> Experiment:
    """Give one client the first batch of a task."""
    partition = {"name": "indices", "lists": [[*range(task.training.batch_size)]]}
    return task.replace(
        data={"partition": partition, "validation": 0.0},
        model={"trained": "shifts"},
        training={"method": {"name": "spsa", "samples": DIRECTIONS}, "optimizer": {"lr": 1e-3}},
        federation={"rounds": 7, "evaluate_every": 7},
        runtime={"checkpoint_every": 7},
    )


def lower_blocks(seeds: list[int], tiny: bool) -> str:
    """CPU seconds of a step along eight directions: medians of five, and the range of their ratios."""
    torch.set_num_threads(1)
    rows = []
    for name, build_task in ({"tiny": language_tasks.tiny} if tiny else TASKS).items():
        with tempfile.TemporaryDirectory() as folder:
            experiment = _with_one_batch(build_task(Path(folder)))
            timer = InterleavedMezo(experiment)
            run(experiment, Path(folder) / "run", observers=[timer], progress=False)
        # The first round includes the set-up, and the last one the evaluation.
        rounds, steps = timer.round_seconds[1:-1], timer.mezo_seconds[1:-1]
        ratios = [seconds / plain for seconds, plain in zip(rounds, steps, strict=True)]
        ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        rows.append([name, f"{median(steps):.2f}", f"{median(rounds):.2f}", ratio])
    return table(("model", "MeZO", "fedgen", "ratio"), rows)
