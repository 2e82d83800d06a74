"""A tuple (x, y) of arrays is a data set, and a list of pairs is a list of samples."""

from itertools import pairwise

import numpy as np
import pytest
import torch
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, load_data
from fedgen.federation import Federation

X = np.random.default_rng(0).normal(size=(120, 4))
Y = (X[:, 0] > 0).astype(np.int64)

FORMS = {
    "alone": lambda pair: {"dataset": pair(X, Y), "clients": 2},
    "splits": lambda pair: {"train": pair(X[:90], Y[:90]), "test": pair(X[90:], Y[90:]), "clients": 2},
    "two": lambda pair: {"dataset": (pair(X[:90], Y[:90]), pair(X[90:], Y[90:])), "clients": 2},
    "clients": lambda pair: {"train": {"north": pair(X[:50], Y[:50]), "south": pair(X[50:], Y[50:])}},
    "only clients": lambda pair: {"dataset": {"north": pair(X[:50], Y[:50]), "south": pair(X[50:], Y[50:])}},
    "like shapes": lambda pair: {"dataset": pair(X, X[::-1]), "clients": 2},
}


@pytest.mark.parametrize("convert", [np.asarray, lambda array: torch.tensor(array.copy())], ids=["arrays", "tensors"])
@pytest.mark.parametrize("form", FORMS)
def test_a_tuple_of_arrays_equals_a_tensor_data_set(form, convert):
    model = {"name": "mlp", "loss": "mean_squared_error" if form == "like shapes" else "cross_entropy"}
    pairs = lambda x, y: (convert(x), convert(y)), lambda x, y: TensorDataset(torch.tensor(x), torch.tensor(y.copy()))
    given, expected = (load_data(Experiment(data=FORMS[form](pair), model=model)) for pair in pairs)
    assert given.sha256 == expected.sha256
    assert given.clients == expected.clients


def test_the_targets_may_be_names():
    data = load_data(Experiment(data={"dataset": (X, np.array(["no", "yes"])[Y]), "clients": 2}))
    assert data.classes == ("no", "yes")


def test_two_like_arrays_stay_a_training_and_a_test_set_of_a_custom_loss():
    x = torch.tensor(X, dtype=torch.float32)
    given = Experiment(
        data={"dataset": (x[:60], x[60:]), "clients": 2, "partition": "iid"},
        model=lambda: torch.nn.Linear(4, 4),
        training={"compute_loss": lambda model, batch: mse_loss(model(batch), batch)},
    )
    assert len(Federation(given).dataset.test_y) == 60


def test_two_like_arrays_stay_a_training_and_a_test_set_of_a_generator():
    x = torch.rand(40, 1, 8, 8)
    given, expected = (
        load_data(Experiment(data={**data, "clients": 2}, model="gan", training={"method": "fedsyn"}))
        for data in ({"dataset": (x[:20], x[20:])}, {"train": x[:20], "test": x[20:]})
    )
    assert given.sha256 == expected.sha256


def test_the_results_of_a_function_with_the_argument_train_are_no_pair():
    def inputs(train):
        return X[:60] if train else X[60:]

    def pairs(train):
        return inputs(train), Y[:60] if train else Y[60:]

    assert len(load_data(Experiment(data={"dataset": pairs})).test_y) == 60
    with pytest.raises(SettingError, match="expected samples"):
        load_data(Experiment(data={"dataset": inputs}, model={"name": "mlp", "loss": "mean_squared_error"}))


@pytest.mark.parametrize("has_test", [False, True])
@pytest.mark.parametrize("ends", [(0, 30, 70, 120), (0, 40, 80, 120), (0, 50, 120), (0, 60, 120)])
def test_a_list_of_the_clients_pairs_names_the_dictionary(ends, has_test):
    pairs = [(X[start:end], Y[start:end]) for start, end in pairwise(ends)]
    with pytest.raises(SettingError, match="give a dictionary"):
        Federation(Experiment(data={"train": pairs, "test": (X, Y)} if has_test else {"dataset": pairs}))
