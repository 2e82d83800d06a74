"""The user's module and loss get their labels and bytes unchanged, unless plain torch would fail on them."""

import copy
import json

import numpy as np
import pytest
import torch
from messages import missing
from sklearn.metrics import f1_score
from torch import nn
from torch.nn import functional
from torch.utils.data import ConcatDataset, Subset, TensorDataset

import fedgen
from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.data_summary import summarise_data
from fedgen.federation.samples import load_dataset, reusing_data
from fedgen.server.exports import standalone
from fedgen.server.exports.export_model import export_model

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))


def labelled(*labels):
    return torch.tensor(labels)[torch.arange(len(X)) % len(labels)]


def linear(outputs):
    torch.manual_seed(0)
    return nn.Linear(4, outputs)


def experiment(y, net, x=X, model=None, data=None, training=None, **tables):
    train = [TensorDataset(x[:24], y[:24]), TensorDataset(x[24:60], y[24:60])]
    return Experiment(
        data={"train": train, "test": TensorDataset(x[60:], y[60:]), "validation": 0, **(data or {})},
        model={"name": net, **(model or {})},
        training={"optimizer": {"name": "sgd", "lr": 0.1}, "batch_size": 64, **(training or {})},
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
        **tables,
    )


def fedavg(net, loss, y, x=X):
    """Two rounds of one full batch for each client."""
    net = copy.deepcopy(net)
    for _ in range(2):
        net.zero_grad()
        (0.4 * loss(net(x[:24]), y[:24]) + 0.6 * loss(net(x[24:60]), y[24:60])).backward()
        torch.optim.SGD(net.parameters(), lr=0.1).step()
    return net


def assert_trained_as(result, expected):
    assert result.state == "completed", result.message
    torch.testing.assert_close(result.model().state_dict(), expected.state_dict(), rtol=1e-4, atol=1e-5)


def notes_of(result):
    events = map(json.loads, (result.folder / "events.jsonl").read_text().splitlines())
    return " ".join(event["reason"] for event in events if event["event"] == "note")


def hinge(outputs, y):
    return (1 - y * outputs[:, 0]).relu()


def from_one(outputs, y):
    return functional.cross_entropy(outputs, y - 1, reduction="none")


def per_sample(outputs, y):
    return functional.cross_entropy(outputs, y, reduction="none")


def without_unlabelled(outputs, y):
    return functional.cross_entropy(outputs, y, ignore_index=-1, reduction="none")


@pytest.mark.ci
@pytest.mark.release(unless=["labels0-4-None-None"])
@pytest.mark.parametrize(
    ("labels", "outputs", "loss", "ignored"),
    [
        ((0, 1, 3), 4, None, None),
        ((1, 2, 3), 4, nn.CrossEntropyLoss(), None),
        ((0, 2), 7, None, None),
        ((0, 1, 2, -100), 3, None, -100),
        ((0, 1, -1), 3, nn.CrossEntropyLoss(ignore_index=-1), -1),
        ((0, 1, 2, 255), 3, nn.CrossEntropyLoss(ignore_index=255, label_smoothing=0.1), 255),
        ((0, 1, 2), 3, nn.CrossEntropyLoss(ignore_index=0), 0),
        ((0, 1, -1), 3, without_unlabelled, -1),
    ],
)
def test_classes_act_as_in_torch(labels, outputs, loss, ignored, tmp_path):
    y, net = labelled(*labels), linear(outputs)
    model = {"metrics": ["accuracy", "f1"], **({"loss": loss} if loss else {})}
    result = fedgen.run(experiment(y, net, model=model), tmp_path / "run")
    loss = loss or nn.CrossEntropyLoss()
    expected = fedavg(net, lambda outputs, y: loss(outputs, y).mean(), y)
    assert_trained_as(result, expected)
    predicted, test_y = expected(X[60:]).argmax(1), y[60:]
    scored = test_y != ignored if ignored is not None else slice(None)
    assert result.metrics["loss"] == pytest.approx(loss(expected(X[60:]), test_y).mean().item(), rel=1e-4)
    assert result.metrics["accuracy"] == pytest.approx((predicted == test_y)[scored].double().mean().item())
    assert result.metrics["f1"] == pytest.approx(f1_score(test_y[scored], predicted[scored], average="macro"))
    assert result.predict(X[60:]).labels.tolist() == [*map(str, predicted.tolist())]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("labels", "outputs", "loss", "plain"),
    [
        ((-1, 1), 1, hinge, hinge),
        ((-1, 1), 1, nn.SoftMarginLoss(), lambda outputs, y: functional.soft_margin_loss(outputs[:, 0], y.float())),
        ((1, 2, 3), 3, from_one, from_one),
    ],
)
def test_the_loss_gets_labels_that_are_no_outputs(labels, outputs, loss, plain, tmp_path):
    y, net = labelled(*labels), linear(outputs)
    result = fedgen.run(experiment(y, net, model={"loss": loss}), tmp_path / "run")
    expected = fedavg(net, lambda outputs, y: plain(outputs, y).mean(), y)
    assert_trained_as(result, expected)
    scores = expected(X[60:])
    predicted = scores[:, 0].sign().long() if outputs == 1 else scores.argmax(1) + 1
    assert result.metrics["accuracy"] == pytest.approx((predicted == y[60:]).double().mean().item())
    assert result.predict(X[60:]).labels.tolist() == [*map(str, predicted.tolist())]


@pytest.mark.ci
@pytest.mark.release(unless=["y2-loss2-metrics2"])
@pytest.mark.parametrize(
    ("y", "loss", "metrics"),
    [
        (labelled(10, 20, 50), nn.MSELoss(), []),
        (labelled(0, 1, 2)[:, None], "mean_squared_error", ["absolute_error"]),
        (torch.arange(90) - 40, nn.MSELoss(), ["r_squared"]),
        (torch.arange(180).view(90, 2) - 1, "mean_squared_error", ["r_squared"]),
        (labelled(-1, 1)[:, None].repeat(1, 2), nn.MSELoss(), []),
        (torch.arange(270).view(90, 3) % 7, nn.MSELoss(), []),
    ],
)
def test_a_regression_on_integers_learns_their_values(y, loss, metrics, tmp_path):
    net = linear(y[0].numel())
    result = fedgen.run(experiment(y, net, model={"loss": loss, "metrics": metrics}), tmp_path / "run")
    expected = fedavg(net, lambda outputs, y: functional.mse_loss(outputs, y.view_as(outputs).float()), y)
    assert_trained_as(result, expected)
    np.testing.assert_allclose(result.predict(X).values.ravel(), expected(X).detach().ravel(), rtol=1e-4, atol=1e-4)


@pytest.mark.ci
def test_tokens_may_have_another_ignore_index(tmp_path):
    torch.manual_seed(0)
    x, net, loss = torch.randint(5, (90, 3)), nn.Embedding(5, 5), nn.CrossEntropyLoss(ignore_index=-1)
    y = x.roll(1, 1).index_fill(1, torch.tensor([2]), -1)
    model = {"loss": loss, "metrics": ["token_accuracy"]}
    result = fedgen.run(experiment(y, net, x, model), tmp_path / "run")
    assert_trained_as(result, fedavg(net, lambda outputs, y: loss(outputs.mT, y), y, x))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("labels", "outputs", "loss"),
    [((1, 2, 3), 3, "cross_entropy"), ((1, 2, 3), 3, per_sample), ((-1, 1), 2, per_sample)],
)
def test_labels_on_which_torch_would_fail_are_renumbered_with_a_note(labels, outputs, loss, tmp_path):
    net = linear(outputs)
    result = fedgen.run(experiment(labelled(*labels), net, model={"loss": loss}), tmp_path / "run")
    assert_trained_as(result, fedavg(net, functional.cross_entropy, labelled(*range(outputs))))
    assert not missing(notes_of(result), "renumbered", f"output 0 stands for label {labels[0]}")
    assert fedgen.Result.open(result.folder).classes == result.classes == tuple(map(str, labels))


def test_an_unknown_marker_is_refused_with_its_remedy():
    with pytest.raises(SettingError, match=r"ignore_index=-1"):
        Federation(experiment(labelled(0, 1, 2, -1), linear(3)))


@pytest.mark.parametrize(("net", "reading"), [("logistic", 5), (linear(4), 4)])
def test_built_in_models_and_stored_runs_keep_their_numbering(net, reading):
    data = {"dataset": {"name": TensorDataset(X, labelled(0, 1, 3)), "reading": reading}}
    dataset = load_dataset(Experiment(data=data, model={"name": net})).dataset
    assert (dataset.classes, dataset.y.unique().tolist()) == (("0", "1", "3"), [0, 1, 2])


@pytest.mark.ci
def test_a_file_is_renumbered_and_the_summary_says_how(tmp_path):
    np.savez(tmp_path / "data.npz", x_train=X.numpy(), y_train=labelled(1, 2, 4).numpy())
    data = {"dataset": {"name": "features", "path": str(tmp_path / "data.npz")}}
    assert "from 0: 1, 2, 4" in summarise_data(Federation(Experiment(data=data | {"clients": 2}, model=linear(5))))[2]


@pytest.mark.ci
def test_runs_that_share_data_get_the_labels_of_their_own_model():
    with reusing_data():
        loaded = [load_dataset(experiment(labelled(1, 2, 3), linear(outputs))) for outputs in (3, 4, 4)]
    assert [int(each.dataset.y.max()) for each in loaded] == [2, 3, 3]


@pytest.mark.parametrize(
    ("labels", "outputs", "model"),
    [
        ((1, 2, 5, 7), 8, {}),
        ((0, 1, 2, -100), 3, {}),
        ((10, 20, 30, 40), 1, {"loss": nn.L1Loss(), "metrics": []}),
    ],
)
def test_partitions_divide_the_labels_that_occur(labels, outputs, model):
    y = labelled(*labels)
    data = {"clients": 2, "partition": {"name": "classes", "per_client": 2}}
    federation = Federation(experiment(y, linear(outputs), model=model, data=data))
    held = [{*y[shard].tolist()} for shard in federation.shards]
    assert ([*map(len, held)], held[0] | held[1]) == ([2, 2], {*labels})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("labels", "flipped", "outputs", "loss"),
    [
        ((1, 2, 3), (3, 2, 1), 5, nn.CrossEntropyLoss()),
        ((0, 2, -1), (2, 0, -1), 3, nn.CrossEntropyLoss(ignore_index=-1)),
        ((-1, 1), (1, -1), 1, hinge),
    ],
)
def test_label_flip_reverses_the_labels(labels, flipped, outputs, loss, tmp_path):
    net, byzantine = linear(outputs), {"attack": "label_flip", "clients": 1}
    attacked = experiment(labelled(*labels), net, model={"loss": loss}, byzantine=byzantine)
    result = fedgen.run(attacked, tmp_path / "run")
    is_flipped = (torch.arange(90) >= 24) == bool(
        json.loads((result.folder / "partition.json").read_text())["byzantine"][0]
    )
    y = labelled(*flipped).where(is_flipped, labelled(*labels))
    assert_trained_as(result, fedavg(net, lambda outputs, y: loss(outputs, y).mean(), y))


BYTES = torch.randint(256, (90, 8, 8, 3), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)


class Scaling(nn.Module):
    def __init__(self, only_bytes=False):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.only_bytes = nn.Linear(192, 2), only_bytes

    def forward(self, x):
        return self.head((x if self.only_bytes and x.is_floating_point() else x / 255).flatten(1))


@pytest.mark.ci
def test_bytes_arrive_unchanged(tmp_path):
    y, net = labelled(0, 1), Scaling()
    result = fedgen.run(experiment(y, net, BYTES), tmp_path / "run")
    expected = fedavg(net, functional.cross_entropy, y, BYTES)
    assert_trained_as(result, expected)
    assert "uint8" not in notes_of(result)
    np.testing.assert_allclose(result.predict(BYTES).probabilities, expected(BYTES).softmax(1).detach(), atol=1e-4)
    with pytest.raises(SettingError, match="0 to 255"):
        result.predict(BYTES.long() + 100)


class Random(torch.utils.data.Dataset):
    """Draws a random number for each sample, and so is read whenever a batch needs it."""

    def __len__(self):
        return len(BYTES)

    def __getitem__(self, index):
        torch.rand(1)
        return BYTES[index], index % 2


@pytest.mark.parametrize("train", [TensorDataset(BYTES, labelled(0, 1)), Random()])
@pytest.mark.parametrize(
    ("net", "augment", "expected", "noted"),
    [
        (Scaling(), [], BYTES, ""),
        (Scaling(), ["flip"], BYTES.float(), "0 to 255"),
        (Scaling(only_bytes=True), ["flip"], BYTES.movedim(3, 1) / 255, "divided by 255"),
        (nn.Sequential(nn.Flatten(), nn.Linear(192, 2)), [], BYTES.movedim(3, 1) / 255, "divided by 255"),
        ("logistic", [], BYTES.movedim(3, 1) / 255, ""),
    ],
)
def test_bytes_are_converted_only_where_they_must_be(train, net, augment, expected, noted):
    data = {"train": train, "test": TensorDataset(BYTES, labelled(0, 1)), "augment": augment}
    dataset = load_dataset(Experiment(data=data, model={"name": net})).dataset
    for x in (dataset.x, dataset.test_x):
        torch.testing.assert_close(x[:], expected)
    assert noted in dataset.remarks[0] if noted else not dataset.remarks


class Folder(TensorDataset):
    """Numbers the classes that it has, as ImageFolder does. The only feature is the first letter of the class."""

    def __init__(self, *classes):
        y = torch.arange(12) % len(classes)
        super().__init__(torch.tensor([[float(ord(classes[label][0].lower()))] for label in y]), y)
        self.classes = [*classes]


def joined(train, test=None, options=None, **training):
    data = {"dataset": {"name": {"train": train, "test": test}, **(options or {})}}
    return load_dataset(Experiment(data=data, model=nn.Linear(1, 3), training=training)).dataset


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ([Folder("cat", "dog", "fox"), Folder("dog", "fox")], Folder("cat", "dog", "fox")),
        ([Folder("cat", "dog", "fox"), Folder("cat", "dog")], Folder("fox")),
        ([Folder("dog", "fox"), Folder("cat", "dog")], None),
        ([Folder("cat", "dog", "fox"), Folder("Cat", "Dog")], None),
        (Subset(ConcatDataset([Folder("cat", "fox"), Folder("dog", "fox")]), range(22, 2, -1)), None),
    ],
)
def test_different_class_lists_are_joined_by_name(train, test):
    dataset = joined(train, test)
    assert dataset.classes == ("cat", "dog", "fox")
    for x, y in ((dataset.x, dataset.y), (dataset.test_x, dataset.test_y)):
        assert [dataset.classes[label][0] for label in y] == [chr(int(value)) for value in x]


@pytest.mark.ci
def test_class_lists_that_cannot_be_joined_are_refused():
    with pytest.raises(SettingError, match="other names"):
        joined([Folder("cat", "dog"), Folder("Katze", "Hund")])
    sites = [Folder("cat", "dog"), Folder("dog")]
    with pytest.raises(SettingError, match="compute_loss"):
        joined(sites, compute_loss=lambda model, batch: 0)
    with pytest.raises(SettingError, match="declares none"):
        joined(sites, TensorDataset(*Folder("cat", "dog").tensors))
    with pytest.raises(SettingError, match='join_classes = "number"'):
        joined([Folder("cat", "dog"), Folder("Katze", "Hund")])


@pytest.mark.parametrize("options", [{"join_classes": "number"}, {"reading": 4}])
def test_classes_can_be_joined_by_number(options):
    sites = [Folder("cat", "dog"), Folder("dog")]
    assert joined(sites, options=options).classes == ("0", "1")
    assert len(joined(sites, options=options, compute_loss=lambda model, batch: 0).clients) == 2


def test_reading_once_still_joins_classes_by_name():
    dataset = joined(Folder("cat", "dog", "fox"), Folder("dog", "fox"), options={"read_once": True})
    assert dataset.test_y.unique().tolist() == [1, 2]


@pytest.mark.parametrize("options", [{"join_classes": "index"}, {"read_once": "yes"}, {"reading": 9}])
def test_unknown_values_of_reading_options_are_refused(options):
    with pytest.raises(SettingError, match=f"data.dataset.{next(iter(options))}"):
        joined(Folder("cat", "dog"), options=options)


def test_similar_class_names_get_a_note():
    first = Folder("glioma", "no_tumor")
    assert "'no tumor' and 'no_tumor'" in joined([first, Folder("no tumor")]).remarks[-1]
    assert "two spellings" in joined([first, Folder("glioma", "no tumor")]).remarks[-1]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("labels", "outputs", "model"),
    [
        ((1, 3), 4, {}),
        ((-1, 1), 1, {}),
        ((0, 1, 2, -1), 3, {}),
        ((10, 20, 50), 1, {"loss": nn.MSELoss(), "metrics": []}),
    ],
)
def test_a_training_loop_gets_the_labels_unchanged(labels, outputs, model, tmp_path):
    def fit(model, loader, context):
        for y in (next(iter(loader))[1], torch.stack([y for _, y in loader.dataset])):
            assert (y.dtype, {*y.tolist()}) == (torch.int64, {*labels})

    result = fedgen.run(experiment(labelled(*labels), linear(outputs), model=model, training={"fit": fit}), tmp_path)
    assert result.state == "completed", result.message


@pytest.mark.ci
@pytest.mark.parametrize(("privacy", "classes"), [({}, ["1", "2", "7"]), ({"epsilon": 8.0}, ["1", "2", None])])
def test_the_card_names_the_public_classes(privacy, classes, tmp_path):
    y = labelled(1, 2).index_fill(0, torch.tensor([0, 30]), 7)
    result = fedgen.run(experiment(y, "logistic", privacy=privacy), tmp_path / "run")
    export_model(result.folder, tmp_path / "export")
    assert json.loads((tmp_path / "export" / "card.json").read_text())["classes"] == classes
    assert f"1, 2, {classes[2] or '(kept back)'}" in (tmp_path / "export" / "README.md").read_text()


@pytest.mark.ci
def test_an_export_takes_bytes_and_names_further_outputs(tmp_path):
    net = Scaling()
    net.head = nn.Linear(192, 4)
    result = fedgen.run(experiment(labelled(0, 2), net, BYTES), tmp_path / "run")
    exported = standalone.ExportedModel(export_model(result.folder, tmp_path / "export"))
    assert [each["prediction"] for each in exported.predict(BYTES)] == result.predict(BYTES).labels.tolist()


@pytest.mark.ci
def test_ggeur_takes_gaps_but_no_ignored_labels(tmp_path):
    training = {"wrappers": [{"name": "ggeur", "start": "none"}]}
    assert fedgen.run(experiment(labelled(1, 3), linear(4), training=training), tmp_path / "gaps").state == "completed"
    with pytest.raises(SettingError, match=r"ggeur.*ignores"):
        fedgen.run(experiment(labelled(0, 1, -100), linear(2), training=training), tmp_path / "ignored")


@pytest.mark.ci
@pytest.mark.parametrize("weights", [None, [1.0] * 5])
def test_the_built_in_loss_may_weigh_outputs_beyond_the_classes(weights, tmp_path):
    y, net, model = labelled(1, 2), linear(5), {"label_smoothing": 0.1, "class_weights": weights}
    result = fedgen.run(experiment(y, net, model=model), tmp_path)
    assert_trained_as(result, fedavg(net, nn.CrossEntropyLoss(label_smoothing=0.1), y))


@pytest.mark.parametrize("engine", ["stacked", "sequential"])
def test_balanced_weights_are_zero_for_outputs_beyond_the_classes(engine, tmp_path):
    y, net = labelled(0, 1), linear(5)

    def sha256(folder, weights):
        model = {"label_smoothing": 0.1, "class_weights": weights}
        return fedgen.run(experiment(y, net, model=model, training={"engine": engine}), tmp_path / folder).sha256

    weights = (len(y) / (2 * y.bincount().double())).tolist()
    assert sha256("balanced", "balanced") == sha256("listed", [*weights, 0, 0, 0])


@pytest.mark.ci
def test_a_run_of_reading_4_resumes_as_it_began(tmp_path):
    def of_reading(rounds, **reading):
        splits = {"train": TensorDataset(BYTES, labelled(1, 2)), "val": TensorDataset(BYTES[:9], labelled(1, 2)[:9])}
        data = {"dataset": {"name": splits, **reading}, "partition": "iid"}
        return experiment(labelled(0), Scaling()).replace(data=data, federation={"rounds": rounds})

    def sha256(folder, **keys):
        return fedgen.run(of_reading(**keys), tmp_path / folder).sha256

    sha256("begun", rounds=1, reading=4)
    resumed = fedgen.resume(tmp_path / "begun", experiment=of_reading(rounds=2))
    assert resumed.sha256 == sha256("whole", rounds=2, reading=4) != sha256("current", rounds=2)


def test_a_module_that_fails_on_the_host_gets_its_data_unchanged():
    class NeedsGpu(Scaling):
        def forward(self, x):
            raise RuntimeError("expected all tensors to be on the same device")

    dataset = load_dataset(experiment(labelled(1, 3), NeedsGpu(), BYTES)).dataset
    assert (dataset.x.dtype, dataset.y.unique().tolist()) == (torch.uint8, [1, 3])


def test_a_partition_of_classes_refuses_several_numbers():
    model, data = {"loss": nn.MSELoss(), "metrics": []}, {"partition": "dirichlet", "clients": 2}
    with pytest.raises(SettingError, match=r"dirichlet.*numbers"):
        Federation(experiment(torch.arange(180).view(90, 2), linear(2), model=model, data=data))
