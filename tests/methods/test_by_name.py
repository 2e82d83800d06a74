"""Each of the five methods runs by its name alone, and advice names the cause if a model does not learn."""

import json

import pytest
import torch
from messages import missing
from saved_models import save_models
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.migrations import apply_history
from fedgen.server.store.stored_run import StoredRun

METHODS = {
    "fedsyn": {"training": {"method": "fedsyn"}},
    "servergen": {"training": {"method": "servergen"}},
    "ggeur": {"training": {"wrappers": ["ggeur"]}},
    "spsa": {"training": {"method": "spsa"}},
    "flag": {"aggregation": {"rule": "flag"}},
    "variance_correction": {"aggregation": {"wrappers": ["variance_correction"]}, "federation": {"mode": "gossip"}},
}
GANS = ("fedsyn", "servergen")


def vectors(scale=1.0, classes=4, features=16):
    generator = torch.Generator().manual_seed(0)
    y = torch.arange(480) % classes
    x = scale * (
        2 * torch.randn(classes, features, generator=generator)[y] + torch.randn(480, features, generator=generator)
    )
    return {"train": TensorDataset(x[:360], y[:360]), "test": TensorDataset(x[360:], y[360:]), "clients": 4}


def head(classes=4, features=16):
    return nn.Sequential(nn.Linear(features, 32), nn.ReLU(), nn.Linear(32, classes))


def run(folder, rounds=2, **tables):
    tables["federation"] = {"rounds": rounds, **tables.get("federation", {})}
    experiment = fedgen.Experiment(runtime={"backend": "serial"}, tracking={"report": False}, **tables)
    return fedgen.run(experiment, folder / "run", progress=False)


def notes_of(result):
    return (result.folder / "events.jsonl").read_text() + (result.folder / "environment.json").read_text()


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = save_models(tmp_path_factory.mktemp("models"))
    (folder / "distilbert" / "modules.json").write_text(json.dumps([]))  # which marks a sentence encoder
    return folder


def texts(models):
    path = str(models / "texts.csv")
    return {"dataset": {"name": "tokenised", "train": path, "test": path, "label": "three"}, "clients": 3}


def table(folder):
    rows = [f"{20 + row % 50},{'ab'[row % 2]},{'xy'[row % 3 == 0]}" for row in range(200)]
    (folder / "people.csv").write_text("\n".join(["age,kind,label", *rows]))
    return {"dataset": {"name": "table", "path": str(folder / "people.csv"), "label": "label"}, "clients": 4}


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "fedsyn-custom",
        "servergen-vectors",
        "servergen-table",
        "ggeur-table",
        "flag-built-in",
        "spsa-pretrained",
        "variance_correction-pretrained",
    ]
)
@pytest.mark.parametrize(
    ("method", "case"),
    [(method, case) for method in METHODS for case in ("built-in", "vectors", "table", "custom")]
    + [
        pytest.param(method, "pretrained", marks=pytest.mark.needs("hub"))
        for method in ("spsa", "flag", "variance_correction")
    ],
)
def test_a_method_runs_by_its_name(method, case, tmp_path, request):
    tables = {"data": table(tmp_path) if case == "table" else {"clients": 4} if case == "built-in" else vectors()}
    if case == "custom":
        pair = {"generator": nn.Linear(64, 16), "discriminator": nn.Linear(16, 1)}
        tables["model"] = pair if method in GANS else head()
    if case == "pretrained":
        models = request.getfixturevalue("models")
        tables = {"data": texts(models), "model": str(models / "distilbert")}
    result = run(tmp_path, **tables, **METHODS[method])
    assert (result.state, result.rounds) == ("completed", 2)
    if method in GANS and case != "custom":
        assert StoredRun(result.folder).config["model"]["output"] == ("unit" if case == "built-in" else "linear")


@pytest.mark.parametrize(("model", "start"), [("logistic", "ridge"), ("mlp", "none")])
def test_ggeur_starts_from_the_ridge_head_where_it_can(model, start, tmp_path):
    result = run(tmp_path, data=vectors(), model=model, **METHODS["ggeur"])
    assert StoredRun(result.folder).config["training"]["wrappers"][0]["start"] == start
    assert ("start = 'none'" in notes_of(result)) == (start == "none")


def test_a_written_start_that_the_model_cannot_take_is_refused(tmp_path):
    with pytest.raises(fedgen.SettingError, match="start = 'ridge'"):
        run(tmp_path, data=vectors(), training={"wrappers": [{"name": "ggeur", "start": "ridge"}]})


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
def test_a_rule_implies_that_spsa_shares_its_directions(mode, tmp_path):
    result = run(tmp_path, data=vectors(), federation={"mode": mode}, **METHODS["spsa"], **METHODS["flag"])
    assert result.state == "completed"
    assert StoredRun(result.folder).config["training"]["method"]["shared"]
    with_rule = fedgen.Experiment(**METHODS["spsa"], **METHODS["flag"])
    assert not with_rule.replace(aggregation={"rule": "mean"}).training.method.params["shared"]


def test_a_private_run_does_not_choose_its_output_by_the_samples(tmp_path):
    with pytest.raises(fedgen.SettingError, match=r"model\.output"):
        run(tmp_path, data=vectors(), privacy={"epsilon": 8.0}, **METHODS["fedsyn"])


def test_a_gan_is_evaluated_less_often_unless_the_user_or_a_stored_study_says_otherwise():
    experiment = fedgen.Experiment(**METHODS["fedsyn"])
    assert (experiment.model.name, experiment.federation.evaluate_every) == ("gan", "auto")
    assert experiment.replace(federation={"evaluate_every": 1}).federation.evaluate_every == 1
    assert experiment.replace(training={"method": "sgd"}) == fedgen.Experiment()
    stored = experiment.replace(federation={"evaluate_every": 1}).model_dump()
    kept = apply_history.with_earlier_defaults(experiment.model_dump(), apply_history.earlier_defaults(stored, ()))
    assert kept["federation"]["evaluate_every"] == 1


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["star", "gossip"])
@pytest.mark.parametrize("standardise", [False, True])
def test_tiny_inputs_get_the_advice_to_standardise(mode, standardise, tmp_path):
    data = {**vectors(scale=0.001), "standardise": standardise, "partition": "iid"}
    result = run(tmp_path, rounds=5, data=data, model=head(), federation={"mode": mode})
    assert ("data.standardise" in result.message) != standardise
    assert (result.metrics["accuracy"] > 0.8) == standardise


@pytest.mark.ci
def test_spsa_whose_loss_rises_on_tiny_inputs_gets_the_advice_to_standardise(tmp_path):
    result = run(tmp_path, rounds=12, data=vectors(scale=0.001), model=head(), **METHODS["spsa"])
    assert not missing(result.message, "has risen", "data.standardise")


def test_inputs_of_unequal_sizes_get_the_advice_to_standardise(tmp_path):
    data = vectors(scale=torch.tensor([0.001] * 15 + [1.0]))
    for split in ("train", "test"):
        data[split].tensors[0][:, -1].normal_(0, 5)
    result = run(tmp_path, rounds=5, data=data, model=head())
    assert not missing(result.message, "unequal sizes", "data.standardise")


@pytest.mark.ci
@pytest.mark.needs("hub")
@pytest.mark.parametrize(("trained", "is_advised"), [("all", True), ("head", False)])
def test_spsa_says_that_its_rate_for_all_weights_is_low(trained, is_advised, models, tmp_path):
    result = run(
        tmp_path, data=texts(models), model={"name": str(models / "bert"), "trained": trained}, **METHODS["spsa"]
    )
    assert ("far too low" in notes_of(result)) == is_advised
