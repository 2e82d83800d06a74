"""A changed experiment is the one that the user would have written, by every route."""

import pickle
import random
from copy import copy, deepcopy

import pytest
import torch
from torch.utils.data import TensorDataset

from fedgen import Experiment, SettingError, load_experiment, sweep
from fedgen.custom import objects
from fedgen.custom.analysis.fingerprint import fingerprint
from fedgen.files.toml_json import toml_value
from fedgen.server.experiment_file import dump, pair
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.settings.conflicts import find_conflicts
from fedgen.settings.experiment import with_values
from fedgen.settings.parsing import parse_experiment, parse_override
from fedgen.settings.sections import DataSection, TrainingSection


def samples(seed):
    x = torch.randn(12, 3, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x.argmax(1))


A, B, C, TEST, VALIDATION = map(samples, range(5))
CHAT = {"name": "chat", "train": "train.jsonl"}
METHODS = ("fedavg", "fedadam", "fedyogi", "scaffold", "spsa", "local", "sgd")

CHANGES = [
    *({"training": {"method": name}} for name in METHODS),
    {"training": {"method": "fedprox", "proximal": 0.01}},
    {"training": {"method": "fedsyn"}, "model": {"name": "gan"}},
    {"training": {"optimizer": {"name": "sgd", "lr": 0.1}}},
    {"training": {"optimizer": {"weight_decay": 0.01}}},
    {"training": {"steps": 3}},
    {"training": {"compression": {"name": "top_k"}}},
    {"federation": {"mode": "gossip"}},
    {"federation": {"mode": "star"}},
    {"federation": {"rounds": 7}},
    {"federation": {"server_optimizer": {"lr": 0.5}}},
    {"privacy": {"epsilon": 2.0}},
    {"aggregation": {"rule": {"name": "median"}}},
    *({"model": {"name": name}} for name in ("cnn", "mlp", "some/model")),
    {"model": {"trained": {"name": "head"}}},
    {"model": {"label_smoothing": 0.1}},
    {"data": {"clients": 30}},
    {"data": {"partition": "iid"}},
    {"data": {"validation": 0.2}},
    {"data": {"dataset": "usps"}},
    {"data": {"dataset": CHAT}},
    {"data": {"dataset": {**CHAT, "client": "site"}}},
]
OF_OBJECTS = [
    {"data": {"train": {"a": A, "b": B}}},
    {"data": {"train": C}},
    {"data": {"test": C}},
    {"data": {"validation": VALIDATION}},
    {"data": {"partition": [[0, 1], [2, 3], [4, 5]]}},
    {"data": {"partition": [[0, 1, 2], [3, 4]]}},
]
SITES = {"data": {"train": {"a": A, "b": B, "c": C}, "test": TEST}}


def edited(tables, change):
    return {name: {**tables.get(name, {}), **change.get(name, {})} for name in tables | change}


def valid(tables):
    """Return the experiment, or None if it or a run of it is refused."""
    try:
        experiment = Experiment(**tables)
    except SettingError:
        return None
    lists = tables.get("data", {}).get("partition")
    has_other_count = isinstance(lists, list) and len(lists) != experiment.data.clients
    return None if find_conflicts(experiment) or has_other_count else experiment


def is_added_by_sweeps(change, tables):
    """Return whether a sweep adds this change to a value that it replaces elsewhere.

    There, a table without a name sets single parameters, and a validation set leaves the fraction, which is unused.
    """
    written = dotted(tables)
    return any(
        (key.endswith("optimizer") and "name" not in value) or (value is VALIDATION and written[key] is not value)
        for key, value in dotted(change).items()
        if key in written
    )


def dotted(change):
    return {f"{table}.{key}": value for table, keys in change.items() for key, value in keys.items()}


@pytest.fixture
def rows_of(monkeypatch):
    """Return a function with the arguments of `sweep` that only plans the runs, and returns their experiments."""

    class Planned(Exception):
        pass

    def plan(tables, source, *_):
        base = {name: table for name, table in tables.items() if name != "sweep"}
        raise Planned([run.experiment for run in plan_runs(base, parse_sweep(tables["sweep"], source), source)])

    def rows(experiment, **arguments):
        with pytest.raises(Planned) as planned:
            sweep(experiment, progress=False, **arguments)
        return planned.value.args[0]

    monkeypatch.setattr("fedgen.server.study.sweep.run_sweep", plan)
    return rows


@pytest.mark.ci
@pytest.mark.parametrize(
    "seed", [*range(24), *(pytest.param(seed, marks=pytest.mark.release) for seed in range(24, 100))]
)
def test_every_route_gives_the_experiment_that_is_written_anew(seed, rows_of):
    draw = random.Random(seed)
    has_objects = seed % 2 == 0
    of_data_files = [change for change in CHANGES if "dataset" in change.get("data", {})]
    changes = [each for each in CHANGES if each not in of_data_files] + 2 * OF_OBJECTS if has_objects else CHANGES
    tables = SITES if has_objects else {}
    for change in draw.sample(changes, 3):
        tables = edited(tables, change) if valid(edited(tables, change)) else tables
    experiment, compared = Experiment(**tables), 0
    while compared < 6:
        change = draw.choice(changes)
        anew = valid(edited(tables, change))
        if anew is None:
            continue
        routes = {"replace": experiment.replace(**change)}
        if not is_added_by_sweeps(change, tables):
            [routes["sweep"]] = rows_of(experiment, list=[dotted(change)])
        if not has_objects:
            text = "".join(
                f"[{name}]\n" + "".join(map(pair, keys, keys.values(), strict=True)) for name, keys in tables.items()
            )
            overrides = [parse_override(f"{key}={toml_value(value)}") for key, value in dotted(change).items()]
            routes["--set"] = parse_experiment(text, overrides=dict(overrides))
        for route, changed in routes.items():
            assert changed.model_dump() == anew.model_dump(), (route, tables, change)
        experiment, tables, compared = routes["replace"], edited(tables, change), compared + 1


def test_defaults_follow_a_swept_model(rows_of):
    experiment = Experiment(model={"name": "some/model"}, training={"device": torch.device("cpu")})
    rows = rows_of(experiment, grid={"model.trained": ["all", "head"]})
    assert [row.training.optimizer.params["lr"] for row in rows] == [5e-5, 3e-3]


@pytest.mark.parametrize("data", [{"train": A, "test": TEST}, {"dataset": {"train": A, "test": TEST}}, (A, TEST)])
def test_other_training_data_keep_the_test_set(data, rows_of):
    experiment = Experiment(data=data)
    changed = [
        experiment.replace(data={"train": B}),
        *rows_of(experiment, grid={"data.train": [B]}),
        *rows_of(experiment, zip={"data": {"train": [B]}}),
        *rows_of(experiment, list=[{"data": {"train": B}}]),
        *rows_of(experiment, list={"data.train": B}),
    ]
    assert [objects.get(each.data.dataset.name) for each in changed] == [{"train": B, "test": TEST}] * 5
    assert objects.get(experiment.replace(data={"dataset": {"train": B}}).data.dataset.name) == {"train": B}


def load():
    return {"train": A, "test": TEST}


@pytest.mark.parametrize("dataset", ["usps", load, lambda: (A, TEST)])
def test_other_training_data_warn_if_a_name_or_function_has_the_test_set(dataset, rows_of):
    experiment = Experiment(data={"dataset": dataset})
    with pytest.warns(UserWarning, match=r"data\.train .*data\.test") as caught:
        changed = [experiment.replace(data={"train": B}), *rows_of(experiment, grid={"data.train": [B]})]
    assert [warning.filename for warning in caught] == [__file__] * 2
    assert [objects.get(each.data.dataset.name) for each in changed] == [{"train": B}] * 2
    # Nothing is lost unawares in these cases, and a warning would fail the test.
    experiment.replace(data={"train": B, "test": TEST})
    experiment.replace(data={"dataset": {"train": B}})
    Experiment(data=A).replace(data={"train": B})
    Experiment().replace(data={"train": B})


def test_swept_splits_multiply_in_a_grid_and_pair_in_a_zip(rows_of):
    experiment = Experiment(data={"train": A, "test": TEST})
    splits = {"data.train": [A, B], "data.test": [C, TEST]}
    assert (len(rows_of(experiment, grid=splits)), len(rows_of(experiment, zip=splits))) == (4, 2)
    with pytest.raises(SettingError, match=r"data\.train has 2, data\.test has 1"):
        sweep(experiment, zip={**splits, "data.test": [C]})


def test_a_fraction_leaves_the_validation_set_of_a_whole_data_set():
    data = {"dataset": {"train": A, "validation": VALIDATION, "test": TEST}}
    assert Experiment(data=data).replace(data={"validation": 0.0}) == Experiment(data={**data, "validation": 0.0})


def test_new_index_lists_bring_their_number_of_clients():
    experiment = Experiment(data={"clients": 2, "partition": [[0], [1]]})
    assert experiment.replace(data={"partition": [[0], [1], [2]]}).data.clients == 3


def test_another_model_keeps_only_the_keys_of_the_task():
    kept = {"label_smoothing": 0.3, "class_weights": "balanced", "metrics": ["f1"], "trained": "head", "init": "xavier"}
    experiment = Experiment(model={"hidden": [8], "dropout": 0.5, "frozen_dtype": "bfloat16", **kept})
    assert experiment.replace(model={"name": "cnn"}) == Experiment(model={"name": "cnn", **kept})


def own_loss(model, batch):
    return model(batch).sum()


@pytest.mark.parametrize(
    "change", [{"model": {"name": "cnn", "loss": "mse"}}, {"model": {"name": "cnn"}, "training": {"fit": own_loss}}]
)
def test_another_model_drops_the_loss_settings_that_the_change_refuses(change):
    assert Experiment(model={"label_smoothing": 0.3}).replace(**change) == Experiment(**change)


@pytest.mark.parametrize("change", [{"training": {"proximal": 0.01}}, {"federation": {"mode": "gossip"}}])
def test_a_preset_stands_for_its_settings_if_a_change_contradicts_it(change):
    changed = Experiment(training={"method": "fedadam"}).replace(**change)
    spelled_out = edited({"federation": {"server_optimizer": "adam"}}, change)
    assert changed == Experiment(**spelled_out)
    assert changed.replace(model={"name": "some/model"}) == Experiment(**spelled_out, model={"name": "some/model"})
    scaffold = {"training": {"method": "scaffold"}}
    assert changed.replace(**scaffold) == Experiment(**edited(change, scaffold))


def test_derived_values_stay_if_the_change_is_invalid_without_them():
    local = Experiment(training={"method": "local"}, federation={"min_clients": 50})
    assert local.replace(training={"method": "sgd"}).federation.cohort == 1.0


def test_sections_keep_their_values_and_derive_the_others():
    experiment = Experiment(training=TrainingSection(epochs=2), data=DataSection(dataset=CHAT))
    changed = experiment.replace(training={"method": "spsa"}, data={"clients": 5})
    assert (changed.training.epochs, changed.training.optimizer.params["lr"]) == (2, "auto")
    assert changed.data.partition == experiment.data.partition


@pytest.mark.parametrize("route", ["file", "resolved", "pickled_resolved", "update"])
def test_a_stored_experiment_keeps_its_values(route, tmp_path):
    experiment = Experiment(training={"method": "fedadam"}, model={"name": "some/model"})
    (tmp_path / "resolved.toml").write_text(dump(experiment))
    stored = {
        "file": load_experiment(tmp_path / "resolved.toml"),
        "pickled_resolved": pickle.loads(pickle.dumps(with_values(experiment, training={"block": 1}))),
        "resolved": with_values(experiment, training={"block": 1}),
        "update": experiment.model_copy(update={"data": DataSection(clients=20)}),
    }[route]
    changed = stored.replace(training={"method": "scaffold"}, model={"name": "mlp"})
    assert changed.federation.server_optimizer.name == "adam"
    assert (changed.training.optimizer, changed.data) == (experiment.training.optimizer, stored.data)


@pytest.mark.parametrize("duplicate", [copy, deepcopy, lambda experiment: pickle.loads(pickle.dumps(experiment))])
@pytest.mark.parametrize(
    "change",
    [
        {"model": {"name": "some/model"}},
        {"model": {"name": "gan"}, "training": {"method": "fedsyn"}},
        {"training": {"method": "spsa"}},
        {"data": {"train": [A, B, C]}},
    ],
)
def test_a_copied_experiment_changes_like_its_original(duplicate, change):
    original = Experiment(data={"train": [A, B], "test": TEST}, training={"method": "fedadam"})
    assert duplicate(original).replace(**change).model_dump() == original.replace(**change).model_dump()


def test_an_experiment_with_metrics_from_a_generator_can_be_pickled():
    experiment = Experiment(model={"metrics": (name for name in ["f1"])})
    assert pickle.loads(pickle.dumps(experiment)).replace(data={"clients": 5}).model.metrics == ("f1",)


def test_the_hash_of_an_experiment_ignores_how_it_was_written():
    assert fingerprint(Experiment(training={"method": "sgd"})) == fingerprint(
        Experiment(training={"method": {"name": "sgd"}})
    )
