"""Where FedSyn's replay and the defaults that go with it apply, and that earlier runs and studies keep theirs."""

import os
import sys
import tomllib

import pytest
from paths import ROOT
from released_code import RELEASE, call, extract_code
from torch import nn

import fedgen
from fedgen.federation import Federation
from fedgen.fedsyn.replay import DEFAULT_WEIGHT as REPLAY
from fedgen.migrations.apply_history import complete
from fedgen.server.compare.reading import read_runs
from fedgen.server.compare.table import table_of
from fedgen.server.compare.table_formats import as_text

NEW = {"networks": "classwise_mlp", "latent": 16, "steps": 12, "adam": (3e-3, 0.0, 0.99), "replay": REPLAY}
EARLIER = {"networks": "mlp", "latent": 64, "steps": 20, "adam": (1e-3, 0.5, 0.9), "replay": 0}
CUSTOM = {"generator": "dcgan:plain_generator", "discriminator": "dcgan:plain_critic", "latent": 8}
FEW_CLIENTS = {"clients": 2, "partition": "iid"}
TABLE = {"name": "table", "path": str(ROOT / "examples/patients.csv"), "label": "diabetes"}


class Conditional(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.classes, self.linear = nn.Embedding(10, inputs), nn.Linear(inputs, outputs)

    def forward(self, x, y):
        return self.linear(x.flatten(1) * self.classes(y))


CONDITIONAL = {"generator": Conditional(64, 64), "discriminator": Conditional(64, 1)}


def settings_of(experiment):
    model, training = experiment.model.params, experiment.training
    return {
        "networks": model["networks"]["name"],
        "latent": model["latent"],
        "steps": training.steps,
        "adam": tuple(training.optimizer.params[key] for key in ("lr", "beta1", "beta2")),
        "replay": training.method.params.get("replay", 0),
    }


def resolved_settings(experiment):
    return settings_of(Federation(experiment).experiment)


def method(**parameters):
    return {"training": {"method": {"name": "fedsyn", **parameters}}}


CASES = {
    "by its name": ({}, NEW),
    "the model's name": ({"model": "gan"}, NEW),
    "gossip": ({"federation": {"mode": "gossip"}}, NEW),
    "median": ({"aggregation": {"rule": "median"}}, NEW),
    "local discriminators": (method(sync="generator"), NEW),
    "no replay": (method(replay=0), NEW | {"replay": 0}),
    "a rate": ({"training": {"optimizer": {"name": "adam", "lr": 0.01}}}, NEW | {"adam": (0.01, 0.0, 0.99)}),
    "epochs": ({"training": {"epochs": 1}}, NEW | {"steps": None}),
    "a latent size": ({"model": {"latent": 64}}, NEW | {"latent": 64}),
    "mlp": ({"model": {"networks": "mlp"}}, EARLIER | {"replay": REPLAY}),
    "dcgan28": ({"model": {"networks": "dcgan28"}}, EARLIER | {"networks": "dcgan28", "replay": REPLAY}),
    "class statistics": (
        {"model": {"networks": "gaussian_residual"}},
        EARLIER | {"networks": "gaussian_residual", "latent": 128},
    ),
    "custom and conditional": ({"model": CONDITIONAL}, EARLIER | {"replay": REPLAY}),
    "custom with BatchNorm": (
        {"model": {"networks": "dcgan:Dcgan"}, "data": FEW_CLIENTS},
        EARLIER | {"networks": "dcgan:Dcgan"},
    ),
    "a table": ({"data": {"dataset": TABLE, **FEW_CLIENTS}}, NEW | {"replay": 0}),
    "unconditional": ({"model": {"objective": "unconditional"}}, EARLIER),
    "custom and unconditional": ({"model": CUSTOM, "data": FEW_CLIENTS}, EARLIER | {"latent": 8}),
    "local generators": (method(sync="discriminator"), EARLIER),
    "servergen": ({"training": {"method": "servergen"}}, EARLIER | {"steps": 10}),
    "client-level privacy": ({"privacy": {"epsilon": 8.0}}, EARLIER),
    "sample-level privacy": ({"privacy": {"epsilon": 8.0, "unit": "sample"}}, EARLIER),
    "noise": ({"privacy": {"release": {"name": "central", "multiplier": 0.1}}}, EARLIER),
    "noise by its name": ({"privacy": {"release": "central"}}, EARLIER),
    "secure aggregation": ({"privacy": {"sums": "secure"}}, EARLIER),
}


@pytest.mark.ci
@pytest.mark.parametrize("name", CASES)
def test_the_defaults_follow_the_other_settings(name):
    tables, expected = CASES[name]
    experiment = fedgen.Experiment(**{**tables, "training": {"method": "fedsyn", **tables.get("training", {})}})
    assert resolved_settings(experiment) == expected


@pytest.mark.parametrize(
    ("name", "is_unchanged"),
    [(name, True) for name in ("class statistics", "local generators", "client-level privacy", "secure aggregation")]
    + [("mlp", False), ("by its name", False)],
)
def test_an_experiment_that_never_replays_keeps_its_identity(name, is_unchanged):
    tables = {"training": {"method": "fedsyn"}} | CASES[name][0]
    experiment = fedgen.Experiment(**tables)
    published = experiment.training.method.model_dump() | {"replay": 0.0}
    earlier = fedgen.Experiment(**tables | {"training": {"method": published}})
    assert (experiment.identity == earlier.identity) == is_unchanged


@pytest.mark.ci
def test_a_table_marks_a_run_that_replays_by_default(tmp_path):
    for name, parameters in {"default": {}, "published": {"replay": 0}}.items():
        training = {**method(judged=20, classifiers=["knn"], **parameters)["training"], "steps": 1}
        tables = {"data": FEW_CLIENTS, "federation": {"rounds": 1}, "tracking": {"report": False}}
        fedgen.run(fedgen.Experiment(**tables, training=training, runtime={"backend": "serial"}), tmp_path / name)

    def describe(*names):
        return as_text(table_of(read_runs([tmp_path / name for name in names])))

    assert "FedSyn variant (replay 3" in describe("default")
    assert "variant" not in describe("published")
    assert "auto (variant)" in describe("default", "published")


def test_a_changed_experiment_gets_the_defaults_of_its_new_settings():
    experiment = fedgen.Experiment(training={"method": "fedsyn"})
    assert resolved_settings(experiment.replace(training={"method": "servergen"})) == EARLIER | {"steps": 10}
    assert resolved_settings(experiment.replace(privacy={"epsilon": 8.0})) == EARLIER


def test_the_row_of_the_small_study_has_the_defaults():
    study = tomllib.loads((ROOT / "examples/papers/fedsyn-small.toml").read_text())
    (row,) = [row for row in study["sweep"]["list"] if row["label"] == "fedgen's default"]
    training = study["training"] | row["training"]
    for key in ("method", "optimizer"):
        training[key] = study["training"][key] | row["training"][key]
    training["optimizer"]["lr"] = 3e-3  # the only rate that the study does not skip for this row
    experiment = fedgen.Experiment(model=study["model"] | row["model"], training=training)
    default = fedgen.Experiment(training={"method": "fedsyn"})
    assert settings_of(experiment) == settings_of(default)
    assert experiment.training.method.params["ema"] == default.training.method.params["ema"]
    assert row["federation"]["rounds"] == default.federation.rounds


SCRIPT = """
import fedgen

def experiment(rounds):
    return fedgen.Experiment(
        data={"clients": 2},
        training={"method": {"name": "fedsyn", "judged": 20, "classifiers": ["knn"]}, "batch_size": 4},
        federation={"rounds": rounds},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )

if __name__ == "__main__":
    fedgen.run(experiment(1), "run")
    fedgen.sweep(experiment(1), seeds=1, out="study")
"""


@pytest.mark.ci
def test_a_run_and_a_study_of_the_last_release_continue_with_their_defaults(tmp_path, tmp_path_factory):
    code = extract_code(RELEASE, tmp_path_factory)
    call(sys.executable, "-c", SCRIPT, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(code)})
    exec(SCRIPT, script := {"__name__": "script"})
    stored = {path: path.read_bytes() for path in tmp_path.glob("study/**/metrics.jsonl")}
    assert len(stored) == 1

    result = fedgen.run(script["experiment"](2), tmp_path / "run", resume=True)
    assert (result.state, len(result.records)) == ("completed", 2)
    resolved = fedgen.load_experiment(tmp_path / "run/resolved.toml")
    assert resolved.training.engine == "stacked"
    assert settings_of(resolved) == EARLIER

    fedgen.sweep(script["experiment"](1), seeds=2, out=tmp_path / "study")
    assert {path: path.read_bytes() for path in stored} == stored
    configs = (complete(tomllib.loads(path.read_text())) for path in tmp_path.glob("study/**/resolved.toml"))
    assert [settings_of(fedgen.Experiment(**config)) for config in configs] == [EARLIER] * 2
