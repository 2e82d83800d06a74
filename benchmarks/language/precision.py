"""SPSA on adapters in bfloat16 against SPSA on whole matrices in float32, with equal forward passes and tuning."""

import csv
import random
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from math import inf, isfinite
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from benchmarks.helpers.harness import ROOT, table
from benchmarks.helpers.kept_runs import kept_run
from benchmarks.language.setting import ALPHA, MODEL, RANK, TARGETS, Problem, dataset, model_name, problems
from fedgen import Experiment, Result, load_experiment
from fedgen.evaluation.measure import finish_metric
from fedgen.federation import Federation
from fedgen.files.folders import data_folder

Changes = dict[str, Any]

ROUNDS = 50
TRAINING_QUERIES, VALIDATION_QUERIES, TEST_QUERIES = 240, 32, 128
LONGEST_QUERY = 50
"""The limit in characters, which keeps a sample at about 20 tokens."""

TEMPLATE = "{% for m in messages %}{{ m.content }}{{ '\\nIntent:\\n' if m.role == 'user' else eos_token }}{% endfor %}"
"""A chat template without the model's system prompt, which is longer than the samples."""

LORA = {"name": "lora", "rank": RANK, "alpha": ALPHA, "target_modules": TARGETS, "freeze_a": True}
ADAPTERS = {"model.trained": LORA, "model.frozen_dtype": "bfloat16", "training.method.slope": 1.0}
BASELINE = "whole matrices, float32"
FROZEN_A = "adapters with `freeze_a`, bfloat16"
CASES: dict[str, tuple[Changes, float]] = {
    BASELINE: ({}, 6e-4),
    FROZEN_A: (ADAPTERS, 3e-2),
}
"""Name -> the changes to examples/spsa-chat.toml, and the first learning rate that is tried."""


def precision(seeds: list[int], tiny: bool) -> str:
    """Test loss of the intents of Banking77. Each case takes the best of three learning rates by validation loss."""
    # The benchmark scores the test set itself, and only for the chosen learning rates.
    with (
        tempfile.TemporaryDirectory() as scratch,
        patch("fedgen.server.run.trained.scoring.score_saved_model", return_value=({}, None)),
        _bfloat16_products_in_float32(),
    ):
        folder = Path(scratch) if tiny else ROOT / "runs" / "language-precision"
        build = partial(_build_experiment, folder, tiny)
        chosen: dict[str, Changes] = {}
        tried_rates: dict[str, str] = {}
        for name, (changes, first_lr) in CASES.items():
            losses = _search_lr(partial(_validate, build, folder, changes), first_lr)
            chosen[name] = changes | {"training.optimizer.lr": min(losses, key=losses.__getitem__)}
            tried_rates[name] = ", ".join(f"{lr:g}: {loss:.3f}" for lr, loss in sorted(losses.items()))
        chosen["the same with `eps = 0.001`"] = chosen[FROZEN_A] | {"training.method.eps": 1e-3}
        scores = {
            name: _score(build("test", changes), kept_run(build("validation", changes), folder))
            for name, changes in chosen.items()
        }
    baseline_gain = scores[BASELINE][1] - scores[BASELINE][2]
    rows = []
    for name, (eps, before, after) in scores.items():
        share = f"{100 * (before - after) / baseline_gain:.0f} %"
        rows.append((name, eps, tried_rates.get(name, ""), f"{before:.3f}", f"{after:.3f}", share))
    return table(("trained", "eps", "learning rate: validation loss", "before", "after", "share of the gain"), rows)


def _search_lr(validate: Callable[[float], float], first_lr: float) -> dict[float, float]:
    """Return {learning rate: validation loss} for a rate, its double, and one more step in the better direction."""
    losses = {lr: validate(lr) for lr in (first_lr, 2 * first_lr)}
    third_lr = 4 * first_lr if losses[2 * first_lr] < losses[first_lr] else first_lr / 2
    return losses | {third_lr: validate(third_lr)}


def _validate(build: Callable[[str, Changes], Experiment], folder: Path, changes: Changes, lr: float) -> float:
    loss = kept_run(build("validation", changes | {"training.optimizer.lr": lr}), folder).metrics["loss"]
    print(changes, lr, loss, file=sys.stderr, flush=True)
    return loss if loss is not None and isfinite(loss) else inf


def _score(experiment: Experiment, result: Result) -> tuple[float, float, float]:
    """Return the eps of a run, and the loss on the experiment's test set before and after the run."""
    federation = Federation(experiment)
    model = federation.learner.model
    x, y = federation.dataset.test_x, federation.dataset.test_y
    initial_row = federation.method.initial_state(0)["model"]
    final_row = model.layout.flatten(load_file(result.folder / "model.safetensors"))
    before, after = (
        finish_metric(model.loss, model.evaluate(row, x, y)["loss"], y) for row in (initial_row, final_row)
    )
    return federation.experiment.training.method.params["eps"], before, after


def _build_experiment(folder: Path, tiny: bool, held_out: str, changes: Changes) -> Experiment:
    """Build the experiment whose test set is the split `held_out`."""
    data_home = folder / held_out
    data_home.mkdir(parents=True, exist_ok=True)
    files = dataset(data_home, _read_queries("train", tiny), _read_queries(held_out, tiny))
    common = {
        "data.dataset": files,
        "model.name": model_name(folder, tiny) if tiny else _save_with_short_template(folder / "model"),
        "federation.rounds": 1 if tiny else ROUNDS,
        "runtime.backend": "serial",
        "tracking.report": False,
    }
    return load_experiment(ROOT / "examples" / "spsa-chat.toml", common | changes)


def _save_with_short_template(folder: Path) -> str:
    """Save the model with `TEMPLATE` in a folder, unless that has been done, and return the folder's name."""
    if not folder.exists():
        transformers: Any = import_module("transformers")
        transformers.AutoModelForCausalLM.from_pretrained(MODEL).save_pretrained(folder)
        transformers.AutoTokenizer.from_pretrained(MODEL, chat_template=TEMPLATE).save_pretrained(folder)
    return str(folder)


def _read_queries(split: str, tiny: bool) -> list[Problem]:
    """Return short customer queries with their intents in words. Validation queries come from the training file."""
    if tiny:
        return problems(split, tiny)[:8]
    with (data_folder(None) / "banking77" / f"{'test' if split == 'test' else 'train'}.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if len(row["text"]) <= LONGEST_QUERY]
    random.Random(0).shuffle(rows)
    parts = {"train": rows[:TRAINING_QUERIES], "validation": rows[-VALIDATION_QUERIES:], "test": rows[:TEST_QUERIES]}
    return [{"question": row["text"].strip(), "answer": row["category"].replace("_", " ")} for row in parts[split]]


@contextmanager
def _bfloat16_products_in_float32() -> Iterator[None]:
    """Multiply bfloat16 matrices with the float32 kernel, and round the result.

    Hardware for bfloat16 also sums in float32 and rounds once. Without such hardware, torch's kernel is several times
    slower than this.
    """
    widened_weights = WeakTensorKeyDictionary()

    def widen(matrix: Tensor) -> Tensor:
        weight = matrix._base
        if not isinstance(weight, nn.Parameter) or weight.dtype != torch.bfloat16:
            return matrix.float()
        if weight not in widened_weights:  # it is frozen, as trained weights are float32
            widened_weights[weight] = weight.detach().float()
        widened: Tensor = widened_weights[weight]
        return widened.as_strided(matrix.shape, matrix.stride())

    def multiply(left: Tensor, right: Tensor) -> Tensor:
        if left.dtype != torch.bfloat16:
            return torch.mm(left, right, out=left.new_empty(0))
        return torch.mm(left.float(), widen(right), out=torch.empty(0)).bfloat16()

    with torch.library._scoped_library("aten", "IMPL") as library:
        with warnings.catch_warnings(action="ignore"):  # about replacing a kernel
            library.impl("mm", multiply, "CPU")
        yield
