"""The four tasks of `rates.py`. None of them was used to choose the constants of SPSA's learning rate."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment
from fedgen.files.folders import data_folder

ROUNDS = 200

Task = Callable[[int], Experiment]
"""Builds the experiment of a seed."""


def build_experiment(seed: int, data: dict[str, Any], model: dict[str, Any], batch_size: int = 32) -> Experiment:
    return Experiment(
        experiment={"seed": seed},
        data={"clients": 8, "partition": "iid", "validation": 0.2, **data},
        model=model,
        training={"method": "spsa", "batch_size": batch_size, "threads": 1},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        runtime={"backend": "serial", "checkpoint_every": ROUNDS},
        tracking={"report": False},
    )


def tiny(seed: int) -> Experiment:
    return build_experiment(seed, {"dataset": "digits"}, {"name": "logistic"})


def new_cnn(seed: int) -> Experiment:
    return build_experiment(seed, {"dataset": "usps"}, {"name": "cnn", "channels": [4, 8], "hidden": 16})


def converged_mlp(seed: int) -> Experiment:
    """An MLP that has converged on 1,000 images of USPS. The clients have 4,000 others."""
    rows = torch.from_numpy(np.loadtxt(data_folder(None) / "usps/zip.train.gz", dtype=np.float32))
    torch.manual_seed(seed)
    rows = rows[torch.randperm(len(rows))]
    x, y = rows[:, 1:], rows[:, 0].long()
    model = nn.Sequential(nn.Linear(256, 16), nn.ReLU(), nn.Linear(16, 10))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(300):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(x[:1000]), y[:1000]))
        optimizer.step()
    splits = {"train": TensorDataset(x[1000:6000], y[1000:6000]), "test": TensorDataset(x[6000:], y[6000:])}
    return build_experiment(seed, {"dataset": splits}, {"name": model})


def census_mlp(seed: int) -> Experiment:
    dataset = {"name": "table", "path": "adult/adult.csv.gz", "label": "income", "missing": "mean"}
    return build_experiment(seed, {"dataset": dataset, "standardise": True}, {"name": "mlp", "hidden": [16]})


def non_iid_head(seed: int) -> Experiment:
    data = {"dataset": "office_caltech10", "partition": {"name": "dirichlet", "alpha": 0.5}}
    return build_experiment(seed, data, {"name": "logistic"})
