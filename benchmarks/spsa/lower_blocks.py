"""The CPU time of SPSA's rounds on shifts, beside a plain MeZO loop that computes every block for every loss."""

import tempfile
import time
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.helpers.harness import table
from benchmarks.spsa import language_tasks
from fedgen import Experiment, Observer, RoundRecord, run
from fedgen.models.shifts import Shifts

DIRECTIONS = 8
TOKENS = 32
EPS = 1e-3

LANGUAGE_MODEL = {"loss": "token_cross_entropy", "metrics": []}

MODELS = {
    "DistilBERT": ("distilbert/distilbert-base-uncased-finetuned-sst-2-english", "AutoModelForSequenceClassification"),
    "SmolLM2": ("HuggingFaceTB/SmolLM2-135M-Instruct", "AutoModelForCausalLM"),
    "DistilGPT2": ("distilbert/distilgpt2", "AutoModelForCausalLM"),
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
    """Takes a step of MeZO on a module of transformers after each round, and records the CPU time of both."""

    def __init__(self, module: nn.Module, tokens: Tensor, labels: Tensor) -> None:
        Shifts().choose(module.eval())
        self._take_step = partial(take_mezo_step, module, lambda: module(input_ids=tokens, labels=labels).loss)
        self._round_start = time.process_time()
        self.round_seconds: list[float] = []
        self.mezo_seconds: list[float] = []

    def round(self, record: RoundRecord) -> None:
        start = time.process_time()
        self.round_seconds.append(start - self._round_start)
        self._take_step()
        self._round_start = time.process_time()
        self.mezo_seconds.append(self._round_start - start)


def time_steps(module: Any, one_sided: bool) -> InterleavedMezo:
    """Time one client. It has so many samples that it hardly repeats one, whose lower blocks might be cached."""
    tokens = torch.randint(1, module.config.vocab_size, (1000, TOKENS), generator=torch.Generator().manual_seed(0))
    labels = tokens.roll(-1, 1) if module.can_generate() else tokens[:, 0] % 2
    train, test = TensorDataset(tokens[2:], labels[2:]), TensorDataset(tokens[:2], labels[:2])
    method = {"name": "spsa", "samples": DIRECTIONS, "one_sided": one_sided}
    experiment = Experiment(
        data={"train": [train], "test": test, "validation": 0.0},
        model={"name": module, "trained": "shifts", **(LANGUAGE_MODEL if module.can_generate() else {})},
        training={"method": method, "optimizer": {"lr": 1e-6}, "batch_size": 1},
        federation={"rounds": 7, "evaluate_every": 7},
        runtime={"backend": "serial", "checkpoint_every": 7},
        tracking={"report": False},
    )
    timer = InterleavedMezo(deepcopy(module), tokens[:1], labels[:1])
    with tempfile.TemporaryDirectory() as folder:
        run(experiment, Path(folder) / "run", observers=[timer], progress=False)
    return timer


def lower_blocks(seeds: list[int], tiny: bool) -> str:
    """CPU seconds of a step along eight directions on 32 tokens: medians of five, and the range of their ratios."""
    import transformers

    torch.set_num_threads(1)
    rows = []
    for name in ["tiny"] if tiny else MODELS:
        if tiny:
            module = language_tasks.build_tiny_model()
        else:
            hub_name, auto_class = MODELS[name]
            module = getattr(transformers, auto_class).from_pretrained(hub_name, dtype=torch.float32)
        for one_sided in (False, True):
            timer = time_steps(module, one_sided)
            # The first round includes the set-up, and the last one the evaluation.
            rounds, steps = timer.round_seconds[1:-1], timer.mezo_seconds[1:-1]
            ratios = [seconds / plain for seconds, plain in zip(rounds, steps, strict=True)]
            ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            rows.append([name, one_sided, f"{median(steps):.2f}", f"{median(rounds):.2f}", ratio])
    return table(("model", "one-sided", "MeZO", "fedgen", "ratio"), rows)
