"""Custom GANs with BatchNorm and dropout, such as the usual DCGAN."""

import json

import numpy as np
import pytest
import torch
from dcgan import LAYERS
from torch.nn.functional import softplus

import fedgen
from fedgen.errors import SettingError
from fedgen.generative.model import GanModel
from fedgen.server.samples.trained import generators_of_run

pytestmark = pytest.mark.usefixtures("brief_features")


@pytest.fixture
def dcgan(tiny):
    def make(method, rounds=2, mode="star", **tables):
        return tiny(
            data={"clients": 4},
            model={"name": "gan", "networks": "dcgan:Dcgan", "latent": 8},
            training={"method": {**method, "classifiers": ["knn"], "judged": 50}, "steps": 2},
            federation={"mode": mode, "rounds": rounds, "evaluate_every": 100},
            gossip={"topology": "ring"} if mode == "gossip" else {},
            **tables,
        )

    return make


@pytest.mark.release
@pytest.mark.parametrize(
    ("method", "mode", "rule"),
    [
        ({"name": "fedsyn", "noise": 1e-3}, "star", "median"),
        ({"name": "servergen", "keep": 0.5}, "star", "mean"),
        pytest.param({"name": "fedsyn"}, "gossip", "mean", marks=pytest.mark.release),
        pytest.param({"name": "fedsyn", "sync": "generator"}, "star", "mean", marks=pytest.mark.release),
        ({"name": "fedsyn", "sync": "discriminator"}, "star", "mean"),
    ],
)
def test_a_dcgan_trains_and_exports(dcgan, run_in, tmp_path, method, mode, rule):
    whole = run_in(dcgan(method, 2, mode, aggregation={"rule": rule}), "whole")
    assert whole.state == "completed"
    assert all(record.clients.admitted == 4 for record in whole.records)
    assert 'engine = "sequential"' in (whole.folder / "resolved.toml").read_text()
    folder = fedgen.export(whole.folder, tmp_path / "export")
    assert json.loads((folder / "card.json").read_text())["programs"]
    exported = fedgen.load_generator(folder, own_code=True)
    np.testing.assert_allclose(exported.sample(1, 3).x, fedgen.sample(whole.folder, 1, 3).x, atol=1e-6)


@pytest.mark.release
def test_sampling_normalises_by_the_statistics_of_the_averaged_generator(dcgan, run_in):
    sampler = generators_of_run(run_in(dcgan({"name": "servergen"})).folder).trained.sampler
    seen = []
    norm = sampler.generator.body[2]
    norm.register_forward_hook(lambda layer, inputs, output: seen.append(inputs[0]))
    sampler.draw(torch.arange(2000) % 10, 0)
    inputs = torch.cat(seen)
    torch.testing.assert_close(norm.running_mean, inputs.mean((0, 2, 3)), atol=0.02, rtol=0)
    torch.testing.assert_close(norm.running_var, inputs.var((0, 2, 3)), atol=0, rtol=0.1)


@pytest.mark.parametrize("layer", LAYERS)
def test_a_discriminator_that_mixes_samples_gets_real_and_generated_batches_separately(dcgan, layer):
    torch.manual_seed(0)
    gan = GanModel(networks={"name": "dcgan:Dcgan", "layer": layer}, objective="unconditional", latent=8)
    gan = gan.module((1, 8, 8), 10)
    assert gan.design.separate == (layer in ("batch", "centred"))
    if layer != "dropout":
        gan.generator.eval()
        x, y, z = torch.rand(6, 1, 8, 8), torch.arange(6), torch.randn(6, 8)
        expected = softplus(-gan.discriminator(x)[0]) + softplus(gan.discriminator(gan.generate(z, y))[0])
        torch.testing.assert_close(gan(x, y, z, "discriminator"), expected)


@pytest.mark.ci
def test_sample_level_privacy_refuses_it(dcgan, run_in):
    with pytest.raises(SettingError, match=r"privacy\.unit = 'sample'.*GroupNorm"):
        run_in(dcgan({"name": "fedsyn"}, privacy={"epsilon": 2.0, "unit": "sample"}))
