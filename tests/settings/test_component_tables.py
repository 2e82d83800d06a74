"""A component's table without a name changes the component that is there, or that would be the default."""

import pytest

from fedgen import Experiment, load_experiment

ADAM = {"name": "adam", "lr": 0.01, "weight_decay": 0.1}


def optimizer_of(experiment):
    optimizer = experiment.training.optimizer
    return optimizer.name, optimizer.params["lr"], optimizer.params["weight_decay"]


def test_replace_keeps_the_component_and_its_other_parameters():
    experiment = Experiment(training={"optimizer": ADAM})
    assert optimizer_of(experiment.replace(training={"optimizer": {"lr": 0.5}})) == ("adam", 0.5, 0.1)


@pytest.mark.parametrize("name", ["adam", "sgd"])
def test_a_table_with_a_name_replaces_the_component_whole(name):
    experiment = Experiment(training={"optimizer": ADAM})
    assert optimizer_of(experiment.replace(training={"optimizer": {"name": name, "lr": 0.5}})) == (name, 0.5, 0.0)


def test_an_override_keeps_the_component_of_the_file(tmp_path):
    path = tmp_path / "experiment.toml"
    path.write_text('[training]\noptimizer = { name = "adam", weight_decay = 0.1 }\n')
    assert optimizer_of(load_experiment(path, {"training.optimizer": {"lr": 0.5}})) == ("adam", 0.5, 0.1)


@pytest.mark.parametrize(
    ("table", "key", "component", "change"),
    [
        ("data", "partition", {"name": "shards"}, {"per_client": 3}),
        ("federation", "server_optimizer", {"name": "adam"}, {"lr": 0.5}),
        ("aggregation", "rule", {"name": "flag"}, {"form": "weighted"}),
    ],
)
def test_every_kind_of_component_follows_the_rule(table, key, component, change):
    changed = Experiment(**{table: {key: component}}).replace(**{table: {key: change}})
    assert changed.identity == Experiment(**{table: {key: component | change}}).identity


def test_a_table_changes_the_default_of_the_method():
    experiment = Experiment(model="gan", training={"method": "fedsyn", "optimizer": {"lr": 0.5}})
    assert optimizer_of(experiment)[:2] == ("adam", 0.5)
