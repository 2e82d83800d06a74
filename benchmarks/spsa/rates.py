"""SPSA's measured learning rate beside the formula, and beside a constant rate that is tuned on validation data."""

import json
import sys
import tempfile
from dataclasses import asdict, dataclass
from math import inf, isfinite, log2
from pathlib import Path
from statistics import mean, median
from typing import Any

from benchmarks.helpers.harness import ROOT, table
from benchmarks.spsa import rate_tasks
from benchmarks.spsa.rate_tasks import Task
from fedgen import RunFailed, run
from fedgen.server.store.logs import read_events

TASKS: dict[str, Task] = {
    "new CNN, USPS": rate_tasks.new_cnn,
    "converged MLP, USPS": rate_tasks.converged_mlp,
    "new MLP, Adult": rate_tasks.census_mlp,
    "linear head, non-IID Office-Caltech": rate_tasks.non_iid_head,
}

RULE: dict[str, Any] = {}
FORMULA = {"method": {"name": "spsa", "measure_lr": False}}
STANDSTILL = {"optimizer": {"lr": 1e-12}}
"""Changes to [training]."""


@dataclass(frozen=True)
class Score:
    """The final losses of a run, which are infinite if it has diverged, and the largest rate that it has measured."""

    validation_loss: float
    test_loss: float
    measured_lr: float | None = None


@dataclass(frozen=True)
class Runs:
    """The runs of one task. Their scores are kept in `home`, so that an interrupted benchmark continues."""

    task: Task
    home: Path
    rounds: int

    def score(self, seed: int, training: dict[str, Any]) -> Score:
        rounds = 1 if training is STANDSTILL else self.rounds
        path = self.home / f"{self.task.__name__}.json"
        scores = json.loads(path.read_text()) if path.exists() else {}
        key = json.dumps([seed, rounds, training])
        if key not in scores:
            scores[key] = asdict(self._train(seed, training, rounds))
            print(self.task.__name__, key, scores[key], file=sys.stderr, flush=True)
            self.home.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(scores, indent=1))
        return Score(**scores[key])

    def _train(self, seed: int, training: dict[str, Any], rounds: int) -> Score:
        with tempfile.TemporaryDirectory() as folder:
            experiment = self.task(seed).replace(training=training, federation={"rounds": rounds})
            try:
                result = run(experiment, Path(folder) / "run", progress=False)
            except RunFailed:
                return Score(inf, inf)
            rates: list[Any] = [event["rate"] for event in read_events(result.folder) if "rate" in event]
        losses = [result.metrics.get(name) for name in ("validation_loss", "loss")]
        validation_loss, test_loss = (loss if loss is not None and isfinite(loss) else inf for loss in losses)
        return Score(validation_loss, test_loss, rates[0]["lr"] if rates else None)

    def tune(self, seed: int) -> float:
        """Return a power of two with a lower validation loss than its neighbours, searching from the measured rate."""

        def validate(exponent: int) -> float:
            return self.score(seed, {"optimizer": {"lr": 2.0**exponent}}).validation_loss

        best = round(log2(self.score(seed, RULE).measured_lr or 1e-3)) - 1
        untrained_loss = self.score(seed, STANDSTILL).validation_loss
        while validate(best) > 2 * untrained_loss:
            best -= 1
        for direction in (-1, 1):
            while validate(best + direction) < validate(best):
                best += direction
        return 2.0**best


def rates(seeds: list[int], tiny: bool) -> str:
    """Mean test loss after 200 rounds, and each seed's share (%) of the tuned rate's mean loss reduction."""
    rows = []
    rule_shares: list[float] = []
    formula_shares: list[float] = []
    with tempfile.TemporaryDirectory() as scratch:
        home = Path(scratch) if tiny else ROOT / "runs" / "spsa-rates"
        for name, task in ({"new linear model, digits": rate_tasks.tiny} if tiny else TASKS).items():
            runs = Runs(task, home, rounds=5 if tiny else rate_tasks.ROUNDS)
            rate_by_seed = {seed: runs.tune(seed) for seed in seeds}
            tuned = [runs.score(seed, {"optimizer": {"lr": lr}}).test_loss for seed, lr in rate_by_seed.items()]
            before, formula, rule = (
                [runs.score(seed, training).test_loss for seed in seeds] for training in (STANDSTILL, FORMULA, RULE)
            )
            cells = []
            for losses, all_shares in ((formula, formula_shares), (rule, rule_shares)):
                reductions = [first - last for first, last in zip(before, losses, strict=True)]
                shares = [100 * reduction / (mean(before) - mean(tuned)) for reduction in reductions]
                all_shares.append(mean(shares))
                cells.append(f"{mean(losses):.3f} ({', '.join(f'{share:.0f}' for share in shares)})")
            rows.append([name, f"{mean(before):.3f}", f"{mean(tuned):.3f}", *cells])
    rows.append(["median share", "", "", f"{median(formula_shares):.0f}", f"{median(rule_shares):.0f}"])
    return table(("task", "before", "tuned", "formula", "rule"), rows)
