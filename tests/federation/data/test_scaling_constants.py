"""Generous ranges, crowds of nearly equal targets and narrow columns spoil no default scaling."""

import json
import re
from itertools import product

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import fedgen
from fedgen import Experiment
from fedgen.basics.scaling import Scaling
from fedgen.federation import Federation
from fedgen.federation.data.robust_unit import robust_scaling
from fedgen.server.exports.standalone import ExportedModel

DRAW = np.random.default_rng(0)
AREA, AGE = DRAW.normal(110, 30, 500).clip(25).round(2), DRAW.integers(0, 90, 500)
PRICE = (2000 * AREA - 900 * AGE + 9e4 + DRAW.normal(0, 5000, 500)).round()
SCHEMA = """label = "price"
columns.area = { type = "number", range = [0, 300] }
columns.age = { type = "number", range = [0, 100] }
columns.price = { type = "number", range = [0, 10000000] }
"""


def table(folder, columns, schema="", data=(), model=(), rounds=10, **tables):
    rows = (",".join(map(str, row)) for row in zip(*columns.values(), strict=True))
    (folder / "t.csv").write_text("\n".join([",".join(columns), *rows]))
    dataset = {"name": "table", "path": str(folder / "t.csv")}
    if schema:
        (folder / "schema.toml").write_text(schema)
        dataset["schema"] = str(folder / "schema.toml")
    return Experiment(
        data={"dataset": dataset, "clients": 3, "partition": "iid", **dict(data)},
        model={"name": "mlp", "hidden": [16], "loss": "mean_squared_error", **dict(model)},
        federation={"rounds": rounds, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
        **tables,
    )


def houses(folder, schema=SCHEMA, **options):
    return table(folder, {"area": AREA, "age": AGE, "price": PRICE}, schema, **options)


def unit_of(folder):
    return json.loads((folder / "preparation.json").read_text())["model_scaling"]["targets"]["deviation"][0]


def run_as_release(experiment, folder):
    """Store a run as 0.11 did, which had neither setting."""
    has_schema = bool(experiment.data.dataset.params["schema"])
    fedgen.run(experiment.replace(data={"measure_targets": not has_schema, "scaling_reading": 0}), folder)
    text = (folder / "resolved.toml").read_text()
    (folder / "resolved.toml").write_text(re.sub(r"(measure_targets|scaling_reading) = .*\n", "", text))
    environment = json.loads((folder / "environment.json").read_text())
    environment["corrections"] = [each for each in environment["corrections"] if each not in NEW_CORRECTIONS]
    (folder / "environment.json").write_text(json.dumps(environment))


NEW_CORRECTIONS = ("narrow_column", "declared_targets")

# Declared ranges


def test_a_generous_range_costs_no_accuracy(tmp_path):
    result = fedgen.run(houses(tmp_path, rounds=30), tmp_path / "run")
    assert result.metrics["r_squared"] > 0.95
    assert not result.warnings


def test_the_usual_part_of_a_range_scales_the_targets(tmp_path):
    dataset = Federation(houses(tmp_path, SCHEMA.replace("10000000]", "10000000], usual = [100000, 500000]"))).dataset
    assert dataset.target_scaling.mean.tolist() == [300_000]


@pytest.mark.parametrize(("high", "is_named"), [(10_000_000, True), (2_500_000, True), (500_000, False)])
def test_a_poor_fit_names_the_range(high, is_named, tmp_path):
    experiment = houses(tmp_path, SCHEMA.replace("10000000", str(high)), data={"measure_targets": False})
    warnings = " ".join(fedgen.run(experiment, tmp_path / "run").warnings)
    assert ("declared range of 'price'" in warnings) == is_named


@pytest.mark.ci
def test_the_private_and_plain_runs_of_a_study_scale_alike(tmp_path):
    for name, releases, unit in (("mixed", ["none", "central"], 1e7 / 12**0.5), ("plain", ["none"], PRICE.std())):
        fedgen.sweep(
            houses(tmp_path, rounds=1), grid={"privacy.release": releases}, out=tmp_path / name, runs_at_once=1
        )
        units = [unit_of(folder) for folder in (tmp_path / name / "runs").iterdir()]
        assert units == pytest.approx([unit] * len(releases), rel=0.1)


def test_weights_that_a_range_has_scaled_keep_their_function(tmp_path):
    first = fedgen.run(houses(tmp_path, data={"measure_targets": False}), tmp_path / "first")
    standing = {"optimizer": {"lr": 1e-20}}
    second = houses(tmp_path, model={"weights": str(first.folder)}, training=standing, rounds=1)
    assert fedgen.run(second, tmp_path / "second").metrics["loss"] == pytest.approx(first.metrics["loss"], rel=1e-3)


# A loss with a threshold

X = torch.from_numpy(DRAW.normal(size=(1200, 4)))
NOISE = torch.from_numpy(DRAW.uniform(0, 0.02, 1200))
SIGNALS = {"linear": X[:, 0], "band": -X[:, 1].abs(), "product": X[:, 0] * X[:, 1]}


@pytest.mark.parametrize(("signal", "share"), [*product(SIGNALS, [0.8, 0.9]), ("linear", 0.97), ("product", 0.97)])
@pytest.mark.parametrize("noise", [0, 1, 20])
def test_the_noise_of_a_crowd_is_not_the_unit(signal, share, noise):
    values = SIGNALS[signal]
    y = 300 * (values > values.quantile(share)) * (1 + X[:, 2].abs()) + noise * NOISE
    assert 0.5 < robust_scaling(X, y[:, None]).deviation / y.std() < 2
    with_outliers = y.index_fill(0, torch.arange(8), 1e9)
    assert 0.5 < robust_scaling(X, with_outliers[:, None]).deviation / y.std() < 2


@pytest.mark.parametrize("signal", SIGNALS)
@pytest.mark.parametrize("share", [0.01, 0.1, 0.2])
def test_outliers_do_not_set_the_unit(signal, share):
    y = (SIGNALS[signal] + NOISE).index_fill(0, torch.arange(int(1200 * share)), 1e6)[:, None]
    assert robust_scaling(X, y).record() == Scaling.of_quartiles(y).record()


RAIN = {"humidity": AREA, "wind": AGE, "rain": (4 * (AREA - 135).clip(0) + DRAW.uniform(0, 0.02, 500)).round(3)}


@pytest.mark.ci
def test_hubers_loss_learns_targets_that_are_mostly_near_zero(tmp_path):
    experiment = table(tmp_path, RAIN, model={"loss": "huber", "hidden": [128]}, rounds=50)
    assert fedgen.run(experiment, tmp_path / "run").metrics["r_squared"] > 0.9


# Narrow columns

NORTH = DRAW.normal(0, 1, 500)
PLACES = {"latitude": (48.137 + 1e-4 * NORTH).round(7), "area": AREA, "price": (PRICE + 5e4 * NORTH).round()}


def evaluate(model, loader, context):
    x, y = map(torch.cat, zip(*loader, strict=True))
    return {"area": float(x[:, 1].mean()), "loss": float((model(x).flatten() - y.flatten()).square().mean())}


def compute_loss(model, batch):
    return (model(batch[0]).flatten() - batch[1].flatten()).square().mean()


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"evaluate": evaluate}, {"compute_loss": compute_loss}])
def test_a_narrow_column_is_shifted_alone(training, tmp_path):
    experiment = table(tmp_path, PLACES, training=training if "compute_loss" not in training else {})
    if "compute_loss" in training:
        data = experiment.data.model_dump(include={"dataset", "clients"}) | {"standardise_targets": "model"}
        data["dataset"]["kind"], data["partition"] = "numbers", "iid"
        experiment = Experiment(
            data=data, model={"name": "mlp", "hidden": [16]}, training=training, federation={"rounds": 10}
        )
    result, data = fedgen.run(experiment, tmp_path / "run"), fedgen.load_data(experiment)
    assert result.metrics.get("area", 110) == pytest.approx(110, abs=10)
    assert {*data.test_x[:, 1].tolist()} <= {*AREA.astype(np.float32).tolist()}
    assert not [warning for warning in result.warnings if "result.model" in warning or "saved" in warning]

    plain = nn.Sequential(nn.Flatten(), nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 1))
    plain.load_state_dict(load_file(result.folder / "model.safetensors"))
    for module in (plain, result.model()):
        loss = compute_loss(module, (data.test_x, data.test_y)).item()
        assert loss == pytest.approx(result.metrics["loss"], rel=1e-3)
    assert loss < 0.2 * PLACES["price"].var()
    if "compute_loss" in training:  # whose runs do not predict
        return

    rows = {name: PLACES[name].tolist() for name in ("latitude", "area")}
    predicted = result.predict(rows).values.ravel()
    assert np.mean((predicted - PLACES["price"]) ** 2) < 0.2 * PLACES["price"].var()
    folder = fedgen.export(result.folder, tmp_path / "export")
    assert fedgen.predict(folder, rows).values.ravel() == pytest.approx(predicted, rel=1e-4)
    alone = ExportedModel(folder)
    assert [each["prediction"] for each in alone.predict(rows)] == pytest.approx(predicted, rel=1e-4)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("reading", [0, 1])
@pytest.mark.parametrize("data", [{}, {"standardise": True}], ids=["default", "written"])
def test_the_weights_of_a_narrow_column_keep_their_function(reading, data, tmp_path):
    first = fedgen.run(table(tmp_path, PLACES, data={"scaling_reading": reading}), tmp_path / "first")
    alone = (first.folder / "model.safetensors").copy(tmp_path / "alone.safetensors")
    for number, weights in enumerate((first.folder, alone)):
        second = table(tmp_path, PLACES, "", data, {"weights": str(weights)}, 1, training={"optimizer": {"lr": 1e-20}})
        loss = fedgen.run(second, tmp_path / str(number)).metrics["loss"]
        assert loss == pytest.approx(first.metrics["loss"], rel=1e-3)


# Stored runs


@pytest.mark.ci
@pytest.mark.parametrize("case", ["range", "crowd", "narrow"])
def test_a_stored_run_keeps_its_constants(case, tmp_path):
    experiment = {
        "range": lambda: houses(tmp_path, rounds=2),
        "crowd": lambda: table(tmp_path, RAIN, model={"loss": "huber"}, rounds=2, training={"schedule": "constant"}),
        "narrow": lambda: table(tmp_path, PLACES, rounds=2),
    }[case]()
    run_as_release(experiment, tmp_path / "run")
    run_as_release(experiment.replace(federation={"rounds": 3}), tmp_path / "whole")
    resumed = fedgen.resume(tmp_path / "run", rounds=3)
    saved, expected = (load_file(tmp_path / name / "model.safetensors") for name in ("run", "whole"))
    torch.testing.assert_close(saved, expected, rtol=0, atol=0)
    assert any("now corrected" in warning for warning in resumed.warnings) == (case != "crowd")


@pytest.mark.parametrize("shape", [(1, 4, 4), (8, 2), (16, 1)])
def test_the_shape_of_the_inputs_does_not_change_the_unit_of_the_targets(shape):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(400, 16, generator=generator)
    y = x[:, :4].sum(1, keepdim=True).double()
    y[:60] = 1000 * torch.randn(60, 1, generator=generator)
    unit = robust_scaling(x.view(-1, *shape), y).deviation
    assert unit == robust_scaling(x, y).deviation < 3
    assert robust_scaling(x.view(-1, *shape), y, tests_any_inputs=False).deviation > 100  # as in stored runs


def test_outliers_do_not_set_the_unit_of_the_targets_of_tokens():
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(20, (400, 10), generator=generator)
    y = (x < 7).sum(1, keepdim=True) + 0.1 * torch.randn(400, 1, generator=generator).double()
    y[:60] = 1000 * torch.randn(60, 1, generator=generator)
    assert robust_scaling(x, y).deviation < 3
