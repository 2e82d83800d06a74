"""`data.encoder`, and the data set `encoded` with the user's objects: what comes back takes what the user has."""

import sys
from functools import partial
from weakref import WeakSet

import pytest
import torch
from plain_fedavg import notes_of
from plain_methods import CLASSES, batches, completed, experiment_of
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.custom import objects
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.federation import Federation
from fedgen.federation.data.reading import read_dataset
from fedgen.models.hub.images import ImageEmbeddings, ImageFormat

OPTIONS = {"power": 1}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDGEN_DATA_DIR", str(tmp_path / "data"))
    return tmp_path / "data" / "encoded"


class Encoder(nn.Module):
    def __init__(self, width=5):
        super().__init__()
        self.layer = nn.Linear(4, width)

    def forward(self, x):
        return self.layer(x) ** OPTIONS["power"]


class OfBytes(Encoder):
    def forward(self, x):
        return super().forward(x / 255)


def create_model(name, width=5):
    assert name == "small"
    return Encoder(width)


def ggeur(encoder, samples=None, model="logistic", **data):
    wrappers = [{"name": "ggeur", "minimum_count": 1, "target": 8}]
    tables = {"data": {"encoder": encoder, **data}, "model": {"name": model}, "training": {"wrappers": wrappers}}
    return experiment_of(*(samples or batches((4,))), **tables)


def assert_scores_as_reported(module, x, y, result):
    loss = nn.functional.cross_entropy(module(x), y).item()
    assert loss == pytest.approx(result.metrics["loss"], rel=1e-3)


FORMS = {
    "module": Encoder(),
    "class": Encoder,
    "partial": partial(create_model, "small", width=3),
    "table": {"name": Encoder, "width": 3},
    "lambda": lambda: Encoder().bfloat16(),
}


@pytest.mark.ci
@pytest.mark.release(unless=["class"])
@pytest.mark.parametrize("form", FORMS)
def test_the_model_maps_raw_inputs_to_the_reported_scores(form, tmp_path):
    result = completed(ggeur(FORMS[form], standardise=form == "class"), tmp_path / "run")
    _, (x, y) = batches((4,))
    model = result.model()
    assert type(model.encoder) is Encoder
    assert_scores_as_reported(model, x, y, result)
    torch.testing.assert_close(torch.tensor(result.predict(x).probabilities), model(x).softmax(1))


@pytest.mark.ci
def test_an_encoder_gets_the_bytes_of_the_data_set(tmp_path):
    clients, test = batches((3, 4))
    *clients, test = [((127 * x + 128).byte(), y) for x, y in (*clients, test)]
    result = completed(ggeur(nn.Sequential(OfBytes(), nn.Flatten()), (clients, test)), tmp_path / "run")
    assert_scores_as_reported(result.model(), *test, result)


@pytest.mark.ci
def test_the_head_of_encoded_takes_unscaled_embeddings(tmp_path):
    clients, test = batches((4,))
    encoder = Encoder()
    sets = {"train": [TensorDataset(*each) for each in clients], "test": TensorDataset(*test)}
    experiment = ggeur(None).replace(data={"dataset": {"name": "encoded", "dataset": sets, "encoder": encoder}})
    result = completed(experiment, tmp_path / "run")
    assert_scores_as_reported(result.model(), encoder(test[0]), test[1], result)


@pytest.mark.ci
def test_an_encoder_that_comes_back_changed_degrades_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(EncodedInputReader, "module", lambda self, folder: Encoder())
    result = fedgen.run(ggeur(Encoder()), tmp_path / "run")
    assert result.state == "degraded"
    assert "result.model()" in result.message


@pytest.mark.ci
def test_the_cache_is_used_until_a_variable_of_the_encoder_changes(cache, monkeypatch):
    first = read_dataset(ggeur(Encoder)).x
    read_dataset(ggeur(Encoder))
    assert len([*cache.iterdir()]) == 1
    monkeypatch.setitem(OPTIONS, "power", 2)
    torch.testing.assert_close(read_dataset(ggeur(Encoder)).x, first**2)


def test_an_encoder_that_reads_a_file_is_not_cached(tmp_path):
    class Reading(nn.Module):
        def forward(self, x):
            return x * float((tmp_path / "factor").read_text())

    found = []
    for factor in "12":
        (tmp_path / "factor").write_text(factor)
        found.append(read_dataset(ggeur(Reading)).x)
    torch.testing.assert_close(found[1], 2 * found[0])


def test_an_encoder_needs_no_source_file(monkeypatch):
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    in_notebook = type("InNotebook", (nn.Flatten,), {"__module__": "__main__"})
    assert read_dataset(ggeur(in_notebook)).x.shape == (30, 4)


@pytest.mark.parametrize(
    ("encoder", "fact"),
    [(nn.Linear(7, 2), r"float32\[4\]"), (nn.Unflatten(1, (2, 2)), "one row"), (nn.GRU(4, 2), "tuple")],
)
def test_an_encoder_that_does_not_fit_is_refused(encoder, fact):
    with pytest.raises(fedgen.SettingError, match=fact):
        read_dataset(ggeur(encoder))


@pytest.mark.ci
@pytest.mark.needs("hub")
@pytest.mark.parametrize("kind", ["CLIP", "Siglip"])
def test_an_encoder_of_images_and_texts_takes_smaller_images(kind):
    transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
    tiny = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    vision = {**tiny, "image_size": 16, "patch_size": 4}
    config = getattr(transformers, f"{kind}Config")(text_config=tiny, vision_config=vision)
    form = ImageFormat((8, 8), (0.0,) * 3, (1.0,) * 3)
    encoder = ImageEmbeddings(getattr(transformers, f"{kind}Model")(config), form, unpooled=False)
    assert encoder(torch.rand(2, 3, 8, 8)).dim() == 2


@pytest.mark.ci
def test_frozen_layers_in_the_model_point_to_the_encoder(tmp_path):
    experiment = ggeur(None, model=nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, CLASSES)))
    with_start = experiment.replace(training={"wrappers": [{"name": "ggeur", "start": "ridge"}]})
    with pytest.raises(fedgen.SettingError, match=r"data\.encoder"):
        fedgen.run(with_start, tmp_path / "refused")
    assert "data.encoder" in notes_of(fedgen.run(experiment, tmp_path / "noted"))


@pytest.mark.parametrize(
    ("first", "last", "is_noted"),
    [
        (nn.ReLU(), nn.Identity(), True),
        (nn.LayerNorm(4, elementwise_affine=False), nn.Identity(), True),
        (nn.Dropout(), nn.LogSoftmax(1), False),
    ],
)
def test_layers_without_weights_that_spoil_the_head_are_noted(first, last, is_noted):
    federation = Federation(ggeur(None, model=nn.Sequential(first, nn.Linear(4, CLASSES), last)))
    assert ("data.encoder" in " ".join(federation.method.notes())) == is_noted


@pytest.mark.ci
def test_a_frozen_parameter_that_leaves_the_predictions_unchanged_is_accepted(tmp_path):
    class WithTemperature(nn.Linear):
        def __init__(self):
            super().__init__(4, CLASSES)
            self.temperature = nn.Parameter(torch.tensor(2.0), requires_grad=False)

        def forward(self, x):
            return super().forward(x) / self.temperature

    assert "data.encoder" not in notes_of(completed(ggeur(None, model=WithTemperature), tmp_path / "run"))


@pytest.mark.ci
def test_like_cannot_replace_the_encoder_and_says_what_can(tmp_path, monkeypatch):
    folder = completed(ggeur(Encoder(), model=nn.Linear(5, CLASSES)), tmp_path / "run").folder
    monkeypatch.setattr(objects, "_HELD", WeakSet())  # as in another process
    with pytest.raises(fedgen.SettingError, match=r"data\.encoder.*same Experiment") as refusal:
        fedgen.Result.open(folder).model(like=nn.Linear(5, CLASSES))
    assert "like=" not in str(refusal.value)
