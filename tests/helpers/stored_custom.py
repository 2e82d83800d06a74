"""Writes small runs with custom data sets and models, and how the release continues them, for test_stored_custom.py.

tests/stored/README.md has the command.
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from stored_kinds import make_portable
from stored_runs import ARCHIVES

import fedgen

ROUNDS = 4
"""The rounds after the resume, of which the stored runs have half."""


def tables(dataset: str, model: str = "two_outputs", **keys: Any) -> dict[str, dict[str, Any]]:
    return {
        "data": {"dataset": f"stored_components:{dataset}", "clients": 3, "partition": "iid"},
        "model": {"name": f"stored_components:{model}", **keys},
        "training": {"optimizer": {"name": "sgd", "lr": 0.5}},
        "federation": {"rounds": ROUNDS // 2, "cohort": 1.0},
        "runtime": {"backend": "serial", "keep_checkpoints": 1, "data_dir": "/stored"},
        "tracking": {"report": False},
    }


CUSTOM_RUNS = {
    "regions": tables("regions"),
    "three_splits": tables("three_splits"),
    "pair": tables("pair"),
    "indicator_rows": tables("indicator_rows", loss="mean_squared_error", metrics=["absolute_error"]),
    "softmax": tables("pair", "probabilities"),
    "one_output": tables("pair", "one_output", loss="stored_components:binary_loss"),
}


def outcome(result: fedgen.Result) -> dict[str, Any]:
    """Return the metrics of every round and the final weights."""
    weights = load_file(result.folder / "model.safetensors")
    return {
        "metrics": [dict(record.metrics) for record in result.records],
        "weights": {name: tensor.flatten().tolist() for name, tensor in weights.items()},
    }


def write(folder: Path) -> None:
    sys.path.append(str(ARCHIVES))
    expected = {}
    for name, settings in CUSTOM_RUNS.items():
        fedgen.run(fedgen.Experiment(**settings), folder / name)
        with tempfile.TemporaryDirectory() as scratch:
            copy = shutil.copytree(folder / name, Path(scratch) / name)
            expected[name] = outcome(fedgen.resume(copy, rounds=ROUNDS))
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    make_portable(folder)


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
