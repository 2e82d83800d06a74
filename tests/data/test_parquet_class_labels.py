"""A Parquet file of Hugging Face keeps the class names and the missing label -1 of its `ClassLabel`."""

import json
from pathlib import Path

import pytest
import torch

import fedgen
from fedgen.data.language.texts import Tokenizer
from fedgen.data.preparation import read_labelled
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.server.run.trained.trained_model import read_preparation

pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")


class Letters(Tokenizer):
    def names(self, folder):
        return tuple(map(chr, range(128)))

    def encode(self, texts, folder):
        return ([*text.encode()] for text in texts)


NAMES = ["none", "mild", "severe"]
DATASETS = {
    "text": lambda path: {"name": "tokenised", "train": path, "label": "label", "tokenizer": Letters, "length": 4},
    "table": lambda path: {"name": "table", "path": path, "label": "label", "ignore": ["text"]},
}
each_dataset = pytest.mark.parametrize("name", DATASETS)


def save(path, names=NAMES, unlabelled=10):
    """Save 60 labelled rows, whose text and size tell their class, with the metadata that `datasets` writes."""
    classes = [NAMES[row % 3] for row in range(60 + unlabelled)]
    columns = {
        "text": [f"{name} pain" for name in classes],
        "size": [NAMES.index(name) + row / 1000 for row, name in enumerate(classes)],
        "label": [names.index(name) for name in classes[:60]] + [-1] * unlabelled,
    }
    features = {"text": {"dtype": "string", "_type": "Value"}, "label": {"names": names, "_type": "ClassLabel"}}
    pq.write_table(pa.table(columns, metadata={"huggingface": json.dumps({"info": {"features": features}})}), path)
    return str(path)


class Linear(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 3)

    def forward(self, x):
        return super().forward(x[:, :1].float())


def experiment(dataset, **tables):
    tables = {"model": {"name": Linear}, "federation": {"rounds": 1}, "runtime": {"backend": "serial"}} | tables
    return fedgen.Experiment(data={"dataset": dataset, "clients": 2, "partition": "iid"}, **tables)


@pytest.mark.parametrize("has_schema", [False, True])
def test_a_class_that_is_named_minus_one_is_a_class(has_schema, tmp_path, monkeypatch):
    names = ["-1", "0", "1"]
    monkeypatch.setitem(globals(), "NAMES", names)
    path = save(tmp_path / "signs.parquet", names)
    dataset = DATASETS["table"](path)
    if has_schema:
        (tmp_path / "schema.toml").write_text(str(draft_schema(Path(path), label="label")))
        dataset = {"name": "table", "path": path, "label": "label", "schema": str(tmp_path / "schema.toml")}
    result = fedgen.run(experiment(dataset, model="logistic"), tmp_path / "run", progress=False)
    loaded = fedgen.load_data(experiment(dataset))
    assert [*loaded.classes] == names
    assert torch.cat([loaded.y, loaded.test_y]).bincount().tolist() == [20, 20, 20]
    preparation = read_preparation(result.folder, experiment(dataset))
    assert read_labelled(preparation, Path(path), tmp_path).y.bincount().tolist() == [20, 20, 20]


def labels_by_input(dataset):
    inputs = dataset.x.floor() if dataset.schema else dataset.x
    return {(*x.tolist(), y) for x, y in zip(inputs, dataset.y.tolist(), strict=True)}


@each_dataset
def test_the_classes_have_their_names_and_order_and_unlabelled_rows_are_left_out(tmp_path, name):
    dataset = fedgen.load_data(experiment(DATASETS[name](save(tmp_path / "pain.parquet"))))
    assert dataset.classes == tuple(NAMES)
    assert len(dataset.y) + len(dataset.test_y) == 60
    assert any("10 of 70 samples have the label -1" in remark for remark in dataset.remarks)


@each_dataset
def test_the_files_of_clients_are_joined_by_name(tmp_path, name):
    paths = [save(tmp_path / "a.parquet"), save(tmp_path / "b.parquet", NAMES[::-1])]
    dataset = fedgen.load_data(experiment(DATASETS[name](paths)))
    assert dataset.classes == tuple(NAMES)
    assert len(labels_by_input(dataset)) == 3


@each_dataset
def test_a_regression_gets_the_numbers_of_the_labelled_rows(tmp_path, name):
    dataset = DATASETS[name](save(tmp_path / "pain.parquet")) | {"kind": "numbers"}
    loaded = fedgen.load_data(experiment(dataset, model={"name": Linear, "loss": "mse"}))
    assert len(loaded.y) + len(loaded.test_y) == 60
    assert len(loaded.y.unique()) == 3


@pytest.mark.parametrize(("name", "reading"), [("text", 5), ("table", 7)])
def test_a_stored_run_keeps_the_classes_of_its_weights(tmp_path, name, reading):
    dataset = DATASETS[name](save(tmp_path / "pain.parquet")) | {"reading": reading}
    assert fedgen.load_data(experiment(dataset)).classes == ("-1", "0", "1", "2")


@each_dataset
def test_a_test_file_without_labels_is_refused(tmp_path, name):
    test = save(tmp_path / "test.parquet")
    pq.write_table(pq.read_table(test).slice(60), test)
    with pytest.raises(fedgen.SettingError, match=r"test\.parquet: all 10 samples have the label -1"):
        fedgen.load_data(experiment(DATASETS[name](save(tmp_path / "pain.parquet")) | {"test": test}))


def test_a_test_file_declares_the_classes_of_a_csv_file(tmp_path):
    rows = [f"pain,{row % 3}.{row},{NAMES[row % 3]}" for row in range(30)]
    (tmp_path / "pain.csv").write_text("\n".join(["text,size,label", *rows]))
    table = DATASETS["table"](str(tmp_path / "pain.csv")) | {"test": save(tmp_path / "test.parquet")}
    dataset = fedgen.load_data(experiment(table))
    assert (dataset.classes, dataset.test_y.tolist()) == (tuple(NAMES), [0, 1, 2] * 20)


def test_generated_rows_have_the_names_of_the_classes(tmp_path):
    dataset = fedgen.load_data(experiment(DATASETS["table"](save(tmp_path / "pain.parquet"))))
    assert [column.categories for column in dataset.schema.columns if column.role == "target"] == [tuple(NAMES)]


def with_schema(folder, categories=NAMES):
    columns = f'size = {{ type = "number" }}\nlabel = {{ type = "category", categories = {json.dumps(categories)} }}'
    (folder / "pain.toml").write_text(f"[columns]\n{columns}\n")
    return {"schema": str(folder / "pain.toml")}


@pytest.mark.parametrize("categories", [NAMES, ["0", "1", "2"]])
def test_a_schema_declares_the_names_or_the_numbers_of_the_classes(tmp_path, categories):
    table = DATASETS["table"](save(tmp_path / "pain.parquet")) | {"test": save(tmp_path / "test.parquet")}
    dataset = fedgen.load_data(experiment(table | with_schema(tmp_path, categories)))
    assert dataset.classes == tuple(categories)
    assert dataset.y.tolist() == dataset.test_y.tolist() == [0, 1, 2] * 20


def test_a_drafted_schema_has_the_names_of_the_classes(tmp_path):
    path = save(tmp_path / "pain.parquet")
    assert {*draft_schema(Path(path)).columns["label"][0]["categories"]} == {*NAMES}


@pytest.mark.parametrize(("name", "has_schema"), [("text", False), ("table", False), ("table", True)])
def test_a_participant_may_number_the_classes_differently(tmp_path, name, has_schema):
    dataset = DATASETS[name](save(tmp_path / "pain.parquet")) | (with_schema(tmp_path) if has_schema else {})
    settings = experiment(dataset, tracking={"report": False})
    result = fedgen.run(settings, tmp_path / "run", progress=False)
    assert result.classes == tuple(NAMES)
    assert len(fedgen.predict(result, tmp_path / "pain.parquet").labels) == 70
    save(tmp_path / "site.parquet", NAMES[::-1])
    site = read_labelled(read_preparation(result.folder, settings), tmp_path / "site.parquet", tmp_path)
    assert site.y.tolist() == [0, 1, 2] * 20


@pytest.mark.ci
@each_dataset
@pytest.mark.parametrize("is_exported", [False, True])
def test_predictions_stand_beside_the_names_of_the_true_classes(tmp_path, name, is_exported):
    settings = experiment(DATASETS[name](save(tmp_path / "pain.parquet")), tracking={"report": False})
    folder = fedgen.run(settings, tmp_path / "run", progress=False).folder
    if is_exported:
        folder = fedgen.export(folder, tmp_path / "exported")
    predictions = fedgen.predict(folder, save(tmp_path / "new.parquet", NAMES[::-1]))
    assert [*predictions.beside["label"]] == NAMES * 20 + ["-1"] * 10
    assert {*predictions.labels} <= {*NAMES}


def test_the_true_classes_are_named_although_the_model_lacks_one(tmp_path):
    rows = [f"pain,{row % 2}.{row},{NAMES[row % 2]}" for row in range(30)]
    (tmp_path / "pain.csv").write_text("\n".join(["text,size,label", *rows]))
    model = {"name": "logistic"}
    settings = experiment(DATASETS["table"](str(tmp_path / "pain.csv")), model=model, tracking={"report": False})
    result = fedgen.run(settings, tmp_path / "run", progress=False)
    assert [*fedgen.predict(result, save(tmp_path / "new.parquet", unlabelled=0)).beside["label"]] == NAMES * 20
