"""Runs, exports and pickled modules of version 0.10, whose scaling was outside the weights, keep their outputs."""

import pickle
import shutil
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from stored_runs import STORED
from stored_scaling import CASES, experiment_of

import fedgen

HOME = STORED / "424ba8fc" / "scaling"
OUTPUTS = dict(np.load(HOME / "outputs.npz"))
X = torch.from_numpy(OUTPUTS["x"])


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    shutil.copytree(HOME, tmp_path, dirs_exist_ok=True)
    for path in (*tmp_path.rglob("*.toml"), *tmp_path.rglob("environment.json"), *tmp_path.rglob("study.json")):
        path.write_text(path.read_text().replace("/stored", str(tmp_path)))
    return tmp_path


def assert_gives(module, name):
    np.testing.assert_allclose(module(X).detach(), OUTPUTS[name], rtol=1e-3, atol=1e-4)


@pytest.mark.ci
@pytest.mark.parametrize("case", CASES)
def test_a_run_gives_the_same_outputs_and_resumes_as_in_the_release(case, home):
    assert_gives(fedgen.Result.open(home / case).model(), case)
    resumed = fedgen.resume(home / case, rounds=8, progress=False)
    if case == "huber":
        assert "the threshold of the loss was in standard deviations" in " ".join(resumed.warnings)
    else:
        assert_gives(resumed.model(), f"{case} resumed")


@pytest.mark.parametrize("case", ["default_rate", "huber"])
def test_an_unchanged_script_continues_a_run_at_its_rate(case, home):
    resumed = fedgen.resume(home / case, experiment=experiment_of(home, case), rounds=8, progress=False)
    training = fedgen.load_experiment(resumed.folder / "resolved.toml").training
    assert (training.optimizer.params["lr"], training.schedule.name) == (0.1, "constant")


@pytest.mark.parametrize("case", ["classes", "prices"])
def test_a_pickled_module_gives_the_same_outputs(case):
    assert_gives(pickle.loads((HOME / f"{case}.pickle").read_bytes()), case)


@pytest.mark.ci
def test_an_export_predicts_as_before_and_a_run_exports_again(home):
    for export in home / "prices_export", fedgen.export(home / "prices", home / "again"):
        values = fedgen.predict(export, home / "data" / "houses.csv").values
        np.testing.assert_allclose(values[: len(X)].ravel(), OUTPUTS["prices"].ravel(), rtol=1e-5)


@pytest.mark.parametrize(
    ("start", "data"),
    [
        ("classes", {}),
        ("classes_export", {}),
        ("prices", {}),
        ("prices_export", {}),
        ("written", {}),
        ("prices", {"standardise": False, "standardise_targets": False}),
        ("prices", {"standardise": True, "standardise_targets": True}),
    ],
)
def test_a_new_run_starts_as_the_stored_function(start, data, home):
    case = start.removesuffix("_export")
    experiment = experiment_of(home, case.replace("written", "prices"), rounds=1)
    experiment = experiment.replace(model={"weights": start}, data=data, training={"optimizer": {"lr": 1e-20}})
    assert_gives(fedgen.run(experiment, home / "new", progress=False).model(), case)


@pytest.mark.ci
@pytest.mark.parametrize("written", [False, True])
@pytest.mark.parametrize(
    "tables",
    [{"model": {"trained": "head"}}, {"training": {"method": "spsa"}}, {}],
    ids=["frozen", "spsa", "all"],
)
def test_written_settings_keep_the_stored_function_on_other_rows(tables, written, home):
    lines = (home / "data" / "houses.csv").read_text().splitlines()
    small = [line for line in lines[1:] if float(line.split(",")[0]) < 125]
    (home / "data" / "houses.csv").write_text("\n".join([lines[0], *small]))
    data = {"standardise": written, "standardise_targets": written}
    experiment = experiment_of(home, "prices", rounds=1).replace(model={"weights": "prices"}, data=data)
    experiment = experiment.replace(training={"optimizer": {"lr": 1e-20}}).replace(**tables)
    assert_gives(fedgen.run(experiment, home / "new", progress=False).model(), "prices")


def test_a_run_from_stored_weights_improves_on_them_at_their_rate_if_the_scaling_is_written_false(home):
    data = {"standardise": False, "standardise_targets": False}
    experiment = experiment_of(home, "prices").replace(model={"weights": "prices"}, data=data)
    result = fedgen.run(experiment, home / "new", progress=False)
    assert result.metrics["r_squared"] > fedgen.Result.open(home / "prices").metrics["r_squared"] + 0.1


@pytest.mark.ci
def test_a_stored_run_that_ignored_the_scaling_of_its_weights_warns_of_that(home):
    experiment = experiment_of(home, "unscaled", rounds=7)
    resumed = fedgen.run(experiment, home / "unscaled", resume=True, progress=False)
    assert "did not take the scaling of model.weights" in " ".join(resumed.warnings)
    assert "model.weights" not in " ".join(fedgen.resume(home / "continued", rounds=7, progress=False).warnings)


def with_another_seed(home, case):
    """Python 3.11 has stored these studies, so the values that custom code reads cannot be compared."""
    with pytest.warns(UserWarning, match="Python recorded them") if "own_loss" in case else nullcontext():
        return fedgen.sweep(experiment_of(home, case), seeds=2, out=home / f"{case}_study", runs_at_once=1)


@pytest.mark.ci
@pytest.mark.parametrize(("case", "standardise"), [("default_rate", "model"), ("own_loss", False)])
def test_a_stored_study_keeps_its_run_and_its_defaults(case, standardise, home):
    (stored,) = (home / f"{case}_study" / "runs").iterdir()
    study = with_another_seed(home, case)
    assert study.runs[0].folder == stored
    added = fedgen.load_experiment(study.runs[1].folder / "resolved.toml")
    assert (added.data.standardise, added.training.optimizer.params["lr"]) == (standardise, 0.1)
    assert len(study.table().rows) == 1


@pytest.mark.ci
@pytest.mark.parametrize("case", ["unscaled", "continued", "continued_own_loss", "from_unscaled"])
def test_a_stored_study_from_earlier_weights_takes_another_seed_in_the_same_row(case, home):
    (stored,) = (home / f"{case}_study" / "runs").iterdir()
    study = with_another_seed(home, case)
    assert study.runs[0].folder == stored
    assert len(study.table().rows) == 1


@pytest.mark.ci
def test_weights_without_the_frozen_layers_of_their_run_are_refused_with_a_remedy(home):
    experiment = experiment_of(home, "continued", rounds=1)
    head = fedgen.run(experiment.replace(model={"save_trained_only": True}), home / "head", progress=False)
    unchanged = experiment.replace(training={"optimizer": {"lr": 1e-20}})
    with pytest.raises(fedgen.SettingError, match=r"only the trained tensors.*prices.*fedgen export"):
        fedgen.run(unchanged.replace(model={"weights": "head"}), home / "refused", progress=False)
    export = fedgen.export(head.folder, home / "whole")
    result = fedgen.run(unchanged.replace(model={"weights": str(export)}), home / "new", progress=False)
    torch.testing.assert_close(result.model()(X), head.model()(X))
