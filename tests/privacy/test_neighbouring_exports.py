"""With the noise and the weights fixed, the exports from two neighbouring data sets differ in nothing private."""

import json
import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen

X = torch.randn(180, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PUBLIC_TEST = TensorDataset(X[150:], Y[150:])


def clients(is_neighbour, first, size):
    """Six data sets. In the neighbour, client 0 has other labels and three times the samples."""
    sets = [TensorDataset(X[start : start + size], Y[start : start + size]) for start in range(first, 150, 25)]
    x, y = sets[0].tensors
    return [TensorDataset(x.repeat(3, 1), 1 - y.repeat(3)), *sets[1:]] if is_neighbour else sets


def layers():
    return nn.Sequential(nn.Linear(4, 2))


def experiment(data, model="logistic"):
    return fedgen.Experiment(
        data=data,
        model={"name": model},
        privacy={"epsilon": 1.0, "noise": "repeatable"},
        federation={"rounds": 2, "cohort": 3},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def closure_over(data):
    return {"dataset": lambda: data}


DATA = {
    "public test": lambda other: {"train": clients(other, 0, 15), "test": PUBLIC_TEST},
    "closure": lambda other: closure_over({"train": clients(other, 0, 15), "test": PUBLIC_TEST}),
    "local tests": lambda other: {"train": clients(other, 0, 15), "test": PUBLIC_TEST, "client_test": 0.2},
    "tests of clients": lambda other: {
        "train": clients(other, 0, 15),
        "validation": clients(other, 15, 5),
        "test": clients(other, 20, 5),
    },
    "drawn test": lambda other: {"train": clients(other, 0, 25)},
}


@pytest.mark.ci
@pytest.mark.parametrize(("form", "model"), [*((form, "logistic") for form in DATA), ("public test", layers)])
def test_exports_of_neighbours_differ_only_in_metrics_on_a_public_test_set(form, model, tmp_path):
    experiments = [experiment(DATA[form](is_neighbour), model) for is_neighbour in (False, True)]
    first, second = (fedgen.run(each, tmp_path / str(number)) for number, each in enumerate(experiments))
    shutil.copy(first.folder / "model.safetensors", second.folder)
    cards, files = [], []
    for result in first, second:
        folder = fedgen.export(result.folder, result.folder / "exported")
        cards.append(card := json.loads((folder / "card.json").read_text()))
        assert card["privacy"]["epsilon"]["participant"]
        assert {*card.pop("metrics")} == ({"accuracy", "loss"} if "test" in card["data"] else set())
        assert ("test" in card["data"]) == (form not in ("tests of clients", "drawn test"))
        lines = (folder / "README.md").read_text().splitlines()
        files.append([line for line in lines if not line.startswith(("| accuracy", "| loss"))])
    assert cards[0] == cards[1]  # with the hashes of all other files
    assert files[0] == files[1]


@pytest.mark.ci
@pytest.mark.parametrize("test", [PUBLIC_TEST, "of clients"], ids=["public", "of clients"])
def test_a_class_of_one_client_has_no_epsilon(test, tmp_path):
    train = clients(False, 0, 15)
    train[0] = TensorDataset(X[:15], torch.arange(15) % 3)
    with pytest.raises(fedgen.SettingError, match="class '2'"):
        fedgen.run(experiment({"train": train, "test": train if test == "of clients" else test}), tmp_path / "run")


@pytest.mark.ci
@pytest.mark.parametrize("rare", [0, 1, 2, 3, "validation"])
def test_a_class_of_one_held_out_sample_has_no_epsilon(rare, tmp_path):
    data = {"train": clients(False, 0, 4), "validation": clients(False, 4, 4), "test": PUBLIC_TEST, "client_test": 0.5}
    role, place = ("validation", 0) if rare == "validation" else ("train", rare)
    data[role][0] = TensorDataset(X[:4], Y[:4].index_fill(0, torch.tensor(place), 2))
    with pytest.raises(fedgen.SettingError, match="class '2'"):
        fedgen.run(experiment(data), tmp_path / "run")
