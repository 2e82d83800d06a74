"""Float targets under a regression loss default to `r_squared` and an IID partition, whatever the data set."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fedgen import Experiment
from fedgen.data.dataset import Dataset, Source

X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
SUMS = X.sum(1)


class Sums(Source):
    def load(self, folder):
        return Dataset("sums", X[:150], SUMS[:150], X[150:], SUMS[150:], kind="numbers")


def defaults_of(data, loss="mean_squared_error"):
    experiment = Experiment(data=data, model={"loss": loss})
    return experiment.data.partition.name, experiment.model.metrics


@pytest.mark.parametrize(
    ("arrays", "expected"), [({"targets": "numbers"}, ("iid", ("r_squared",))), ({}, ("dirichlet", ("accuracy",)))]
)
def test_a_file_of_arrays_says_whether_it_has_numbers(arrays, expected, tmp_path):
    np.savez(tmp_path / "own.npz", x_train=X.numpy(), y_train=SUMS.abs().round().numpy(), **arrays)
    assert defaults_of({"dataset": {"name": "features", "path": str(tmp_path / "own.npz")}}) == expected


def test_a_source_of_the_user_says_whether_it_has_numbers():
    assert defaults_of({"dataset": Sums}, "huber") == ("iid", ("r_squared",))


@pytest.mark.parametrize(
    ("y", "is_regression"),
    [
        (SUMS, True),
        (X[:, :2].double(), True),
        (torch.arange(200).eq(77) * 2.5, True),  # mostly zeros
        ((SUMS > 0).long(), False),
        ((SUMS > 0).float(), False),
        (torch.eye(4)[X.argmax(1)], False),
    ],
)
def test_floats_of_a_torch_data_set_are_numbers_unless_they_are_0_and_1(y, is_regression):
    expected = ("iid", ("r_squared",)) if is_regression else ("dirichlet", ("accuracy",))
    assert defaults_of({"train": TensorDataset(X, y)}, torch.nn.MSELoss()) == expected


def test_a_function_may_return_a_dataset():
    assert defaults_of({"dataset": lambda: Sums().load(None)}) == ("iid", ("r_squared",))


def test_built_in_classes_keep_their_defaults():
    assert defaults_of({"dataset": "digits"}) == ("dirichlet", ("accuracy",))
