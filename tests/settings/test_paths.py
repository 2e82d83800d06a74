"""Every setting that is a path takes a `Path`, and one that names a run takes its `Result`."""

import gc
from pathlib import Path
from typing import get_args

import pytest
from plain_methods import CLASSES, SignalCritic, SignalGenerator, batches, completed, experiment_of
from pydantic import BaseModel
from torch import nn

import fedgen
from fedgen import registry
from fedgen.custom.naming import by_name
from fedgen.files.keys import get, put
from fedgen.settings.choice import Choice


def contains(annotation, kind):
    return annotation is kind or any(contains(each, kind) for each in get_args(annotation))


def text_keys(model, prefix=""):
    """Yield the dotted keys of a section that take any text."""
    for name, field in model.model_fields.items():
        is_section = isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel)
        if is_section and field.annotation is not Choice:
            yield from text_keys(field.annotation, f"{prefix}{name}.")
        elif name != "params" and contains(field.annotation, str):
            yield prefix + name


def outcome(tables):
    try:
        return fedgen.Experiment(**tables).model_dump()
    except fedgen.SettingError as error:
        return str(error)


@pytest.mark.all_cases
@pytest.mark.parametrize("key", [*text_keys(fedgen.Experiment)])
def test_a_path_counts_as_its_text_in_every_section(key):
    assert outcome(put({}, key, Path("some/folder"))) == outcome(put({}, key, "some/folder"))


@pytest.mark.all_cases
@pytest.mark.parametrize("kind", registry.HOMES)
def test_a_path_counts_as_its_text_in_every_component(kind):
    """Whichever table holds a component, its parameters reach validation as text, also in lists."""
    for name, member in registry.members(kind).items():
        for key in text_keys(registry.parameters(member)):
            given = {"name": name, key: Path("some/file"), "several": [Path("a/b")]}
            assert by_name({"table": {kind: [given]}}, []) == {
                "table": {kind: [{"name": name, key: "some/file", "several": ["a/b"]}]}
            }


def test_the_schema_has_the_known_paths():
    paths = {"model.weights", "data.synthetic.generator", "virtual_time.trace", "runtime.data_dir"}
    assert paths <= {*text_keys(fedgen.Experiment)}
    experiment = fedgen.Experiment(data={"dataset": {"name": "features", "path": Path("own.npz")}})
    assert get(experiment.model_dump(), "data.dataset.path") == "own.npz"


def test_a_folder_without_a_slash_is_no_name_of_a_component():
    assert by_name({"model": {"name": Path("mlp")}}, []) == {"model": {"name": "./mlp"}}


@pytest.mark.extra
def test_stages_chain_by_their_results(tmp_path):
    clients, test = batches((2, 8))
    model = {"name": "gan", "generator": SignalGenerator(), "discriminator": SignalCritic(), "latent": 6}
    training = {"method": {"name": "fedsyn", "classifiers": []}, "steps": 1}
    first = completed(experiment_of(clients, test, model=model, training=training), tmp_path / "first")
    classifier = {"name": nn.Sequential(nn.Flatten(), nn.Linear(16, CLASSES))}
    experiment = experiment_of(clients, test, model=classifier, data={"synthetic": {"generator": first, "samples": 30}})
    experiment = experiment.replace(federation={"rounds": 1})
    del first
    gc.collect()  # the experiment keeps the objects of the first stage
    second = completed(experiment, tmp_path / "second")
    third = completed(experiment_of(clients, test, model=classifier | {"weights": second}), tmp_path / "third")
    assert third.initial_metrics["loss"] == pytest.approx(second.metrics["loss"])
