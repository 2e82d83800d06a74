"""A prompted transformer learns SST-2 by SPSA under attack, with each client's own directions and with shared ones."""

import gzip
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks.helpers.harness import ROOT, table
from benchmarks.helpers.kept_runs import kept_run
from benchmarks.language.setting import model_name
from fedgen import load_experiment
from fedgen.files.folders import data_folder

MODEL = "distilbert/distilbert-base-uncased"
SENTENCES = {"train": 480, "dev": 500}

OWN: dict[str, Any] = {"byzantine": {"clients": 2, "attack": {"name": "sign_flip", "scale": 4.0}}}
SHARED = OWN | {"training.method.shared": True, "aggregation": {"rule": {"name": "flag", "form": "weighted"}, "f": 2}}
CASES = {"own directions": OWN, "shared directions, weighted Flag": SHARED}
LR = 1e-3
"""In both cases, the best of 1e-3, 3e-3, 1e-2 and 3e-2 by validation loss, in an emulation with gradients."""


def _setting(folder: Path, tiny: bool) -> dict[str, Any]:
    """Write the sentences into the folder, and return the changes to examples/spsa-prompt.toml."""
    folder.mkdir(parents=True, exist_ok=True)
    for split, count in SENTENCES.items():
        if tiny:
            lines = [f"{number % 2}\t{' '.join(str(number))}" for number in range(count)]
        else:
            path = data_folder(None) / "sst2" / "sentence" / f"{split}.tsv.gz"
            lines = gzip.decompress(path.read_bytes()).decode().splitlines()[:count]
        (folder / f"{split}.tsv").write_text("\n".join(lines) + "\n", "utf-8")
    return {
        "data.dataset.train": "train.tsv",
        "data.dataset.test": "dev.tsv",
        "data.validation": 1 / 6,
        "model.name": model_name(folder, tiny) if tiny else MODEL,
        **({"model.prompt": "{text} + {gap}", "model.words": ["0", "1"]} if tiny else {}),
        "training.method.samples": 8,
        "training.optimizer.lr": LR,
        "training.schedule": "cosine",
        "training.batch_size": 16,
        "federation.rounds": 1 if tiny else 40,
        "runtime": {"backend": "serial", "data_dir": str(folder)},
        "tracking.report": False,
    }


def attacked(seeds: list[int], tiny: bool) -> str:
    """Accuracy (%) and loss of a prompted DistilBERT on SST-2's dev set; two of eight clients flip their signs."""
    results: dict[str, Any] = {}
    # Scoring the saved model again, without the cache of frozen layers, would take twice as long as the training.
    with (
        tempfile.TemporaryDirectory() as scratch,
        patch("fedgen.server.run.trained.scoring.score_saved_model", return_value=({}, None)),
    ):
        folder = Path(scratch) if tiny else ROOT / "runs" / "language-attacked"
        setting = _setting(folder, tiny)
        for name, changes in CASES.items():
            result = kept_run(load_experiment(ROOT / "examples" / "spsa-prompt.toml", setting | changes), folder)
            results |= {"before training": result.initial_metrics or {}, name: result.metrics}
    rows = [(name, f"{100 * (each['accuracy'] or 0):.1f}", f"{each['loss']:.3f}") for name, each in results.items()]
    return table(("directions, rule", "accuracy", "loss"), rows)
