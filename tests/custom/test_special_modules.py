"""Modules of TorchScript and torch.export, and GAN networks with attention or noise of their own."""

import pytest
import torch
from torch import nn
from torch.jit._script import script  # not public in torch 2.16
from torch.jit._trace import trace
from torch.utils.data import TensorDataset

import fedgen

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit")

X = torch.rand(160, 64, generator=torch.Generator().manual_seed(0))
Y = torch.arange(160) % 2


def mlp(outputs):
    return nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, outputs))


def scripted(outputs):
    return script(mlp(outputs))


def gan(generator, discriminator, **settings):
    return {"name": "gan", "generator": generator, "discriminator": discriminator, "latent": 64, **settings}


@pytest.fixture
def train(tmp_path, brief_features):
    def train(model, **data):
        clients = [TensorDataset(X[:48], Y[:48]), TensorDataset(X[48:96], Y[48:96])]
        experiment = fedgen.Experiment(
            data={"train": clients, "test": TensorDataset(X[96:], Y[96:]), "validation": 0.0, **data},
            model=model,
            training={"steps": 2, "batch_size": 16, "method": "fedsyn" if isinstance(model, dict) else "fedavg"},
            federation={"rounds": 1},
            runtime={"backend": "serial", "data_dir": str(tmp_path)},
            tracking={"report": False},
        )
        return fedgen.run(experiment, tmp_path / "run")

    torch.manual_seed(0)
    return train


SCRIPTED = {
    "classifier": lambda: scripted(2),
    "traced": lambda: trace(mlp(2), X[:2]),
    "layer": lambda: nn.Sequential(scripted(4), nn.Linear(4, 2)),
    "generator": lambda: gan(scripted(64), mlp(1)),
    "discriminator": lambda: gan(mlp(64), scripted(1)),
}


@pytest.mark.ci
@pytest.mark.parametrize("case", SCRIPTED)
def test_a_scripted_model_is_refused(train, case):
    with pytest.raises(fedgen.SettingError, match="TorchScript"):
        train(SCRIPTED[case]())


@pytest.mark.ci
def test_a_scripted_encoder_is_part_of_the_returned_model(train):
    result = train(nn.Linear(8, 2), encoder=scripted(8))
    loss = nn.functional.cross_entropy(result.model()(X[96:]), Y[96:])
    assert loss.item() == pytest.approx(result.metrics["loss"], abs=1e-5)


@pytest.mark.ci
def test_an_exported_encoder_is_refused(train):
    with pytest.raises(fedgen.SettingError, match=r"torch\.export"):
        train(nn.Linear(8, 2), encoder=torch.export.export(mlp(8), (X[:2],)).module())


class Noisy(nn.Linear):
    def forward(self, z):
        return z + torch.randn_like(z) + 0 * super().forward(z)


@pytest.mark.ci
def test_a_generators_own_noise_is_independent_of_z(train):
    result = train(gan(Noisy(64, 64), mlp(1)))
    samples = fedgen.sample(result.folder, 500).x
    assert float(samples.std()) == pytest.approx(2**0.5, abs=0.03)


@pytest.mark.ci
def test_the_gradient_penalty_differentiates_attention_twice(train):
    attention = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
    critic = nn.Sequential(nn.Unflatten(1, (8, 8)), attention, nn.Flatten(), nn.Linear(64, 1))
    assert train(gan(mlp(64), critic, objective="wgan_gp")).records[-1].clients.admitted == 2
