"""Samples with equal inputs stay on one side of every split that fedgen draws."""

import re

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fedgen
from fedgen import Experiment
from fedgen.data.splitting.copies import number_samples
from fedgen.federation import Federation
from fedgen.federation.data.client_split import divide_dataset
from fedgen.federation.data.holding_out import split_off_root
from fedgen.federation.data.reading import read_dataset


def copies(distinct=150, times=4):
    """Return the number of each sample's input, and inputs x whose first feature is that number."""
    draw = np.random.default_rng(0)
    numbers = draw.permutation(np.repeat(np.arange(distinct), times))
    x = np.column_stack([np.arange(distinct), draw.normal(size=(distinct, 3))]).astype(np.float32)
    return numbers, x[numbers]


def experiment(dataset, model="logistic", training=(), **data):
    return Experiment(
        data={"dataset": dataset, "clients": 3, "partition": "iid", "standardise": False, **data},
        model=model,
        training=dict(training),
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def tensors(x, y):
    return TensorDataset(torch.as_tensor(x), torch.as_tensor(y))


def table(folder, x, y, name="rows.csv"):
    lines = [
        f"{row[0]:.{place % 3}f},{row[1]},{'abcdefgh'[label]}"
        for place, (row, label) in enumerate(zip(x, y, strict=True))
    ]
    (folder / name).write_text("\n".join(["size,weight,kind", *lines]))
    return {"name": "table", "path": str(folder / name), "label": "kind"}


def arrays(folder, x, y):
    np.savez(folder / "rows.npz", x_train=x.astype(np.float64), y_train=y)
    return {"name": "features", "path": str(folder / "rows.npz")}


def texts(folder, x, y):
    lines = [f"this is text {int(row[0])},{'ab'[label]}" for row, label in zip(x, y, strict=True)]
    (folder / "texts.csv").write_text("\n".join(["text,category", *lines]))
    parameters = {"files": [f"{folder / 'texts.csv'}:text"], "pairs": 20}
    return {
        "name": "tokenised",
        "tokenizer": "byte_pairs",
        "parameters": parameters,
        "train": str(folder / "texts.csv"),
    }


def images(folder, x, y):
    from PIL import Image

    for place, (row, label) in enumerate(zip(x, y, strict=True)):
        (folder / "images" / str(label)).mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4), int(row[0])).save(folder / "images" / str(label) / f"{place:03}.png")
    return {"name": "images", "path": str(folder / "images")}


def loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def network():
    return torch.nn.Linear(4, 2)


def sides(given, numbers):
    """Return the inputs' numbers of the test and validation sets, and of each client's training and test set."""
    dataset, split = divide_dataset(given, read_dataset(given))
    kept = numbers[dataset.places.numbers]
    local = [(kept[shard], kept[test]) for shard, test in zip(split.shards, split.client_tests, strict=True)]
    return np.delete(numbers, dataset.places.numbers), kept[split.held_out], local


@pytest.mark.parametrize("form", [table, arrays, texts, images, "tensors", "custom"])
def test_copies_stay_on_one_side(form, tmp_path):
    numbers, x = copies()
    y = np.random.default_rng(1).integers(2, size=len(x))  # copies may have other labels
    if form is images:  # which are listed by class
        numbers, x, y = (each[y.argsort(stable=True)] for each in (numbers, x, y))
    custom = {"model": network, "training": {"compute_loss": loss}} if form == "custom" else {}
    dataset = form(tmp_path, x, y) if callable(form) else tensors(x, y)
    test, validation, local = sides(experiment(dataset, client_test=0.2, **custom), numbers)
    of_clients = np.concatenate([part for pair in local for part in pair])
    assert not {*test} & {*validation, *of_clients}
    assert not {*validation} & {*of_clients}
    assert all(len(own_test) and not {*training} & {*own_test} for training, own_test in local)
    assert (len(test), len(validation)) == (120, 48)


def test_the_targets_of_a_regression_form_no_strata():
    numbers, x = copies()
    test, _, local = sides(experiment(tensors(x, x[:, 1]), {"name": "mlp", "loss": "mean_squared_error"}), numbers)
    assert len(test) == 120
    assert not any({*test} & {*training} for training, _ in local)


@pytest.mark.parametrize(("distinct", "times"), [(99, 4), (400, 1), (400, [22, *[1] * 399])])
def test_few_inputs_a_frequent_one_and_distinct_ones_are_split_singly(distinct, times):
    numbers, x = copies(distinct, times)
    given = experiment(tensors(x, numbers % 2), client_test=0.2)
    assert repr(sides(given, numbers)) == repr(sides(given.replace(data={"split_reading": 0}), numbers))


def test_a_frequent_input_leaves_the_other_copies_together():
    numbers, x = copies(times=[200, *[4] * 149])
    test, validation, local = sides(experiment(tensors(x, numbers % 2)), numbers)
    assert {*test} & {*validation} == {*test} & {*local[0][0]} == {0}


def test_every_class_and_owner_keeps_a_training_sample():
    numbers, x = copies()
    y, owners = np.where(numbers < 20, 2 + numbers, numbers % 2), np.where(numbers > 129, numbers, 0)
    clients = {owner: tensors(x[owners == owner], y[owners == owner]) for owner in np.unique(owners).tolist()}
    given = Experiment(data={"train": clients, "validation": 0.3, "client_test": 0.5}, model="logistic")
    dataset, split = divide_dataset(given, read_dataset(given))
    assert len(split.shards) == 21
    assert split.counts.min() > 0
    assert dataset.y[split.training].unique().tolist() == [*range(22)]


def test_the_servers_root_samples_have_no_copy_among_the_validation_samples():
    numbers, x = copies()
    given = experiment(tensors(x, numbers % 2))
    dataset, split = divide_dataset(given, read_dataset(given))
    root, rest = split_off_root(given, 10, split.held_out, split.originals)
    assert (len(root), len(rest)) == (10, 36)
    assert not {*dataset.x[root, 0].tolist()} & {*dataset.x[rest, 0].tolist()}


def test_distinct_rows_of_zeros_and_ones_never_collide():
    bits = (np.arange(4096)[:, None] >> np.arange(12) & 1).astype(np.float64)
    assert len(np.unique(number_samples(bits, bits[:100]))) == 4096


@pytest.mark.ci
@pytest.mark.parametrize("name", ["rows.csv", "renamed.csv"])
def test_a_stored_run_keeps_its_split_and_passes_it_on_with_its_weights(name, tmp_path):
    numbers, x = copies()
    given = experiment(table(tmp_path, x, numbers % 2))
    earlier, folder = given.replace(data={"split_reading": 0}), tmp_path / "first"
    fedgen.run(earlier, folder)
    for file in folder.glob("*.toml"):
        file.write_text(re.sub(r"split_reading = 0\n", "", file.read_text()))
    assert fedgen.resume(folder, rounds=2).state == "completed"

    model = {"name": "logistic", "weights": str(folder)}
    later = Federation(experiment(table(tmp_path, x, numbers % 2, name), model).replace(experiment={"seed": 5}))
    assert later.experiment.data.split_reading == 0
    assert later.dataset.test_x.equal(Federation(earlier).dataset.test_x)
    assert later.validation_indices.equal(Federation(earlier).validation_indices)
    other = Federation(experiment(table(tmp_path, x[::-1] + 1, numbers[::-1] % 2, "other.csv"), model))
    assert other.experiment.data.split_reading == 1
