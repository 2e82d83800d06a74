"""A sample does not depend on its batch, and the scores of samples hide neither a collapse nor a scale."""

import hashlib
import json

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.server.samples import standalone

CLASSES, DEVIATION = 4, 0.1
CENTRES = torch.eye(CLASSES).repeat(1, 2)


class Normalising(nn.Module):
    """A good generator of the clusters from the start, as long as its batches mix the classes."""

    def __init__(self):
        super().__init__()
        self.classes = nn.Embedding.from_pretrained(CENTRES.clone(), freeze=False)
        self.norm = nn.BatchNorm1d(8, track_running_stats=False)
        nn.init.constant_(self.norm.weight, 0.44)
        nn.init.constant_(self.norm.bias, 0.25)

    def forward(self, z, y):
        return self.norm(self.classes(y) + DEVIATION * z)


class Collapsed(nn.Module):
    """A perfect generator of the clusters, except that it ignores its noise in some classes."""

    def __init__(self, classes=()):
        super().__init__()
        self.centres = nn.Parameter(CENTRES.clone())
        self.register_buffer("deviations", torch.tensor([[DEVIATION * (c not in classes)] for c in range(CLASSES)]))

    def forward(self, z, y):
        return self.centres[y] + self.deviations[y] * z


class Discriminator(nn.Module):
    def __init__(self):
        super().__init__()
        self.classes, self.score = nn.Embedding(CLASSES, 8), nn.Linear(8, 1)
        self.norm = nn.BatchNorm1d(8, track_running_stats=False)

    def forward(self, x, y):
        return self.score(self.norm(x) * self.classes(y))


def train(generator, folder, method="fedsyn"):
    labels, rng = torch.arange(80) % CLASSES, torch.Generator().manual_seed(0)
    first, second, test = (
        TensorDataset(CENTRES[labels] + DEVIATION * torch.randn(80, 8, generator=rng), labels) for _ in range(3)
    )
    experiment = fedgen.Experiment(
        data={"train": [first, second], "test": test},
        model={"name": "gan", "generator": generator, "discriminator": Discriminator, "latent": 8},
        training={"method": method, "steps": 2, "optimizer": {"name": "adam", "lr": 1e-5}},
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    return fedgen.run(experiment, folder / "run")


def assert_each_class_is_right_alone(draw):
    for label in range(CLASSES):
        for count in (1, 20):
            x = torch.as_tensor(draw(count, label))
            assert (torch.cdist(x, CENTRES).argmin(1) == label).all()


def remove_statistics(folder):
    """Give an export the tensors that version 0.12 wrote."""
    path, card = folder / "generator.safetensors", json.loads((folder / "card.json").read_text())
    data = save({name: value for name, value in load_file(path).items() if name.endswith(("weight", "bias"))})
    assert len(data) < path.stat().st_size
    path.write_bytes(data)
    card["files"][path.name] = {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
    (folder / "card.json").write_text(json.dumps(card))


@pytest.mark.ci
@pytest.mark.parametrize("method", ["fedsyn", {"name": "servergen", "keep": 0.5}], ids=["plain", "filtered"])
def test_batch_norm_without_statistics_gives_the_class_that_is_asked_for(method, tmp_path):
    result = train(Normalising, tmp_path, method)
    assert_each_class_is_right_alone(lambda count, label: fedgen.sample(result, count, labels=label).x)

    folder = fedgen.export(result, tmp_path / "export")
    program, loaded = standalone.load(folder), fedgen.load_generator(folder, own_code=True)
    assert_each_class_is_right_alone(lambda count, label: program.draw(torch.full((count,), label), 0))
    assert_each_class_is_right_alone(lambda count, label: loaded.sample(count, label).x)

    remove_statistics(folder)
    earlier = fedgen.load_generator(folder, own_code=True)
    assert_each_class_is_right_alone(lambda count, label: earlier.sample(count, label).x)


@pytest.mark.ci
@pytest.mark.parametrize("classes", [(), (2,)], ids=["none", "one"])
def test_a_run_reports_the_worst_class_and_names_those_that_have_collapsed(classes, tmp_path):
    result = train(Collapsed(classes), tmp_path)
    assert result.metrics["spread"] > 0.7
    assert result.metrics["worst_class_spread"] == (
        pytest.approx(0, abs=1e-6) if classes else pytest.approx(1, abs=0.3)
    )
    warnings = [warning for warning in result.warnings if "collapsed" in warning]
    assert ["1 of 4 classes, '2'" in warning for warning in warnings] == [True] * len(classes)


def test_the_frechet_distance_in_the_features_of_an_encoder_is_not_rescaled():
    encoder = nn.Sequential(nn.Flatten(), nn.Linear(16, 16, bias=False))
    encoder[1].weight.data = 10 * torch.eye(16)
    images, labels = 0.6 * torch.rand(60, 1, 4, 4, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 2
    real = (images, labels)
    metrics = fedgen.evaluate_samples((images + 0.2, labels), real, real, classifiers=("knn",), encoder=encoder)
    assert metrics["frechet"] == pytest.approx(16 * (10 * 0.2) ** 2, rel=1e-3)  # the covariances are equal
