"""Percentiles count from the lowest value, also those of errors, and stored ones are read with that meaning."""

import json

import pytest
import torch
from torch.utils.data import TensorDataset

import fedgen
from fedgen.server.store.stored_run import StoredRun, direction_of

ERROR = "absolute_error"


def samples(noise):
    x = torch.randn(20, 3)
    return TensorDataset(x, x.sum(1) + noise * torch.randn(20))


@pytest.mark.parametrize(("mode", "prefix"), [("star", "client_"), ("gossip", "")])
def test_the_percentiles_of_an_error_are_in_order_in_new_and_stored_runs(mode, prefix, run_in):
    train, test = ({f"site {noise}": samples(noise) for noise in (1, 2, 4, 8, 16, 32)} for _ in range(2))
    experiment = fedgen.Experiment(
        data={"train": train, "test": test if mode == "star" else samples(1)},
        model={"name": torch.nn.Linear(3, 1), "loss": "mean_squared_error", "metrics": [ERROR]},
        federation={"rounds": 1, "mode": mode},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    result = run_in(experiment)
    low, high = f"{prefix}p10_{ERROR}", f"{prefix}p90_{ERROR}"
    assert result.metrics[low] < result.metrics[high]
    assert StoredRun(result.folder).metrics[low] == result.metrics[low]

    for name in ("metrics.jsonl", "result.json"):  # as 0.10 has written them, with only one percentile in gossip
        path = result.folder / name
        record = json.loads(path.read_text())
        metrics = record["metrics"]
        metrics[low], metrics[high] = metrics[high], metrics[low]
        if mode == "gossip":
            del metrics[high]
        path.write_text(json.dumps(record) + "\n")
    stored, opened = StoredRun(result.folder), fedgen.Result.open(result.folder)
    assert stored.points[high] == [(0, result.metrics[high])]
    assert stored.metrics[high] == opened.metrics[high] == result.metrics[high]
    assert stored.metrics.get(low) == (result.metrics[low] if mode == "star" else None)
    assert direction_of(high, stored.directions) is True
