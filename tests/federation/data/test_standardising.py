"""Built-in models get standardised tables, embeddings and regression targets by default, and other runs do not."""

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import fedgen
from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.federation.notes.data_notes import large_targets_note
from fedgen.federation.samples import load_dataset

QUIET = {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
REGRESSION = {"name": "logistic", "loss": "mean_squared_error"}


@pytest.fixture(scope="module")
def houses(tmp_path_factory):
    """A table whose columns and prices are far from size 1, and its rows as numbers."""
    draw = np.random.default_rng(0)
    area, year, rate = draw.normal(120, 30, 600), draw.normal(1980, 15, 600), draw.normal(0.03, 0.01, 600)
    price = 2000 * area + 1000 * (year - 1980) - 3e6 * rate + 1e5
    rows = np.column_stack([area, year, rate, price, price > np.median(price)])
    path = tmp_path_factory.mktemp("houses") / "houses.csv"
    np.savetxt(path, rows, "%.4f", ",", header="area,year,rate,price,dear", comments="")
    return path, rows


def experiment_of(path, label="dear", data=(), **tables):
    table = {"name": "table", "path": str(path), "label": label, "ignore": ["price" if label == "dear" else "dear"]}
    defaults = {"model": REGRESSION if label == "price" else {"name": "logistic"}, "federation": {"rounds": 15}}
    return Experiment(
        data={"dataset": table, "clients": 4, "partition": "iid", **dict(data)}, **defaults | tables, **QUIET
    )


def run(experiment, folder):
    return fedgen.run(experiment, folder, progress=False)


@pytest.mark.ci
def test_a_table_is_standardised_for_a_builtin_model(houses, tmp_path):
    assert run(experiment_of(houses[0]), tmp_path / "default").metrics["accuracy"] > 0.93
    assert run(experiment_of(houses[0], data={"standardise": False}), tmp_path / "raw").metrics["accuracy"] < 0.7


@pytest.mark.ci
@pytest.mark.parametrize("engine", ["auto", "reference"])
def test_a_regression_trains_on_standardised_targets_and_answers_in_their_units(houses, engine, tmp_path):
    path, rows = houses
    result = run(experiment_of(path, "price", training={"engine": engine}), tmp_path / "run")
    assert result.metrics["r_squared"] > 0.99
    assert result.metrics["loss"] == pytest.approx((1 - result.metrics["r_squared"]) * rows[:, 3].var(), rel=0.5)
    fedgen.export(result.folder, tmp_path / "export")
    with torch.no_grad():
        answers = [result.model()(torch.tensor(rows[:, :3], dtype=torch.float32)).numpy()]
    answers += [fedgen.predict(folder, path).values for folder in (result.folder, tmp_path / "export")]
    for values in answers:
        np.testing.assert_allclose(np.ravel(values), rows[:, 3], atol=0.1 * rows[:, 3].std())


@pytest.mark.ci
def test_training_takes_the_steps_that_it_takes_on_targets_standardised_by_hand(houses, tmp_path):
    path, rows = houses
    short = {
        "federation": {"rounds": 2},
        "training": {"optimizer": {"lr": 0.01}},
        "model": {**REGRESSION, "name": "mlp"},
    }
    default = experiment_of(path, "price", **short)
    scaling = Federation(default).dataset.target_scaling
    scaled = rows.copy()
    scaled[:, 3] = (rows[:, 3] - float(scaling.mean)) / float(scaling.deviation)
    np.savetxt(tmp_path / "scaled.csv", scaled, "%.6f", ",", header="area,year,rate,price,dear", comments="")
    by_hand = experiment_of(tmp_path / "scaled.csv", "price", {"standardise_targets": False}, **short)
    first, second = run(default, tmp_path / "default").metrics, run(by_hand, tmp_path / "by-hand").metrics
    assert first["r_squared"] == pytest.approx(second["r_squared"], abs=1e-3)
    assert first["loss"] == pytest.approx(second["loss"] * float(scaling.deviation) ** 2, rel=1e-2)


@pytest.mark.parametrize(
    "tables",
    [
        {"model": {"name": nn.Linear(3, 1), "loss": "mean_squared_error"}},
        {"privacy": {"epsilon": 4.0}},
        {"privacy": {"release": "central"}},
    ],
)
def test_custom_models_and_private_runs_get_the_numbers_as_they_are(houses, tables):
    dataset = load_dataset(experiment_of(houses[0], "price", **tables)).dataset
    assert (dataset.scaling, dataset.target_scaling) == (None, None)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("label", ["dear", "price"])
@pytest.mark.parametrize("start", ["run", "export"])
def test_a_run_takes_the_statistics_of_its_start(houses, label, start, tmp_path):
    path, rows = houses
    first = run(experiment_of(path, label), tmp_path / "run")
    fedgen.export(first.folder, tmp_path / "export")
    large = tmp_path / "large.csv"  # whose own statistics differ
    np.savetxt(large, rows[rows[:, 0] > 110], "%.4f", ",", header="area,year,rate,price,dear", comments="")
    later = experiment_of(large, label).replace(model={"weights": str(tmp_path / start)}, federation={"rounds": 1})
    dataset, earlier = Federation(later).dataset, Federation(experiment_of(path, label)).dataset
    torch.testing.assert_close(dataset.scaling.mean, earlier.scaling.mean, check_dtype=False)
    metrics = run(later, tmp_path / "later").metrics
    assert metrics["accuracy" if label == "dear" else "r_squared"] > 0.9


@pytest.mark.ci
def test_spsa_trains_on_standardised_targets_if_it_measures_its_rate(houses, tmp_path):
    experiment = experiment_of(houses[0], "price", training={"method": "spsa"}, federation={"rounds": 60})
    result = run(experiment, tmp_path / "run")
    assert result.metrics["r_squared"] > 0.9
    assert fedgen.load_experiment(result.folder / "resolved.toml").data.standardise_targets == "model"
    assert not load_dataset(experiment.replace(training={"optimizer": {"lr": 1e-3}})).dataset.target_scaling


def test_a_private_run_is_not_advised_to_fit_statistics(houses):
    note = large_targets_note(Federation(experiment_of(houses[0], "price", privacy={"release": "central"})))
    assert "scale them yourself" in note
    assert "standardise_targets" not in note


@pytest.mark.ci
def test_a_new_head_gets_the_statistics_of_its_own_targets(houses, tmp_path):
    first = run(experiment_of(houses[0], model={"name": "mlp"}, federation={"rounds": 1}), tmp_path / "classifier")
    model = {**REGRESSION, "name": "mlp", "weights": str(first.folder)}
    later = run(experiment_of(houses[0], "price", model=model, training={"optimizer": {"lr": 0.02}}), tmp_path / "run")
    assert later.metrics["r_squared"] > 0.9
    assert fedgen.resume(later.folder, rounds=16, progress=False).metrics["r_squared"] > 0.9


@pytest.mark.ci
def test_the_samples_of_an_earlier_regression_are_compared(houses, tmp_path):
    first = run(experiment_of(houses[0], "price", federation={"rounds": 1}), tmp_path / "run")
    rows = houses[1][houses[1][:, 0] > 110]
    np.savetxt(tmp_path / "large.csv", rows, "%.4f", ",", header="area,year,rate,price,dear", comments="")
    later = experiment_of(tmp_path / "large.csv", "price", model={**REGRESSION, "weights": str(first.folder)})
    assert "its run trained on" in " ".join(run(later, tmp_path / "later").warnings)


@pytest.mark.ci
def test_foreign_weights_get_the_numbers_as_they_are(houses, tmp_path):
    first = run(experiment_of(houses[0], federation={"rounds": 1}), tmp_path / "run")
    save_file(first.model().state_dict(), tmp_path / "foreign.safetensors")
    later = experiment_of(houses[0]).replace(model={"weights": str(tmp_path / "foreign.safetensors")})
    assert not Federation(later).dataset.is_standardised


def test_embeddings_are_standardised_only_for_ggeur(tmp_path):
    y = np.arange(200) % 2
    x = np.random.default_rng(0).normal(50, 1, (200, 4)).astype(np.float32) + y[:, None]
    np.savez(tmp_path / "features.npz", x_train=x[:160], y_train=y[:160], x_test=x[160:], y_test=y[160:])
    data = {"dataset": {"name": "features", "path": str(tmp_path / "features.npz")}, "clients": 4}
    plain = Experiment(data=data, model="logistic", **QUIET)
    assert not Federation(plain).dataset.is_standardised
    assert Federation(plain.replace(training={"wrappers": ["ggeur"]})).dataset.is_standardised


@pytest.mark.ci
def test_a_study_shows_where_the_default_differs(houses, tmp_path):
    experiment = experiment_of(houses[0], federation={"rounds": 1})
    grid = {"privacy.release": ["none", "central"]}
    study = fedgen.sweep(experiment, grid=grid, seeds=1, out=tmp_path, runs_at_once=1)
    assert "standardise" in str(study.table())
