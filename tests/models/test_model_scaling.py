"""The default scaling is part of a built-in model, and all else is in the user's units."""

import copy
import shutil
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.jit._script import script  # not public in torch 2.16
from torch.nn import functional

import fedgen
from fedgen import Experiment
from fedgen.attacks.base import BaseAttack
from fedgen.basics.scaling import Scaling
from fedgen.contracts.samples import Change
from fedgen.federation import Federation
from fedgen.federation.attack_units import UnitConverter

QUIET = {"runtime": {"backend": "serial"}, "tracking": {"report": False}}
SQUARES = {"loss": "mean_squared_error"}
STANDING = {"federation": {"rounds": 1}, "training": {"optimizer": {"lr": 1e-20}}}
SCHEMA = """label = "price"
columns.area = { type = "number", range = [0, 250] }
columns.age = { type = "whole number", range = [0, 100] }
columns.town = { type = "category", categories = ["north", "south"] }
columns.price = { type = "number", range = [0, 700000] }
"""

DRAW = np.random.default_rng(0)
AREA, AGE, IS_NORTH = DRAW.normal(120, 30, 400).round(2), DRAW.integers(0, 90, 400), DRAW.random(400) < 0.3
PRICE = (1e5 + 2000 * AREA - 900 * AGE + 3e4 * IS_NORTH + DRAW.normal(0, 4000, 400)).round()
X = torch.tensor(np.column_stack([AREA, AGE, IS_NORTH, ~IS_NORTH]), dtype=torch.float32)
ROWS = {tuple(row) for row in X.tolist()}


def houses(path, targets=PRICE, data=(), model=SQUARES, rounds=8, **tables):
    rows = zip(AREA, AGE, np.where(IS_NORTH, "north", "south"), targets, strict=True)
    path.write_text("\n".join(["area,age,town,price", *(",".join(map(str, row)) for row in rows)]))
    data = {"dataset": {"name": "table", "path": str(path)}, "clients": 3, "partition": "iid", **dict(data)}
    model = {"name": "mlp", "hidden": [16], **model}
    return Experiment(data=data, model=model, federation={"rounds": rounds}, **tables, **QUIET)


def classes(path, **tables):
    return houses(path, np.where(np.median(PRICE) < PRICE, "dear", "cheap"), model={}, **tables)


def run(experiment, folder):
    return fedgen.run(experiment, folder, progress=False)


def plain_mlp():
    return nn.Sequential(nn.Flatten(), nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 1))


def assert_same(module, other):
    torch.testing.assert_close(module(X), other(X), rtol=1e-4, atol=1)


def are_rows_of_the_table(x):
    return {tuple(row) for row in x.tolist()} <= ROWS


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    folder = tmp_path_factory.mktemp("prices")
    experiment = houses(folder / "houses.csv")
    result = run(experiment, folder / "run")
    assert result.metrics["r_squared"] > 0.95
    shutil.copy(result.folder / "model.safetensors", folder / "alone.safetensors")
    return experiment, result


# What leaves a run


def test_the_module_its_state_and_its_files_are_the_whole_model(first):
    experiment, result = first
    model, data = result.model(), fedgen.load_data(experiment)
    assert are_rows_of_the_table(data.x)
    assert functional.mse_loss(model(data.test_x).flatten(), data.test_y.flatten()).item() == pytest.approx(
        result.metrics["loss"], rel=1e-3
    )
    for state in model.state_dict(), load_file(result.folder / "model.safetensors"):
        plain = plain_mlp()
        plain.load_state_dict(state)
        assert torch.equal(plain(X), model(X))
    assert torch.equal(model[-1](model[:-1](X)), model(X))
    assert repr(model) == repr(plain_mlp())


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("data", [{}, {"standardise_targets": True}])
def test_the_module_can_be_scripted(data, tmp_path):
    model = run(houses(tmp_path / "houses.csv", data=data, rounds=1), tmp_path / "run").model()
    assert_same(script(model), model)


@pytest.mark.parametrize(
    ("model", "training", "client"),
    [
        ({"trained": "head", "save_trained_only": True}, {}, None),
        ({"save_trained_only": True}, {}, None),
        ({"trained": {"name": "lora", "rank": 2}}, {}, None),
        ({"norm": "batch"}, {"method": "fedbn"}, 1),
        ({}, {"method": "ditto"}, 1),
        ({}, {"method": "fedrep"}, 1),
    ],
)
def test_partial_and_personal_models_are_folded_once(model, training, client, first, tmp_path):
    start = {"weights": str(first[1].folder)} if "norm" not in model else {}
    result = run(houses(tmp_path / "t.csv", model=SQUARES | start | model, training=training), tmp_path / "run")
    errors = result.model(client=client)(X).detach().flatten().numpy() - PRICE
    assert errors.std() < 0.4 * PRICE.std()
    assert abs(errors.mean()) < 0.4 * PRICE.std()


def test_a_column_that_float32_cannot_hold_is_scaled_before_the_model(tmp_path):
    times = 1.7e9 + np.arange(300) % 60
    (tmp_path / "t.csv").write_text("\n".join(["time,late", *(f"{time:.0f},{time % 100 > 30}" for time in times)]))
    data = {"dataset": {"name": "table", "path": str(tmp_path / "t.csv"), "keep": ["time"]}, "clients": 2}
    experiment = Experiment(data=data | {"partition": "iid"}, federation={"rounds": 10}, **QUIET)
    data, model = fedgen.load_data(experiment), run(experiment, tmp_path / "run").model()
    assert (model(data.test_x).argmax(1) == data.test_y).float().mean() > 0.9


# The user's code


def test_short_decimals_are_restored_exactly():
    x = torch.cat([X, torch.tensor(np.column_stack([PRICE, AREA / 1e4, 1900 + AGE, AGE * 0]).round(6)).float()], 1)
    scaling = Scaling.of(x)
    assert torch.equal(scaling.restored_exactly(scaling.scaled(x)), x)
    noise = torch.randn(400, 3) * 50 + 7
    torch.testing.assert_close(Scaling.of(noise).restored_exactly(Scaling.of(noise).scaled(noise)), noise)


def check_batch(model, x, y):
    assert are_rows_of_the_table(x)
    assert [*model.state_dict()] == [*plain_mlp().state_dict()]
    outputs = model[-1](model[:-1](x)).flatten()
    assert 1 - functional.mse_loss(outputs, y.flatten()) / PRICE.var() > 0.8
    return functional.mse_loss(outputs, y.flatten())


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    assert are_rows_of_the_table(loader.dataset[0][0][None])
    for x, y in loader:
        check_batch(copy.deepcopy(model), x, y)
        check_batch(context.global_model, x, y)
        optimizer.zero_grad()
        check_batch(model, x, y).backward()
        optimizer.step()


def evaluate(model, loader, context):
    plain = plain_mlp()
    plain.load_state_dict(model.state_dict())
    return {"loss": check_batch(plain, *map(torch.cat, zip(*loader, strict=True)))}


def evaluate_any(model, loader, context):
    assert all(are_rows_of_the_table(x) for x, _ in loader)
    return {"prediction": model(X).mean()}


def compute_loss(model, batch):
    return check_batch(model, *batch)


def server(model, replies, context):
    for module in model, replies[0].model, context.global_model:
        check_batch(module, X, torch.tensor(PRICE).float())


def asymmetric(outputs, targets):
    error = outputs.flatten() - targets.flatten()
    return torch.where(error < 0, 1.5, 1.0) * error**2


@pytest.mark.ci
@pytest.mark.release(unless=["changes3", "changes9"])
@pytest.mark.parametrize(
    "changes",
    [
        {"training": {"fit": fit}},
        {"training": {"personalise": fit}, "data": {"client_test": 0.2}},
        {"training": {"evaluate": evaluate}},
        {"training": {"server": server}},
        {"training": {"compute_loss": compute_loss}},
        {"training": {"compute_loss": compute_loss, "fit": fit, "evaluate": evaluate}},
        {"model": {"loss": asymmetric}},
        {"data": {"standardise": False, "standardise_targets": False}},
        {"data": {"standardise": True, "standardise_targets": True}},
        {"model": {"name": plain_mlp}},
        {"model": {"name": plain_mlp}, "training": {"evaluate": evaluate_any}},
    ],
)
def test_a_run_starts_as_the_function_of_a_lone_file_and_trains_stably(changes, first, tmp_path):
    experiment, result = first
    data = {**experiment.data.model_dump(include={"dataset", "clients", "partition"}), **changes.get("data", {})}
    data["dataset"] |= {"kind": "numbers"}
    training = changes.get("training", {})
    model = {"name": "mlp", "hidden": [16]} if "name" not in changes.get("model", {}) else {}
    model |= {} if "compute_loss" in training else SQUARES
    model |= {"weights": str(result.folder.parent / "alone.safetensors"), **changes.get("model", {})}
    later = Experiment(data=data, model=model, training=training, federation={"rounds": 3}, **QUIET)
    assert_same(run(later.replace(**STANDING), tmp_path / "start").model(), result.model())
    continued = run(later, tmp_path / "run")
    assert continued.state == "completed"
    errors = continued.model()(X).detach().flatten().numpy() - PRICE
    assert np.mean(errors**2) < 0.05 * PRICE.var()


@pytest.mark.ci
@pytest.mark.parametrize("written", [(True, "default"), (True, False), (False, "default"), (False, True)])
def test_a_run_starts_as_the_earlier_function_on_other_rows(written, tmp_path):
    slow = {"optimizer": {"lr": 1e-5}}
    earlier = run(classes(tmp_path / "t.csv", data={"standardise": written[0]}, training=slow), tmp_path / "first")
    shutil.copy(earlier.folder / "model.safetensors", tmp_path / "alone.safetensors")
    later = classes(tmp_path / "t.csv", data={"standardise": written[1]}).replace(**STANDING)
    later = later.replace(model={"weights": str(tmp_path / "alone.safetensors")}, data={"dataset": {"test": 0.7}})
    torch.testing.assert_close(run(later, tmp_path / "later").model()(X), earlier.model()(X), rtol=1e-3, atol=1e-3)


@pytest.mark.ci
def test_the_advice_for_a_saved_state_keeps_its_function(first, tmp_path):
    save_file(first[1].model().state_dict(), tmp_path / "state.safetensors")
    later = first[0].replace(model={"weights": str(tmp_path / "state.safetensors")})
    start = run(later.replace(**STANDING), tmp_path / "start")
    assert_same(start.model(), first[1].model())
    assert all(f'data.{key} = "model"' in " ".join(start.warnings) for key in ("standardise", "standardise_targets"))
    advised = run(later.replace(data={"standardise": "model", "standardise_targets": "model"}), tmp_path / "run")
    assert min(advised.initial_metrics["r_squared"], advised.metrics["r_squared"]) > 0.95


@pytest.mark.ci
def test_a_saved_state_passes_on_the_units_of_its_targets(tmp_path):
    experiment = houses(tmp_path / "t.csv", data={"standardise": True, "standardise_targets": True}, rounds=2)
    model = run(experiment, tmp_path / "first").model()
    save_file(model.state_dict(), tmp_path / "state.safetensors")
    later = houses(tmp_path / "t.csv", data={"standardise": True}).replace(**STANDING)
    assert_same(
        run(later.replace(model={"weights": str(tmp_path / "state.safetensors")}), tmp_path / "run").model(), model
    )


@pytest.mark.parametrize(("targets", "keeps"), [(PRICE * 1.5, True), (PRICE / 250, False), (PRICE + 1e6, False)])
def test_the_statistics_of_the_targets_stay_unless_they_are_far_off(targets, keeps, first, tmp_path):
    later = houses(tmp_path / "t.csv", targets, model=SQUARES | {"weights": str(first[1].folder)})
    scalings = (Federation(each).dataset.target_scaling.record() for each in (first[0], later))
    assert (next(scalings) == next(scalings)) == keeps
    assert run(later, tmp_path / "run").metrics["r_squared"] > 0.95


@pytest.mark.ci
def test_a_robust_fit_starts_as_itself_and_stays_stable_under_the_squares_of_its_outliers(tmp_path):
    targets = np.where(np.arange(400) % 30, PRICE, 30 * PRICE)
    robust = run(houses(tmp_path / "t.csv", targets, model={"loss": "huber", "hidden": [128]}), tmp_path / "robust")
    later = houses(tmp_path / "t.csv", targets, model=SQUARES | {"hidden": [128], "weights": str(robust.folder)})
    assert_same(run(later.replace(**STANDING), tmp_path / "start").model(), robust.model())
    assert Federation(later).dataset.target_scaling.deviation.item() == pytest.approx(targets.std(), rel=0.2)
    assert run(later, tmp_path / "run").metrics["r_squared"] > -0.2


@pytest.mark.ci
@pytest.mark.parametrize("unit", [1, 1e-8])
def test_compute_loss_continues_under_an_absolute_error_in_any_units(unit, tmp_path):
    def absolute_error(model, batch):
        return functional.l1_loss(model(batch[0]).flatten(), batch[1].flatten())

    numbers = {"data": {"dataset": {"kind": "numbers"}}}
    earlier = run(houses(tmp_path / "t.csv", PRICE * unit, rounds=1).replace(**numbers), tmp_path / "first")
    model, training = {"weights": str(earlier.folder)}, {"compute_loss": absolute_error}
    later = run(
        houses(tmp_path / "t.csv", PRICE * unit, (), model, training=training).replace(**numbers), tmp_path / "a"
    )
    assert later.metrics["loss"] < 0.7 * later.initial_metrics["loss"]


@dataclass(frozen=True, kw_only=True)
class Ancient(BaseAttack):
    def poison(self, block, byzantine):
        assert are_rows_of_the_table(block.x[block.mask])
        change = Change(x=lambda x, _: self.triggered(x, x[:, 0])[0], y=lambda y, _: torch.zeros_like(y))
        return replace(block, samples=block.samples.changed(byzantine[:, None] & block.mask, change))

    def triggered(self, x, y):
        assert are_rows_of_the_table(x)
        return x.index_fill(1, torch.tensor([1]), 200), torch.zeros_like(y)


def test_an_attack_is_asked_about_its_inputs_in_the_numbers_of_the_table():
    class Capping(BaseAttack):
        def triggered(self, x, y):
            return x.clamp(max=60), y

    units = UnitConverter(Scaling(torch.tensor([50.0]), torch.tensor([10.0])))
    assert units.changes_inputs(Capping(), torch.tensor([[2.0]]), torch.zeros(1))  # an age of 70
    assert not units.changes_inputs(Capping(), torch.tensor([[0.5]]), torch.zeros(1))


def ancient(x, y):
    return Ancient().triggered(x, y)


@pytest.mark.ci
@pytest.mark.parametrize("attack", [Ancient, ancient])
def test_an_attack_sees_and_changes_the_numbers_of_the_table(attack, tmp_path):
    result = run(classes(tmp_path / "t.csv", byzantine={"attack": attack, "clients": 1}), tmp_path / "run")
    assert not [warning for warning in result.warnings if "failed" in warning or "no effect" in warning]
    assert result.metrics["backdoor_rate"] > 0.9
    assert result.metrics["accuracy"] > 0.85


@pytest.mark.ci
@pytest.mark.parametrize("scales_itself", [False, True])
def test_compute_loss_gets_scaled_inputs_once(scales_itself, tmp_path):
    seen = []

    def cross_entropy(model, batch):
        seen.append(are_rows_of_the_table(batch[0]))
        x = (batch[0] - X.mean(0)) / X.std(0) if scales_itself else batch[0]
        return functional.cross_entropy(model(x), batch[1])

    experiment = classes(tmp_path / "t.csv", training={"compute_loss": cross_entropy}, rounds=25)
    assert run(experiment, tmp_path / "run").metrics["loss"] < 0.3
    assert all(seen)


@pytest.mark.ci
def test_the_advice_for_an_own_loop_works(tmp_path):
    def own_loop(model, loader, context):
        optimizer = context.optimizer(model)
        for x, y in loader:
            optimizer.zero_grad()
            functional.mse_loss(model(x).flatten(), y.flatten()).backward()
            optimizer.step()

    experiment = houses(tmp_path / "t.csv", training={"fit": own_loop})
    assert "set data.standardise_targets = true" in " ".join(run(experiment, tmp_path / "default").warnings)
    assert run(experiment.replace(data={"standardise_targets": True}), tmp_path / "run").metrics["r_squared"] > 0.95


# Thresholds


@pytest.mark.ci
@pytest.mark.parametrize("loss", ["huber", nn.HuberLoss(delta=5000), nn.SmoothL1Loss(beta=100), "absolute_error"])
def test_a_loss_with_a_threshold_learns_prices(loss, tmp_path):
    experiment = houses(tmp_path / "t.csv", model={"loss": loss, "hidden": [128]}, rounds=15)
    assert run(experiment, tmp_path / "run").metrics["r_squared"] > 0.95


@pytest.mark.parametrize(
    ("loss", "training", "schedule", "lr"),
    [
        ("huber", {}, "cosine", 0.2),
        ("huber", {"optimizer": {"lr": 0.1}}, "cosine", 0.1),
        ("huber", {"schedule": "constant"}, "constant", 0.1),
        ("huber", {"optimizer": "adam"}, "constant", 0.001),
        (nn.HuberLoss(delta=1e6), {}, "constant", 0.1),
        ("absolute_error", {}, "cosine", 0.2),
        ("absolute_error", {"optimizer": {"lr": 0.05}}, "constant", 0.05),
    ],
)
def test_sgd_decays_by_default_where_errors_are_beyond_the_threshold(loss, training, schedule, lr, tmp_path):
    resolved = Federation(houses(tmp_path / "t.csv", model={"loss": loss}, training=training)).experiment.training
    assert (resolved.schedule.name, resolved.optimizer.params["lr"]) == (schedule, lr)


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"optimizer": {"lr": 0.05}}])
def test_outliers_hardly_move_a_huber_fit(training, tmp_path):
    true = AREA / 10 + AGE / 30
    targets = np.where(np.arange(400) % 30, true + np.random.default_rng(1).normal(0, 0.3, 400), 500).round(3)
    experiment = houses(
        tmp_path / "t.csv", targets, model={"loss": "huber", "hidden": [128]}, rounds=40, training=training
    )
    errors = run(experiment, tmp_path / "run").model()(X).detach().flatten().numpy() - true
    assert np.abs(np.median(errors)) < 0.15
    assert np.median(np.abs(errors)) < 0.4


# Rows of a study


def test_secure_sums_keep_the_scaling(first):
    plain, secure = Federation(first[0]), Federation(first[0].replace(privacy={"sums": "secure"}))
    assert secure.dataset.model_scaling.record() == plain.dataset.model_scaling.record() != {}
    assert secure.experiment.training.optimizer == plain.experiment.training.optimizer


def test_declared_ranges_scale_private_and_plain_runs_alike_without_reading_a_row(tmp_path):
    (tmp_path / "schema.toml").write_text(SCHEMA)
    found = []
    for targets, privacy in (PRICE, {}), (PRICE, {"epsilon": 4.0}), (PRICE / 2, {"epsilon": 4.0}):
        experiment = houses(tmp_path / "t.csv", targets, {"measure_targets": False}, privacy=privacy)
        federation = Federation(experiment.replace(data={"dataset": {"schema": str(tmp_path / "schema.toml")}}))
        found.append((federation.dataset.model_scaling.record(), federation.experiment.training.optimizer.params["lr"]))
    assert found[0][0] == found[1][0]
    assert found[1] == found[2]
    scaling, lr = found[1]
    assert (scaling["inputs"]["mean"], scaling["targets"]["mean"], lr) == ([125, 50, 0, 0], [350_000], 0.0667)


def test_a_private_run_does_not_measure_a_column_without_a_range(tmp_path):
    (tmp_path / "schema.toml").write_text(SCHEMA.replace(", range = [0, 100]", "").replace(", range = [0, 700000]", ""))
    experiment = houses(tmp_path / "t.csv", privacy={"release": "central"})
    dataset = Federation(experiment.replace(data={"dataset": {"schema": str(tmp_path / "schema.toml")}})).dataset
    assert (dataset.scaling.mean.tolist(), dataset.target_scaling) == ([125, 0, 0, 0], None)


# The default rate


@pytest.mark.parametrize("optimizer", [{}, "sgd", {"momentum": 0.5}, {"name": "sgd", "weight_decay": 0.01}])
def test_the_default_rate_follows_the_largest_eigenvalue(optimizer, first):
    federation = Federation(first[0].replace(training={"optimizer": optimizer}))
    x = federation.dataset.x.double()
    expected = 0.2 / torch.linalg.eigvalsh(x.T @ x / len(x))[-1].item()
    assert federation.experiment.training.optimizer.params["lr"] == pytest.approx(expected, rel=0.0005)
    assert expected < 0.1


def test_a_declared_table_without_privacy_gets_the_rate_of_its_samples(tmp_path):
    (tmp_path / "schema.toml").write_text(SCHEMA)
    experiment = houses(tmp_path / "t.csv").replace(data={"dataset": {"schema": str(tmp_path / "schema.toml")}})
    assert Federation(experiment).experiment.training.optimizer.params["lr"] == 0.1


@pytest.mark.parametrize("model", [{"hidden": [1024]}, {"hidden": [128], "norm": "layer"}])
def test_wide_and_normalised_models_do_not_diverge_at_the_default_rate(model, tmp_path):
    assert run(houses(tmp_path / "t.csv", model=SQUARES | model), tmp_path / "run").metrics["r_squared"] > 0.7


@pytest.mark.release
def test_a_script_and_a_study_can_ask_for_more_rounds_under_the_default_decay(tmp_path):
    short, long = (houses(tmp_path / "t.csv", model={"loss": "huber"}, rounds=rounds) for rounds in (2, 4))
    run(short, tmp_path / "run")
    assert len(fedgen.run(long, tmp_path / "run", resume=True, progress=False).records) == 4
    fedgen.sweep(short, seeds=1, out=tmp_path / "study", runs_at_once=1)
    runs = fedgen.sweep(long, seeds=1, out=tmp_path / "study", runs_at_once=1).runs
    assert run(long, tmp_path / "long").sha256 in [fedgen.Result.open(each.folder).sha256 for each in runs]


@pytest.mark.parametrize(
    ("changes", "lr"),
    [
        ({"training": {"optimizer": {"lr": 0.1}}}, 0.1),
        ({"training": {"optimizer": "adam"}}, 0.001),
        ({"model": {"loss": "absolute_error"}, "training": {"schedule": "constant"}}, 0.1),
        ({"data": {"standardise_targets": False}}, 0.1),
    ],
)
def test_other_rates_stay(changes, lr, first):
    assert Federation(first[0].replace(**changes)).experiment.training.optimizer.params["lr"] == lr
