"""SPSA's defaults for language models, beside LoRA and the head at tuned rates, and beside gradients."""

import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf, isfinite, log10
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.helpers.harness import ROOT, spread, table
from benchmarks.helpers.kept_runs import kept_run
from benchmarks.spsa import language_tasks
from fedgen import Experiment, Result, RunFailed
from fedgen.server.store.logs import read_events
from fedgen.tracking.result import Metrics

TASKS: dict[str, Callable[[Path], Experiment]] = {
    "prompted DistilBERT, non-IID Banking77": language_tasks.prompted_intents,
    "DistilGPT2, 64 tokens of GSM8K": language_tasks.word_problems,
    "fine-tuned DistilBERT, SST-2": language_tasks.finetuned_sentiment,
    "MiniLM with a new head, SST-2": language_tasks.new_head,
}

LEAST_GAIN = 0.001
"""The search for a lower rate ends once the validation loss falls by less than this share."""


@dataclass(frozen=True)
class Runs:
    """The runs of one task, which are kept in `home`."""

    task: Experiment
    home: Path
    seeds: list[int]

    def run(self, experiment: Experiment, seed: int) -> Result:
        result = kept_run(experiment.replace(experiment={"seed": seed}), self.home)
        print(
            experiment.model.trained.name,
            experiment.training.optimizer.params["lr"],
            seed,
            result.metrics,
            file=sys.stderr,
        )
        return result

    def run_default(self, trained: str) -> list[Result]:
        return [self.run(self.task.replace(model={"trained": trained}), seed) for seed in self.seeds]

    def run_tuned(self, trained: str, first_lr: float, has_gradients: bool = False) -> list[Result]:
        """Run the rate 10^(exponent / 2), with a cosine, whose validation loss is lowest with the first seed."""

        def at_rate(exponent: int) -> Experiment:
            optimizer = {"name": "adam" if has_gradients else "sgd", "lr": float(f"{10 ** (exponent / 2):.1g}")}
            method = {"method": "fedavg", "steps": 1, "keep_optimizer": True} if has_gradients else {}
            training = {"optimizer": optimizer, "schedule": "cosine", **method}
            return self.task.replace(model={"trained": trained}, training=training)

        def validate(exponent: int) -> float:
            try:
                loss = self.run(at_rate(exponent), self.seeds[0]).metrics["validation_loss"]
            except RunFailed:
                return inf
            return loss if loss is not None and isfinite(loss) else inf

        best = round(2 * log10(first_lr))
        while validate(best) == inf:
            best -= 1
        while validate(best - 1) < (1 - LEAST_GAIN) * validate(best):
            best -= 1
        while validate(best + 1) < validate(best):
            best += 1
        return [self.run(at_rate(best), seed) for seed in self.seeds]


def language_models(seeds: list[int], tiny: bool) -> str:
    """Test loss and accuracy (%) of the seeds, and the bytes that a client sends in the rounds."""
    columns: dict[str, dict[str, str]] = {}
    with _open_home(tiny) as home:
        for name, build_task in ({"tiny": language_tasks.tiny} if tiny else TASKS).items():
            runs = Runs(build_task(home / build_task.__name__), home, seeds)
            has_classes = build_task is not language_tasks.word_problems
            results = {"shifts, default": runs.run_default("shifts"), "LoRA, default": runs.run_default("lora")}
            if has_classes:
                results["head, default"] = runs.run_default("head")
            results["LoRA, tuned"] = runs.run_tuned("lora", first_lr=_read_measured_lr(results["LoRA, default"][0]))
            results["head, tuned"] = runs.run_tuned("head", first_lr=0.01 if has_classes else 0.0003)
            results["gradients on LoRA, tuned"] = runs.run_tuned("lora", first_lr=0.003, has_gradients=True)
            columns[name] = {
                "before": _format_scores([result.initial_metrics or {} for result in results["shifts, default"]]),
                **{row: _format_scores([result.metrics for result in each]) for row, each in results.items()},
                "bytes of SPSA": _format_bytes(results["shifts, default"][0], runs.task),
                "bytes of gradients": _format_bytes(results["gradients on LoRA, tuned"][0], runs.task),
            }
    rows = [[row, *(cells.get(row, "") for cells in columns.values())] for row in next(iter(columns.values()))]
    return table(("trained, rate", *columns), rows)


def language_attacked(seeds: list[int], tiny: bool) -> str:
    """The first task with default shifts, four shared directions and the first seed. One client flips its signs."""
    attack = {"clients": 1, "attack": {"name": "sign_flip", "scale": 4.0}}
    rows = []
    with _open_home(tiny) as home:
        build_task = language_tasks.tiny if tiny else language_tasks.prompted_intents
        task = build_task(home / build_task.__name__).replace(
            model={"trained": "shifts"}, training={"method": {"name": "spsa", "shared": True, "samples": 4}}
        )
        for rule in ("median", "mean"):
            experiment = task.replace(aggregation={"rule": rule}, byzantine=attack)
            result = Runs(task, home, seeds).run(experiment, seeds[0])
            rows.append([rule, _format_scores([result.initial_metrics or {}]), _format_scores([result.metrics])])
    return table(("rule", "before", "after"), rows)


@contextmanager
def _open_home(tiny: bool) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as scratch:
        yield Path(scratch) if tiny else ROOT / "runs" / "spsa-language-models"


def _read_measured_lr(result: Result) -> float:
    rates: list[Any] = [event["rate"] for event in read_events(result.folder) if "rate" in event]
    return float(rates[0]["lr"])


def _format_scores(metrics: list[Metrics]) -> str:
    accuracy = mean(each.get("accuracy") or each.get("token_accuracy") or 0.0 for each in metrics)
    return f"{spread([each['loss'] or inf for each in metrics], digits=3)} ({100 * accuracy:.1f})"


def _format_bytes(result: Result, task: Experiment) -> str:
    return f"{sum(record.bytes.up for record in result.records) // task.data.clients:,}"
