"""Every setting that is a path takes a `Path`, and one that names a run takes its `Result`."""

import gc
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

import pytest
from plain_methods import CLASSES, SignalCritic, SignalGenerator, batches, completed, experiment_of
from pydantic import BaseModel, ValidationError
from torch import nn

import fedgen
from fedgen import registry
from fedgen.custom.object_names import replace_objects_by_names
from fedgen.files.keys import get, put
from fedgen.settings.choice import Choice
from fedgen.settings.sections import DataSection, ModelSection, SyntheticSection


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


@pytest.mark.parametrize("key", [*text_keys(fedgen.Experiment)])
def test_a_path_counts_as_its_text_in_every_section(key):
    assert outcome(put({}, key, Path("some/folder"))) == outcome(put({}, key, "some/folder"))


@pytest.mark.parametrize("kind", registry.HOMES)
def test_a_path_counts_as_its_text_in_every_component(kind):
    """Whichever table holds a component, its parameters reach validation as text, also in lists."""
    for name, member in registry.members(kind).items():
        for key in text_keys(registry.parameters(member)):
            given = {"name": name, key: Path("some/file"), "several": [Path("a/b")]}
            assert replace_objects_by_names({"table": {kind: [given]}}, []) == {
                "table": {kind: [{"name": name, key: "some/file", "several": ["a/b"]}]}
            }


@pytest.mark.parametrize("key", [*text_keys(fedgen.Experiment)])
def test_a_path_counts_as_its_text_in_every_section_object(key):
    table, _, rest = key.partition(".")
    section = fedgen.Experiment.model_fields[table].annotation

    def built(value):
        try:
            return section(**put({}, rest, value))
        except ValidationError as error:
            return str(error)

    assert built(Path("some/folder")) == built("some/folder")


def test_section_objects_take_paths():
    experiment = fedgen.Experiment(
        model=ModelSection(weights=Path("earlier")),
        data=DataSection(dataset={"name": "features", "path": Path("own.npz")}),
    )
    assert (experiment.model.weights, experiment.data.dataset.params["path"]) == ("earlier", "own.npz")
    assert ModelSection(name=Path("mlp")).name == "./mlp"


def expect_paths(*values):
    assert set(values) == {Path("some/file")}


def path_rule(updates, file: Path, files: list[Path] | None, text: str | Path):
    expect_paths(file, *files)
    assert text == "some/file"
    return updates.mean(0)


def path_loss(model, batch, file: Path):
    expect_paths(file)
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def path_model(file: Path = Path("default"), other: Path = Path("some/file")):
    expect_paths(file, other)
    return nn.Linear(4, CLASSES)


def path_data(file: Path = Path("default")):
    expect_paths(file)
    return [*zip(*batches((4,))[1], strict=True)] * 4


@dataclass
class PathSchedule:
    file: Path
    other: Path = Path("some/file")

    def factor(self, round):
        expect_paths(self.file, self.other)
        return 1.0


@pytest.mark.ci
def test_custom_code_gets_the_paths_that_it_declares(tmp_path):
    file = Path("some/file")
    experiment = fedgen.Experiment(
        data={"dataset": {"name": path_data, "file": file}, "clients": 2, "partition": "iid"},
        model={"name": path_model, "file": file},
        training={"compute_loss": {"name": path_loss, "file": file}, "schedule": {"name": PathSchedule, "file": file}},
        aggregation={"rule": {"name": path_rule, "file": "some/file", "files": [file], "text": file}},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": tmp_path},
        tracking={"report": False},
    )
    assert fedgen.run(experiment, tmp_path / "run").state == "completed"


def test_the_schema_has_the_known_paths():
    paths = {"model.weights", "data.synthetic.generator", "virtual_time.trace", "runtime.data_dir"}
    assert paths <= {*text_keys(fedgen.Experiment)}
    experiment = fedgen.Experiment(data={"dataset": {"name": "features", "path": Path("own.npz")}})
    assert get(experiment.model_dump(), "data.dataset.path") == "own.npz"


def test_a_folder_without_a_slash_is_no_name_of_a_component():
    assert replace_objects_by_names({"model": {"name": Path("mlp")}}, []) == {"model": {"name": "./mlp"}}


@pytest.mark.release
@pytest.mark.parametrize("table", [dict, SyntheticSection])
def test_stages_chain_by_their_results(table, tmp_path):
    clients, test = batches((2, 8))
    model = {"name": "gan", "generator": SignalGenerator(), "discriminator": SignalCritic(), "latent": 6}
    training = {"method": {"name": "fedsyn", "classifiers": []}, "steps": 1}
    first = completed(experiment_of(clients, test, model=model, training=training), tmp_path / "first")
    classifier = {"name": nn.Sequential(nn.Flatten(), nn.Linear(16, CLASSES))}
    experiment = experiment_of(clients, test, model=classifier, data={"synthetic": table(generator=first, samples=30)})
    experiment = experiment.replace(federation={"rounds": 1})
    del first
    gc.collect()  # the experiment keeps the objects of the first stage
    second = completed(experiment, tmp_path / "second")
    third = completed(experiment_of(clients, test, model=classifier | {"weights": second}), tmp_path / "third")
    assert third.initial_metrics["loss"] == pytest.approx(second.metrics["loss"])
