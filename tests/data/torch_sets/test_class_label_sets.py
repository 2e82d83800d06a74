"""A Hugging Face data set from Python follows its `ClassLabel`, as texts do."""

import pytest
import torch
from torch import nn
from torch.utils.data import Subset

import fedgen
from fedgen import Experiment
from fedgen.federation import Federation

pytestmark = pytest.mark.needs("hub")
datasets = pytest.importorskip("datasets", reason='pip install ".[hub]" runs this test')

LABELS = [0, -1, 2, 2] * 5


def rows(labels=LABELS, names="abc"):
    dataset = datasets.Dataset.from_dict({"x": [[float(row)] for row in range(len(labels))], "label": labels})
    return dataset.cast_column("label", datasets.ClassLabel(names=[*names])) if names else dataset


def build(train, test=None, model="logistic", data=(), **tables):
    splits = {"train": train, **({} if test is None else {"test": test})}
    data = {**splits, "clients": 2, "partition": "iid", "validation": 0.0, "standardise": False, **dict(data)}
    return Experiment(data=data, model={"name": model}, runtime={"backend": "serial"}, **tables)


@pytest.mark.parametrize(
    "wrap",
    [lambda data: data, lambda data: Subset(data, range(20)), lambda data: data.to_iterable_dataset()],
    ids=["plain", "subset", "stream"],
)
def test_missing_labels_are_left_out_and_index_lists_still_count_them(wrap):
    federation = Federation(build(wrap(rows()), rows(), data={"partition": [[0, 1, 2], [3, 5, 19]]}))
    data = federation.dataset
    assert (data.classes, len(data.y), len(data.test_y)) == (("a", "c"), 15, 15)
    assert [data.x[shard, 0].tolist() for shard in federation.shards] == [[0, 2], [3, 19]]
    assert sum("5 of 20 samples have the label -1" in remark for remark in data.remarks) == 2


def cross_entropy(model, batch):
    return nn.functional.cross_entropy(model(batch["x"]), batch["label"])


def with_own_loss(train):
    train = train.with_format("torch")
    return build(train, rows([0, 2]).with_format("torch"), nn.Linear(1, 3), training={"compute_loss": cross_entropy})


def with_reading(experiment, reading):
    return experiment.replace(data={"dataset": experiment.data.dataset.model_dump() | {"reading": reading}})


@pytest.mark.parametrize(("reading", "labels"), [(7, LABELS), (6, [0, 2, 2] * 5)], ids=["new run", "stored run"])
def test_a_custom_loss_gets_missing_labels_with_a_warning(reading, labels):
    data = fedgen.load_data(with_reading(with_own_loss(rows()), reading))
    assert [int(sample["label"]) for sample in data.samples.read(data.x.tolist(), 0)] == labels
    assert sum("5 of 20 samples" in remark and "filter" in remark for remark in data.remarks) == 1


@pytest.mark.parametrize("labels", [LABELS, [0, 2] * 40 + [-1] * 20], ids=["in the trial", "in a round"])
def test_an_error_of_a_custom_loss_mentions_missing_labels(tmp_path, labels):
    with pytest.raises(fedgen.FedgenError, match=r"out of bounds; .* samples of 'train' have the label -1"):
        fedgen.run(with_own_loss(rows(labels)), tmp_path, progress=False)


def label_first_half(batch):
    labels = [1 if label < 0 and x[0] < 10 else label for x, label in zip(batch["x"], batch["label"], strict=True)]
    return {"x": torch.tensor(batch["x"]), "labels": torch.tensor(labels)}


@pytest.mark.parametrize(("reading", "kept"), [(7, [1, 5, 9]), (6, [])], ids=["new run", "stored run"])
@pytest.mark.parametrize("wrap", [lambda data: data, lambda data: Subset(data, range(20))], ids=["plain", "subset"])
def test_samples_stay_if_a_transform_labels_them(wrap, reading, kept):
    data = fedgen.load_data(with_reading(build(wrap(rows().with_transform(label_first_half)), rows()), reading))
    assert [row for row in data.x[:, 0].tolist() if row % 4 == 1] == kept


@pytest.mark.parametrize(
    ("labels", "is_conditional", "count"), [(LABELS, False, 20), (LABELS, True, 15), ([-1] * 20, True, 20)]
)
def test_a_gan_keeps_the_samples_whose_labels_it_does_not_need(labels, is_conditional, count):
    networks = {} if is_conditional else {"generator": nn.Linear(64, 1), "discriminator": nn.Linear(1, 1)}
    data = {"train": rows(labels), "test": rows(labels), "standardise": False}
    experiment = Experiment(data=data, model={"name": "gan", **networks}, training={"method": "fedsyn"})
    assert len(fedgen.load_data(experiment).y) == count


def test_a_split_without_labels_is_refused():
    with pytest.raises(fedgen.SettingError, match="split 'test': all 4 samples have the label -1"):
        fedgen.load_data(build(rows(), rows([-1] * 4)))


def test_minus_one_is_a_class_in_a_plain_column():
    assert fedgen.load_data(build(rows(names=""))).classes == ("-1", "0", "2")


def test_a_module_has_a_class_for_each_of_its_outputs():
    data = fedgen.load_data(build(rows([0, 1] * 10), rows([1, 0]), nn.Linear(1, 3)))
    assert (data.classes, data.test_y.tolist()) == (("a", "b", "c"), [1, 0])


def test_an_image_classifier_is_matched_by_name():
    transformers = pytest.importorskip("transformers")
    sizes = {"embedding_size": 4, "hidden_sizes": [4], "depths": [1]}
    model = transformers.ResNetForImageClassification(
        transformers.ResNetConfig(id2label=dict(enumerate("cxb")), **sizes)
    )
    images = rows([1, 2] * 4).map(lambda row: {"x": torch.full((3, 4, 4), row["x"][0] / 8)}).with_format("torch")
    data = fedgen.load_data(build(images, images, model))
    assert (data.classes, data.y.tolist()) == (("c", "x", "b"), [2, 0] * 4)


def test_clients_with_unrelated_classes_get_a_warning():
    data = fedgen.load_data(build({"north": rows([0, 1] * 5, "ab"), "south": rows([0, 1] * 5, "cd")}))
    assert data.classes == tuple("abcd")
    assert "'a', 'b', and another 'c', 'd'" in " ".join(data.remarks)


@pytest.mark.parametrize(
    ("labels", "names", "numbers"),
    [([0, 2], "abc", [0, 2]), ([0, 1, 2], "cab", [2, 0, 1]), ([0, 2], "xyz", [0, 2])],
    ids=["a class lacks samples", "another order", "other names"],
)
def test_the_weights_of_an_earlier_run_bring_their_outputs(tmp_path, labels, names, numbers):
    earlier = rows([0, 1, 2] * 4)
    short = {"federation": {"rounds": 1}, "tracking": {"report": False}}
    fedgen.run(build(earlier, earlier, **short), tmp_path, progress=False)
    later = build(rows(labels * 4, names), rows(labels, names))
    federation = Federation(later.replace(model={"weights": str(tmp_path)}))
    assert (len(federation.dataset.classes), federation.dataset.test_y.tolist()) == (3, numbers)
